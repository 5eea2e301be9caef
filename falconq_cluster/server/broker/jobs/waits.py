"""Wakes the lookups that wait for the end of a job. A woken lookup reads the job again, and may go on waiting.

When a kept job ends, the state machine emits an event for its *page*, a block of 64 successive ids. For a purge, a
deletion or a seek, it emits an event for the topic. There is no event when a job expires, or when a job that is not
kept is acknowledged. So a timer also wakes the lookups, a few at a time.

A lookup of unique keys waits here too, for a publish with one of them.

Rules:
- One loop iteration wakes a bounded number of lookups, and each then passes the work budget like any request.
- The timer's cost is fixed. When more lookups wait, each is only woken less often.
"""

from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.message import KeysRequest, LookupRequest
from falconq_cluster.server.broker.delivery.dispatcher import LONG_POLLS
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.broker.proposals.waiters import Deadlines
from falconq_cluster.server.broker.quotas.rate_limits import refusal
from falconq_cluster.server.clock import Alarm
from falconq_cluster.server.machine.events import (
    ConsumerExpired,
    ConsumerUnlinked,
    DirectoryChanged,
    Event,
    JobsChanged,
    TopicDeleted,
    TopicPurged,
    UniqueKeysChanged,
)
from falconq_cluster.server.machine.operations.homes import misplaced

WAKES_PER_ITERATION = 20
TURN_MS = 100
SILENT_PER_TURN, ANNOUNCED_PER_TURN = 25, 2
"""How many lookups the timer wakes every `TURN_MS`.

The first number is for jobs that can end without an event, and the second for all others. A lookup takes about 0.1 ms.
"""

_OF_TOPICS = TopicPurged, TopicDeleted, ConsumerUnlinked, ConsumerExpired
HEARD: frozenset[type[Event]] = frozenset((*_OF_TOPICS, JobsChanged, UniqueKeysChanged, DirectoryChanged))

Subject = tuple[int, int] | str
"""What a lookup waits on: a block of 64 message ids, given as (log index, block number), or a unique key."""


class JobWait:
    """One lookup, from its first sleep to its response."""

    __slots__ = ("is_over", "subjects", "topic", "until_ms", "wake")

    def __init__(self, topic: str, until_ms: int) -> None:
        self.topic = topic
        self.until_ms = until_ms
        self.is_over = False
        """Whether the lookup must respond now."""
        self.subjects: Collection[Subject] = ()
        self.wake: Callable[[None], None] | None = None
        """The callback that resumes the lookup. It and `subjects` are set only while the lookup sleeps."""


