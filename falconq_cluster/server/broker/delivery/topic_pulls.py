"""A pull over several topics: one request, one limit on messages and bytes, and one long poll.

All topics are watched. As soon as one of them may have messages, the pull takes from each topic that does, one after
the other, so that each gets only what the earlier ones left of the limits. Messages that were leased are returned even
if a later topic fails.
"""

from collections.abc import Callable, Sequence
from functools import partial
from random import Random

from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.deliveries import EMPTY, Deliveries
from falconq_cluster.server.broker.api.pull_budget import PullBudget
from falconq_cluster.server.broker.api.pulls import PullRequest, TopicsPullRequest
from falconq_cluster.server.broker.delivery.dispatcher import Dispatcher
from falconq_cluster.server.broker.delivery.polls import ConsumerName, Poll, WorkWatch
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.broker.proposals.waiters import Pending
from falconq_cluster.server.machine.format.records import RECORD_BYTES_MIN

SEED_BYTES = 8
TAKE_MS = 25
"""After a pull with `only_watches` has found messages, other polls for them are woken this much later.

The node that asked is expected to pull the messages itself, but may never do so.
"""


class TopicsPull(Pending[Sequence[Deliveries] | FalconQError]):
    """A pull over several topics.

    Its result lists the consumers that got messages. If none did, it lists all consumers, each with the reason.
    """

    __slots__ = (
        "_acknowledged",
        "_budget",
        "_consumers",
        "_dispatcher",
        "_engine",
        "_error",
        "_existing",
        "_found",
        "_is_looking",
        "_only_watches",
        "_poll",
        "_request",
        "_results",
        "_taken",
        "_taken_bytes",
        "_until_ms",
        "_watches",
    )

    def __init__(
        self,
        dispatcher: Dispatcher,
        engine: BrokerEngine,
        request: TopicsPullRequest,
        done: Callable[[Sequence[Deliveries] | FalconQError], None],
    ) -> None:
        super().__init__(done)
        self._dispatcher = dispatcher
        self._engine = engine
        options = request.options
        self._request = request
        self._only_watches = request.only_watches
        self._consumers = list(request.consumers)
        if request.is_fair:
            Random(engine.random_bytes(SEED_BYTES)).shuffle(self._consumers)  # noqa: S311 (no secret)  # nosec B311
        self._until_ms = engine.clock.monotonic_ms() + options.wait_left_ms
        if options.wait is not None:
            options.wait.end = self.cut_short
        self._budget = PullBudget(options.count, options.bytes_max, node_bytes_max=engine.limits.pull_bytes_max)
        self._results: dict[ConsumerName, Deliveries | FalconQError] = {}
        """The result for each consumer since the topics were last watched."""
        self._watches: list[WorkWatch] = []
        self._is_looking = False
        self._found: list[ConsumerName] = []
        """The consumers that may have messages and were not pulled from yet."""
        self._poll: Poll | None = None
        self._taken: list[Deliveries] = []
        self._error: FalconQError | None = None
        """The last error of a topic that has messages but could not be pulled from."""
        self._taken_bytes = 0
        """The size of `_taken`. It counts toward the node's limit on unread responses until the pull ends."""
        self._existing: set[ConsumerName] = set()
        """The consumers that this pull has seen to exist. If one is deleted, the pull must not create it again."""
        self._acknowledged = request.acknowledged
        """These consumers are pulled from once in any case, because their acknowledgements may not be applied yet."""
        self._look(is_fresh=False)

    def finish(self, result: Sequence[Deliveries] | FalconQError) -> None:
        self._release_taken()
        super().finish(result)

    def cut_short(self) -> None:
        """Ends the wait. Messages that are being taken are still returned."""
        self._until_ms = 0
        for watch in list(self._watches):
            self._dispatcher.cut_short(watch)

    def _release_taken(self) -> None:
        self._dispatcher.responses.unread_bytes -= self._taken_bytes
        self._taken_bytes = 0

    def _given_up(self) -> None:
        self._release_taken()
        self._end_watches()
        if self._poll is not None:
            self._poll.cancel()

    def _look(self, *, is_fresh: bool) -> None:
        """Watches all topics, and takes from those that may have messages now."""
        self._end_watches()
        self._results = {}
        left_ms = max(self._until_ms - self._engine.clock.monotonic_ms(), 0)
        self._watches = [self._watch(consumer, left_ms) for consumer in self._consumers]
        self._is_looking = True
        for watch in self._watches:
            watch.is_fresh = is_fresh
            self._dispatcher.begin(watch)
        self._is_looking = False
        self._decide()

    def _watch(self, consumer: ConsumerName, wait_ms: int) -> WorkWatch:
        request = replace(self._request_for(consumer), wait_ms=wait_ms)
        return WorkWatch(self._engine, request, partial(self._seen, consumer), self._dispatcher.cancelled)

    def _request_for(self, consumer: ConsumerName) -> PullRequest:
        if self._engine.topic_config(consumer[0]) is None:
            self._existing.discard(consumer)  # A new topic of this name needs a new consumer.
        may_create = consumer not in self._existing
        return replace(self._request.part(*consumer), may_create=may_create)

    def _end_watches(self) -> None:
        watches, self._watches = self._watches, []
        for watch in watches:
            watch.cancel()
            if not watch.may_create:
                self._existing.add(watch.consumer)

    def _seen(self, consumer: ConsumerName, result: Deliveries | FalconQError) -> None:
        self._results[consumer] = result
        if self._is_looking:
            return
        # `not_ready` only means that this node may lag behind the leader, so it is not a refusal.
        is_refused = isinstance(result, FalconQError) and result.code.code != "not_ready"
        if is_refused or _may_deliver(result):
            # Look at all topics again, because a topic that is earlier in the order may have messages by now too.
            self._look(is_fresh=True)
        elif self._is_deleted(consumer):
            self._end_watches()  # End the whole pull, because the deleted consumer's topic is no longer watched.
            self._end_empty()
        else:
            self._decide()

    def _is_deleted(self, consumer: ConsumerName) -> bool:
        views = self._engine.views()
        return views.config(consumer[0]) is not None and not views.consumer_exists(*consumer)

    def _decide(self) -> None:
        """Takes the messages that were found, or ends the pull if a topic failed or no topic has any."""
        self._found = [
            each for each in self._consumers if _may_deliver(self._results.get(each)) or each in self._acknowledged
        ]
        error = next((result for result in self._results.values() if isinstance(result, FalconQError)), None)
        if self._found and self._only_watches:
            self._end_watches()
            self._engine.clock.call_later(TAKE_MS, partial(self._dispatcher.wake_soon, dict.fromkeys(self._found)))
            self._end_empty()
        elif self._found:
            self._end_watches()
            if len(self._found) > 1:
                self._put_waiting_stages_last()
                # Wake other polls of the later topics. They may have been left asleep because this pull was expected to
                # take the messages, but it may reach its limit before it gets there.
                self._dispatcher.wake_soon(dict.fromkeys(self._found[1:]))
            self._take()
        elif error is not None:
            self._end_watches()
            self.finish(error)
        elif len(self._results) == len(self._consumers):
            self._end_empty()

    def _put_waiting_stages_last(self) -> None:
        """A worker that took more jobs which wait for room in another of its topics would wait for itself."""
        if (waits := self._engine.room_waits).known:
            topics = {topic for topic, _ in self._found}
            self._found.sort(
                key=lambda found: len({each.topic for each in waits.awaited_by(found[0])} & topics - {found[0]})
            )

    def _take(self) -> None:
        """Leases from the next topic, as long as there is room in the response."""
        if self._found and self._budget.has_room:
            consumer = self._found.pop(0)
            request = replace(
                self._request_for(consumer), count=self._budget.count_left, bytes_max=self._budget.bytes_left, wait_ms=0
            )
            poll = self._dispatcher.pull(request, partial(self._pulled, consumer))
            # If this poll was refused at once, its callback has already stored the next topic's poll.
            if poll.done is not None:
                self._poll = poll
        elif self._taken or self._error is not None:
            self.finish(self._taken or self._error or [])
        elif self._acknowledged:
            self._acknowledged = ()
            self._look(is_fresh=True)  # The other topics were only seen before this node had caught up.
        elif self._until_ms > self._engine.clock.monotonic_ms():
            self._look(is_fresh=True)  # Other workers were faster.
        else:
            self._end_empty()

    def _pulled(self, consumer: ConsumerName, result: Deliveries | FalconQError) -> None:
        self._results[consumer] = result
        if isinstance(result, Deliveries) and self._engine.topic_config(consumer[0]) is not None:
            self._existing.add(consumer)
        if isinstance(result, FalconQError):
            self._error = result
            if result.code.code == "unknown_outcome":
                # Stop, because that pull may have leased all that the request's limit still allowed.
                self._found.clear()
        elif result.slices:
            self._taken.append(result)
            size = sum(len(each.stored.records) for each in result.slices)
            self._budget.take(result.count, size - result.count * RECORD_BYTES_MIN)
            self._taken_bytes += size
            self._dispatcher.responses.unread_bytes += size
        self._take()

    def _end_empty(self) -> None:
        index = self._engine.raft.applied_index
        reason = EMPTY if self._only_watches else None
        known = {name: result for name, result in self._results.items() if isinstance(result, Deliveries)}
        self.finish(
            [
                known.get((topic, consumer)) or Deliveries(topic=topic, consumer=consumer, index=index, reason=reason)
                for topic, consumer in self._consumers
            ]
        )


def _may_deliver(result: Deliveries | FalconQError | None) -> bool:
    """Returns whether a watch ended because there may be messages."""
    return isinstance(result, Deliveries) and result.reason is None and not result.slices