class JobWaits:
    """The waiting lookups of one node."""

    def __init__(self, engine: BrokerEngine) -> None:
        self._engine = engine
        self.count = 0
        self.is_ending = False
        """Whether the node is stopping, so that no lookup may wait."""
        self._by_topic: dict[str, dict[Subject, dict[JobWait, None]]] = {}
        self._silent: OrderedDict[JobWait, None] = OrderedDict()
        self._announced: OrderedDict[JobWait, None] = OrderedDict()
        """Sleeping lookups wait in these queues for the timer: in `_silent` if their job can end without an event."""
        self._due: OrderedDict[JobWait, None] = OrderedDict()
        self._deadlines: Deadlines[JobWait] = Deadlines(engine.clock, self._end)
        self._next_turn, self._next_wakes = Alarm(engine.clock, self._turn), Alarm(engine.clock, self._wake_some)

    def has_spare_room(self, request: KeysRequest) -> bool:
        """Whether a lookup of unique keys may wait.

        It may only while less than half of the node's and the token's limits on waiting requests is used, which leaves
        the rest to pulls and lookups of jobs.
        """
        quota = request.token_quota
        is_quota_tight = quota is not None and 0 < quota.limits.polls_max < 2 * (quota.polls_count + 1)
        return not is_quota_tight and 2 * (self.count + 1) <= self._engine.limits.job_waits_max

    @contextmanager
    def waiting(self, request: LookupRequest | KeysRequest, until_ms: int) -> Iterator[JobWait]:
        """Counts a lookup as waiting during the block. Raises: overloaded, quota_exceeded."""
        quota, advice = request.token_quota, "use another node, omit waitMs"
        if self.count >= self._engine.limits.job_waits_max:
            text = f"{self.count} lookups already wait for jobs on this node (job_waits_max)"
            raise FalconQError("overloaded", f"{text}; use another node, or omit waitMs")
        if quota is not None and 0 < quota.limits.polls_max <= quota.polls_count:
            raise refusal(quota.limits.whose, LONG_POLLS, quota.limits.polls_max, advice)
        wait = JobWait(request.topic, until_ms)
        self._count(request, 1)
        self._deadlines.add(wait, until_ms)
        if request.wait is not None:
            request.wait.end = lambda: self._end(wait)
        try:
            yield wait
        finally:
            if request.wait is not None:
                request.wait.end = None
            self._deadlines.remove(wait, until_ms)
            self._forget(wait)
            self._count(request, -1)

    def sleep(
        self, wait: JobWait, subjects: Collection[Subject], wake: Callable[[None], None], *, is_silent: bool | None
    ) -> None:
        """Calls `wake` once one of these distinct subjects may have changed.

        If `is_silent` is true, a subject may change without an event, so the timer wakes the lookup more often. None
        means that an event announces every change, so the timer never wakes it.
        """
        wait.subjects, wait.wake = subjects, wake
        for subject in subjects:
            self._by_topic.setdefault(wait.topic, {}).setdefault(subject, {})[wait] = None
        if is_silent is None:
            return
        (self._silent if is_silent else self._announced)[wait] = None
        self._next_turn.set_within(TURN_MS)

    def end_all(self) -> None:
        self.is_ending = True
        self._sweep(self._by_topic)

    def _count(self, request: LookupRequest | KeysRequest, change: int) -> None:
        self.count += change
        if request.token_quota is not None:
            request.token_quota.polls_count += change
        if not self.count:
            self._engine.ignore(self._applied)
        elif self.count == change:
            self._engine.listen(self._applied, HEARD)

    def _forget(self, wait: JobWait) -> None:
        for queue in (self._silent, self._announced, self._due):
            queue.pop(wait, None)
        for subject in wait.subjects:
            of_topic = self._by_topic[wait.topic]
            del of_topic[subject][wait]
            if not of_topic[subject]:
                del of_topic[subject]
            if not of_topic:
                del self._by_topic[wait.topic]
        wait.subjects, wait.wake = (), None

    def _end(self, wait: JobWait) -> None:
        wait.is_over = True
        self._make_due((wait,))

    def _applied(self, events: Sequence[Event]) -> None:
        if not events:  # A snapshot was installed.
            self._sweep(self._by_topic)
        topics: dict[str, None] = {}
        for event in events:
            if isinstance(event, JobsChanged):
                self._make_due(self._by_topic.get(event.topic, {}).get((event.log_index, event.page), ()))
            elif isinstance(event, UniqueKeysChanged):
                for topic, key in event.keys:
                    self._make_due(self._by_topic.get(topic, {}).get(key, ()))
            elif isinstance(event, _OF_TOPICS) and event.topic in self._by_topic:
                topics[event.topic] = None
            elif isinstance(event, DirectoryChanged):
                state = self._engine.views().state
                topics |= dict.fromkeys(topic for topic in self._by_topic if misplaced(state, topic))
        self._sweep(topics)

    def _turn(self) -> None:
        self._make_due([*islice(self._silent, SILENT_PER_TURN), *islice(self._announced, ANNOUNCED_PER_TURN)])
        if self.count:
            self._next_turn.set(TURN_MS)

    def _sweep(self, topics: Iterable[str]) -> None:
        for topic in topics:
            for waits in self._by_topic[topic].values():
                self._make_due(waits)

    def _make_due(self, waits: Iterable[JobWait]) -> None:
        for wait in waits:
            self._due[wait] = None
        if self._due and not self._next_wakes.is_set:
            self._next_wakes.set(0)

    def _wake_some(self) -> None:
        for wait in list(islice(self._due, WAKES_PER_ITERATION)):
            wake = wait.wake
            self._forget(wait)
            if wake is not None:
                wake(None)
        self._make_due(())
