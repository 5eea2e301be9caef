"""Samples the activity of all topics and consumers, and keeps 15 minutes of it.

Every node applies the same log, so the differences between two readings of its state are the rates of the whole
cluster, and publishing and delivery need not count anything. A message counts as delivered when the consumer's read
position (its cursor) passes it, so retries are not counted again. It counts as acknowledged once the consumer no longer
holds it, unless it became a dead letter.

A consumer's status considers only the jobs that its workers could take. Workers don't count as slow because of a retry
that is not due, a backlog that a rate or the order of keys holds back, or a forward that waits for room.
Whether a backlog grows or shrinks is decided in trend.py.

A sample is taken in short steps, each in its own loop iteration. The pause between two samples grows with the time
that a sample takes, which bounds the share of CPU time however many topics there are.
"""

from collections import Counter, deque
from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from operator import attrgetter

from falconq_cluster.server.broker.api.activity import (
    FAILURES_MIN,
    HISTORY_MS,
    LONG_WAIT_MS,
    NEARLY_FULL,
    NO_COUNTS,
    NO_THROUGHPUT,
    RATE_WINDOW_MS,
    SILENCE_MS,
    Activity,
    Attention,
    ConsumerActivity,
    Counts,
    Interval,
    Series,
    SeriesName,
    Status,
    Throughput,
    TopicActivity,
    TopicAttention,
)
from falconq_cluster.server.broker.api.schedules import keeps_skipping
from falconq_cluster.server.broker.dead_letter_queues import dead_letter_queue_of, is_dead_letter_queue, undeleted_count
from falconq_cluster.server.broker.room.fill import fill_of, is_full, lost_dead_letter_count
from falconq_cluster.server.broker.room.holders import Holder
from falconq_cluster.server.broker.room.waits import RoomWait
from falconq_cluster.server.clock import Alarm, Clock, until_tick_ms
from falconq_cluster.server.machine.commands.consumers import StartKind
from falconq_cluster.server.machine.commands.deliver import SQS_CONSUMER
from falconq_cluster.server.machine.delivery.rates import is_at_rate
from falconq_cluster.server.machine.events import DeadLettered, Event, MessagesExpired, OriginOpened, TopicPurged
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.machine.operations.topics import dead_letter_count
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.stored_settings import dead_letter_topic
from falconq_cluster.server.machine.transaction import index_of
from falconq_cluster.server.machine.views.topics import Views
from falconq_cluster.server.node.monitoring.largest_topics import LargestTopics
from falconq_cluster.server.node.monitoring.long_jobs import USUAL_FACTOR, LongestJob
from falconq_cluster.server.node.monitoring.losses import Losses, Recent, with_recent
from falconq_cluster.server.node.monitoring.timings import Timings
from falconq_cluster.server.node.monitoring.trend import Trend
from falconq_cluster.server.node.monitoring.workers import Workers
from falconq_cluster.server.raft.ports import RaftView

SAMPLED_EVENTS: frozenset[type[Event]] = frozenset((DeadLettered, MessagesExpired, OriginOpened, TopicPurged))
PERIOD_MS = 1000
INTERVAL_MS = 5000
"""The history of activity has one data point for each interval of this length."""
PAUSE_FACTOR, WATCHED_PAUSE_FACTOR = 100, 20
"""The pause after a sample is at least this many times as long as the sample took.

So sampling takes at most 1% of a core, or 5% (the second factor) while somebody reads the samples.
"""
WATCHED_MS = 15_000
STEP_WORK = 2000
"""A sample does this much work in one loop iteration, which takes about a millisecond.

One unit of work is reading one cursor, which is a consumer's position in one partition and priority.
"""
STEP_NS_MAX = 10_000_000
"""A step of a sample counts as at most this long, because a longer one means that the process was suspended.

The pause after a sample is up to 100 times the sample's duration, so a suspension would otherwise delay the next.
"""
SERIES_WORK = 25
"""Sampling a topic or a consumer counts as this many units of work toward `STEP_WORK`."""
GRACE_MS = 5000
"""A consumer keeps up if its workers could finish its due jobs within this time."""
AT_RATE_SHARE, AT_RATE_WEIGHT = 0.75, 0.1
"""A consumer is shown as rate limited if it has reached its delivery rate limits in `AT_RATE_SHARE` of the samples.

That share is a moving average, in which the newest sample has the weight `AT_RATE_WEIGHT`.
"""
RETRIES_WORK = 200
"""Counting the due retries of a consumer counts as this many units of work toward `STEP_WORK`."""


@dataclass(slots=True)
class _Meter:
    """Computes the rates per second of one topic or consumer from the message counts (`Counts`) of its samples."""

    since_ms: int
    recent: list[tuple[int, Counts]] = field(default_factory=list)
    """The monotonic time and the counts of each sample in the last `RATE_WINDOW_MS`, unless all its counts are 0."""
    total: Counts = NO_COUNTS

    def add(self, counts: Counts, now_ms: int, window_start_ms: int) -> Throughput:
        if counts != NO_COUNTS:
            self.recent.append((now_ms, counts))
            self.total += counts
        while self.recent and self.recent[0][0] <= window_start_ms:
            self.total += -self.recent.pop(0)[1]
        if not self.recent:
            return NO_THROUGHPUT
        total, seconds = self.total, max(now_ms - max(window_start_ms, self.since_ms), PERIOD_MS) / 1000
        return Throughput(
            total.published / seconds,
            total.delivered / seconds,
            total.acked / seconds,
            total.backlog / seconds,
            total.failed / seconds,
        )


@dataclass(slots=True)
class _Consumer:
    """A consumer as it was last read."""

    shown: ConsumerActivity
    meter: _Meter
    progress_ms: int
    """When the consumer last made progress or had nothing to take (monotonic time)."""
    held_back_ms: int | None = None
    """When its keys or rates last let no due job be leased (monotonic time)."""
    trend: Trend | None = None
    """None while it keeps up with all due jobs, even those that rates or keys hold back."""
    number: int = 0
    """The consumer's internal number. A seek changes it, which shows that the cursors have moved without deliveries."""
    passed: int = 0
    held: int = 0
    failed_count: int = 0
    progress_count: int = 0
    used_ms: int = 0
    failures_in_a_row: int = 0
    failed_ms: int = 0
    """`failures_in_a_row` estimates the failures since the last acknowledgement.

    `failed_ms` is the monotonic time of the latest one.
    """
    at_rate_share: float | None = None
    """The share of recent samples in which the consumer had reached its rate limits, as a moving average.

    It is None while the consumer has no rate limits or no backlog.
    """
    cleared_ms: int = 0
    """When the consumer last had no `trend` (monotonic time)."""
    deaths: Recent = ()
    """When the consumer's recent dead letters occurred, and how many there were each time."""
    longest: LongestJob = field(default_factory=LongestJob)


@dataclass(slots=True)
class _Topic:
    """A topic as it was last read."""

    shown: TopicActivity
    meter: _Meter
    number: int = 0
    accepted: int = 0
    appended: int = 0
    arrived: int = 0
    """How many messages have become due since the previous sample. Unlike publishes, delayed ones count only then."""
    consumers: dict[str, _Consumer] = field(default_factory=dict)
    losses: Losses = field(default_factory=Losses)


class Sampler:
    """Periodically samples the topics and consumers in this node's state, between the calls of `start` and `stop`."""

    def __init__(
        self,
        machine: Callable[[], Machine],
        raft: RaftView,
        workers: Workers,
        timings: Timings,
        clock: Clock,
        series_max: int,
        long_job_ms: int,
    ) -> None:
        self._machine, self._raft, self._workers, self._clock = machine, raft, workers, clock
        self._series_max, self._long_job_ms = series_max, long_job_ms
        self._timings = timings
        self._latest = Activity(clock.wall_ms())
        self.failing: Collection[SeriesName] = ()
        self.with_pauses: Collection[SeriesName] = ()
        self.rate_limited: Collection[SeriesName] = ()
        self.behind: Collection[SeriesName] = ()
        """These collections list the consumers that were failing, paused, rate limited or behind in the last sample.

        Unlike a call of `latest`, reading them does not make sampling more frequent.
        """
        self.long_jobs: Mapping[SeriesName, int] = {}
        self.skipping: Mapping[SeriesName, int] = {}
        """`long_jobs` maps each consumer with an unusually long job to how many ms that job has run.

        `skipping` maps each schedule that keeps skipping runs to the number that it has skipped in a row. Both come
        from the last complete sample.
        """
        self.unattended: Mapping[SeriesName, int] = {}
        """Maps each consumer whose due jobs no worker takes to their number, as of the last complete sample.

        A work queue that has no consumer yet is listed with an empty name for it.
        """
        self.lost: Mapping[tuple[str], int] = {}
        """Maps each topic that has recently lost messages to their number, as of the last complete sample."""
        self.holders: Sequence[Holder] = ()
        """The largest topics of the last complete sample, the largest first."""
        self.room_waits: Mapping[SeriesName, RoomWait] = {}
        """The longest wait for room of each consumer and of each topic, when the latest sample began."""
        self._topics: dict[str, _Topic] = {}
        self._dead_lettered: Counter[SeriesName] = Counter()
        self._expired: Counter[str] = Counter()
        """`_dead_lettered` and `_expired` count the messages that became dead letters or expired since the last sample.

        They are subtracted so that they don't count as acknowledged.
        """
        self._purged: set[str] = set()
        """The topics that were purged since they were last read."""
        self._pulls: dict[SeriesName, int] = {}
        self._times: deque[int] = deque([clock.monotonic_ms()])
        """Monotonic times of the samples, from the start of the rate window on."""
        self._wall_ms = clock.wall_ms()
        self._history: deque[Interval] = deque()
        self._counts: dict[SeriesName, Counts] = {}
        self._total = NO_COUNTS
        self._interval_start_ms = self._times[0]
        """`_counts`, `_total` and `_interval_start_ms` describe the interval that is being filled."""
        self._is_counting = self._was_serving = False
        """Rates are computed only if the node was serving at this sample and at the previous one.

        Otherwise the replay of the log would look like traffic.
        """
        self._has_caught_up = False
        """Whether the node had replayed its log at the start of any complete sample."""
        self._read_index = 0
        self._cost_ns = self._ended_ms = self._watched_until_ms = 0
        self._steps: Iterator[int] | None = None
        """The remaining steps of the sample that is under way."""
        self._alarm = Alarm(clock, self.start)

    def latest(self) -> Activity:
        """Returns the last complete sample."""
        self._watched_until_ms = self._clock.monotonic_ms() + WATCHED_MS
        return self._latest

    def applied(self, events: Sequence[Event]) -> None:
        """Listens for `SAMPLED_EVENTS`; it is called without events after a snapshot was installed."""
        if not events:
            self._is_counting = self._was_serving = False
        for event in events:
            if isinstance(event, DeadLettered):
                self._dead_lettered[event.topic, event.consumer] += event.count
            elif isinstance(event, MessagesExpired):
                self._expired[event.topic] += event.count
            elif isinstance(event, TopicPurged):
                self._purged.add(event.topic)
            elif isinstance(event, OriginOpened):
                self._sample_once_caught_up()

    def _is_caught_up(self) -> bool:
        """Whether the node serves, and has applied an entry of the current term.

        After a restart of all members, a follower may serve before the new leader has committed the old entries.
        """
        return self._raft.is_serving and self._machine().applied_term == self._raft.term

    def _sample_once_caught_up(self) -> None:
        """Starts a sample as soon as the node has first caught up, without waiting for the next tick.

        After an outage, retention may drop messages before that tick, and only losses after the first sample are
        reported.
        """
        if self._alarm.is_set and not self._has_caught_up and self._steps is None and self._is_caught_up():
            self._ended_ms = self._cost_ns = 0
            self._alarm.set(0)

    def start(self) -> None:
        """Begins a sample if one is due, or continues the one that is under way."""
        now_ms = self._clock.monotonic_ms()
        factor = WATCHED_PAUSE_FACTOR if now_ms < self._watched_until_ms else PAUSE_FACTOR
        if self._steps is None and now_ms >= self._ended_ms + factor * self._cost_ns // 1_000_000:
            self._cost_ns, self._steps = 0, self._sample()
        if self._steps is not None:
            self._step(self._steps)
        self._alarm.set(until_tick_ms(self._clock, PERIOD_MS) if self._steps is None else 0)

    def stop(self) -> None:
        self._alarm.cancel()

    def _step(self, steps: Iterator[int]) -> None:
        started_ns = self._clock.monotonic_ns()
        if all(work < STEP_WORK for work in accumulate(steps)):
            self._ended_ms, self._steps = self._clock.monotonic_ms(), None
        self._cost_ns += min(self._clock.monotonic_ns() - started_ns, STEP_NS_MAX)

    def _sample(self) -> Iterator[int]:
        """Reads all topics, and yields the work done after each topic and consumer. Entries are applied in between."""
        now_ms, self._wall_ms = self._clock.monotonic_ms(), self._clock.wall_ms()
        elapsed_ms = self._raft.elapsed_ms()
        self._times.append(now_ms)
        while self._times[1] <= now_ms - RATE_WINDOW_MS:
            self._times.popleft()
        self._is_counting = self._was_serving and self._raft.is_serving
        self._was_serving, is_caught_up = self._raft.is_serving, self._is_caught_up()
        self._pulls, self.room_waits = self._workers.take_seen(), _longest(self._workers.room_waits.current())
        index, gone, self._topics = self._machine().applied_index, self._topics, {}
        topics: list[TopicActivity] = []
        consumers: list[ConsumerActivity] = []
        failing: set[SeriesName] = set()
        rate_limited: set[SeriesName] = set()
        with_pauses: set[SeriesName] = set()
        behind: set[SeriesName] = set()
        long_jobs: dict[SeriesName, int] = {}
        skipping: dict[SeriesName, int] = {}
        unattended: dict[SeriesName, int] = {}
        lost: dict[tuple[str], int] = {}
        largest = LargestTopics()
        for name in list(self._machine().state.topics.sorted_names):
            if (state := self._machine().state.topics.get(name)) is not None:
                topic = gone.pop(name, None) or _Topic(TopicActivity((name, "")), _Meter(self._times[-2]))
                self._topics[name] = topic
                yield from self._read_topic(topic, state)
                topics.append(topic.shown)
                largest.add(topic.shown)
                consumers += topic.shown.consumers
                if topic.shown.attention_count or topic.shown.backlog:
                    failing.update(each.name for each in topic.shown.consumers if each.status == "failing")
                    rate_limited.update(each.name for each in topic.shown.consumers if _is_held_back(each))
                    behind.update(each.name for each in topic.shown.consumers if each.is_behind)
                    with_pauses.update(each.name for each in topic.shown.consumers if each.has_pause)
                    long_jobs |= {
                        each.name: each.running_ms for each in topic.shown.consumers if "long_job" in each.attention
                    }
                if topic.shown.stored:
                    unattended.update(self._unattended(topic, state))
                for schedule, count in topic.shown.skipping_schedules:
                    skipping[name, schedule] = count
                if topic.shown.new_lost_messages:
                    lost[(name,)] = topic.shown.new_lost_messages
        for topic in gone.values():
            self._total += self._record(topic.shown, Counts(backlog=-topic.shown.backlog))
            yield SERIES_WORK
        yield from self._timings.tidy()
        self._read_index, self.failing, self.rate_limited = index, failing, rate_limited
        self.with_pauses, self.unattended, self.behind = with_pauses, unattended, behind
        self.long_jobs, self.skipping, self.lost = long_jobs, skipping, lost
        self.holders = largest.holders()
        self._has_caught_up |= is_caught_up
        self._latest = Activity(self._wall_ms, topics, consumers, self._intervals(now_ms), elapsed_ms)
        self._forget_deleted()

    def _intervals(self, now_ms: int) -> list[Interval]:
        """Returns the history up to now, and closes the current interval if it is long enough."""
        current = Interval(self._wall_ms, now_ms - self._interval_start_ms, self._total, self._counts.copy())
        intervals = [*self._history, current]
        if current.duration_ms >= INTERVAL_MS - PERIOD_MS // 2:
            self._history.append(current)
            self._counts, self._total, self._interval_start_ms = {}, NO_COUNTS, now_ms
            excess_ms = sum(interval.duration_ms for interval in self._history) - HISTORY_MS
            while excess_ms >= self._history[0].duration_ms:
                excess_ms -= self._history.popleft().duration_ms
        return intervals

    def _forget_deleted(self) -> None:
        topics = self._machine().state.topics
        self._purged -= {name for name in self._purged if name not in topics}
        for name in [name for name in self._expired if name not in topics or not topics[name].consumers]:
            del self._expired[name]
        for name, consumer in list(self._dead_lettered):
            if name not in topics or consumer not in topics[name].consumers:
                del self._dead_lettered[name, consumer]

    def _record(self, series: Series, counts: Counts) -> Counts:
        """Adds a topic's or consumer's counts to the history's current interval, and returns them unchanged.

        If the interval already has `series_max` other topics and consumers, this one's history is marked as incomplete
        instead.
        """
        if counts != NO_COUNTS:
            if series.name in self._counts or len(self._counts) < self._series_max:
                self._counts[series.name] = self._counts.get(series.name, NO_COUNTS) + counts
            else:
                series.incomplete_until_ms = self._wall_ms + HISTORY_MS
        return counts

    def _is_new(self, number: int) -> bool:
        """Whether the topic or consumer with this number was created after the previous sample began."""
        return index_of(number) > self._read_index + self._machine().state.imports.id_shift

    def _read_topic(self, topic: _Topic, state: TopicState) -> Iterator[int]:
        shown, published = topic.shown, 0
        appended = sum([partition.next_offset for partition in state.partitions])
        accepted = state.delayed_count + appended
        topic.arrived = appended - topic.appended if self._is_counting and topic.number == state.number else 0
        shown.holds_dead_letters = state.is_dead_letters or is_dead_letter_queue(self._machine().state, state)
        if self._is_counting and not shown.holds_dead_letters:
            if topic.number == state.number:
                published = max(accepted - topic.accepted, 0)
            elif self._is_new(state.number):
                published = accepted
        topic.number, topic.accepted, topic.appended = state.number, accepted, appended
        shown.is_sqs_queue, shown.partitions = state.sqs is not None, len(state.partitions)
        shown.stored, shown.stored_bytes = state.retained_count - state.tombstone_count, state.stored_bytes
        by_topic = shown.dead_letter_counts = self._dead_letter_counts(state)
        shown.delayed, shown.dead_letters = state.delayed_count, sum(by_topic.values())
        if state.schedules or shown.skipping_schedules:
            rows = state.schedules.items()
            shown.skipping_schedules = [(name, row.skipped_in_row) for name, row in rows if keeps_skipping(row)]
        yield SERIES_WORK + len(state.partitions) + len(state.schedules) // 4
        if topic.losses.is_outdated(state):
            yield from topic.losses.update(state, self._times[-1], self._purged, has_caught_up=self._has_caught_up)
        self._read_room(topic, state)
        counts = NO_COUNTS
        if state.consumers or topic.consumers or shown.backlog or "no_workers" in shown.attention:
            counts = yield from self._read_consumers(topic, state, published)
        if published or counts != NO_COUNTS:
            counts = Counts(published, counts.delivered, counts.acked, counts.backlog)
            self._total += self._record(shown, counts)
        shown.rates = topic.meter.add(counts, self._times[-1], self._times[0])

    def _read_room(self, topic: _Topic, state: TopicState) -> None:
        shown, whole = topic.shown, self._machine().state
        shown.is_work_queue, shown.room_wait = bool(state.later.is_work_queue), self.room_waits.get(shown.name)
        shown.fill, shown.lost_dead_letters = fill_of(whole, state), lost_dead_letter_count(whole, state)
        shown.new_lost_messages = topic.losses.recent_count(self._times[-1])
        is_unread = shown.is_work_queue and shown.stored > 0 and not state.consumers
        if not (2 * (shown.fill or 0) >= 1 or shown.room_wait or shown.new_lost_messages or is_unread):
            shown.attention = ()  # Fast path: the topic uses less than half of its limit, and has no waits or losses.
            return
        has_no_room = is_full(whole, state)
        reasons: dict[TopicAttention, bool] = {
            "lost_messages": shown.new_lost_messages > 0,
            "waiting_for_room": self._has_waited_long(shown),
            "full": has_no_room,
            "no_workers": is_unread,
            "nearly_full": not has_no_room and (shown.fill or 0) >= NEARLY_FULL,
        }
        shown.attention = tuple(reason for reason, applies in reasons.items() if applies)

    def _has_waited_long(self, series: Series) -> bool:
        return series.room_wait is not None and self._wall_ms - series.room_wait.since_ms >= LONG_WAIT_MS

    def _dead_letter_counts(self, topic: TopicState) -> dict[str, int]:
        state, counts = self._machine().state, {}
        if count := dead_letter_count(state, topic):
            counts[dead_letter_topic(topic.name, topic.config)] = count
        if (queue := dead_letter_queue_of(state, topic.name)) is not None:
            counts[queue.name] = undeleted_count(state, queue)
        return counts

    def _read_consumers(self, topic: _Topic, state: TopicState, published: int) -> Generator[int, None, Counts]:
        """Samples each consumer of the topic, and returns their combined message counts since the previous sample."""
        known, topic.consumers = topic.consumers, {}
        total, in_flight, attention_count = NO_COUNTS, 0, 0
        backlog = topic.shown.stored if "no_workers" in topic.shown.attention else 0
        consumers: list[ConsumerActivity] = []
        for name in list(state.consumers.sorted_names):
            if (current := state.consumers.get(name)) is None:
                continue
            consumer = topic.consumers[name] = known.get(name) or self._new_consumer(topic, name, is_first=not known)
            counts = self._read_consumer(consumer, state, current, published, topic.arrived)
            if counts != NO_COUNTS:
                total += counts
            yield SERIES_WORK + len(current.cursors) * len(state.config.levels) + bool(current.retries) * RETRIES_WORK
            if consumer.shown.in_flight or consumer.longest.oldest is not None:
                has_succeeded = counts.acked > 0 and not counts.failed
                yield from consumer.longest.update(current, self._raft.elapsed_ms(), has_succeeded=has_succeeded)
            self._update_attention(consumer, topic.shown)
            if name == SQS_CONSUMER and topic.shown.holds_dead_letters and consumer.shown.status == "no_workers":
                continue  # A dead-letter queue needs no workers, and its messages are counted as dead letters.
            consumers.append(consumer.shown)
            backlog += consumer.shown.backlog
            in_flight += consumer.shown.in_flight
            attention_count += consumer.shown.needs_attention
        shown, change = topic.shown, backlog - topic.shown.backlog if self._is_counting else 0
        shown.consumers, shown.backlog, shown.in_flight = consumers, backlog, in_flight
        shown.attention_count = attention_count
        return Counts(0, total.delivered, total.acked, change)

    def _new_consumer(self, topic: _Topic, name: str, *, is_first: bool) -> _Consumer:
        """The first consumer of a work queue takes over the backlog that has waited for it, and its history."""
        now_ms, shown = self._times[-1], ConsumerActivity((topic.shown.name[0], name))
        if is_first and topic.shown.backlog and not topic.consumers:
            shown.backlog, shown.incomplete_until_ms = topic.shown.backlog, topic.shown.incomplete_until_ms
            for counts in (*(interval.counts for interval in self._history), self._counts):
                if topic.shown.name in counts:
                    counts[shown.name] = counts[topic.shown.name]
        return _Consumer(shown, _Meter(self._times[-2]), now_ms, cleared_ms=now_ms)

    def _read_consumer(
        self, consumer: _Consumer, topic: TopicState, state: ConsumerState, published: int, arrived: int
    ) -> Counts:
        shown, (passed, lag), held = consumer.shown, _position(topic, state), state.unsettled_count
        in_flight = state.in_flight.leased_count_at(self._raft.elapsed_ms()) if held else 0
        backlog, dead_lettered = lag + held - in_flight, self._dead_lettered.pop(shown.name, 0)
        delivered = settled = failed = 0
        if self._is_counting and self._is_comparable(consumer, topic, state):
            delivered, settled = passed - consumer.passed, passed - held - (consumer.passed - consumer.held)
            failed = max(state.failed_count - consumer.failed_count, dead_lettered)
            if self._expired and (expired := min(self._expired[topic.name], max(settled, 0))):
                self._expired -= Counter({topic.name: expired})
                delivered, settled = delivered - expired, settled - expired
        change = backlog - shown.backlog if self._is_counting else 0
        counts = self._record(
            shown, Counts(published, max(delivered, 0), max(settled - dead_lettered, 0), change, failed)
        )
        if consumer.number != state.number or not self._is_counting:
            consumer.trend = None
        if counts.acked or consumer.number != state.number:
            consumer.failures_in_a_row = 0
        if failed > counts.acked:
            # A sample does not show whether its failures came before or after its successes. So if some jobs succeeded,
            # count only as many failures as there are jobs that wait for a retry or became dead letters.
            count = min(failed, held - in_flight + dead_lettered) if counts.acked else failed
            consumer.failures_in_a_row, consumer.failed_ms = consumer.failures_in_a_row + count, self._times[-1]
        if state.name == SQS_CONSUMER and is_dead_letter_queue(self._machine().state, topic):
            # Deliveries here may be a redrive, so they don't prove that there is a worker.
            shown.pulled_ms = self._pulls.get(shown.name, shown.pulled_ms)
        else:
            self._see_pulls(consumer, state, has_delivered=delivered > 0)
        consumer.number, consumer.passed, consumer.held = state.number, passed, held
        consumer.failed_count = state.failed_count
        if in_flight and not shown.in_flight:
            consumer.progress_ms = self._times[-1]  # The time without workers does not count against their first jobs.
        shown.backlog, shown.in_flight, shown.returned = backlog, in_flight, held - in_flight
        shown.rates = consumer.meter.add(counts, self._times[-1], self._times[0])
        if dead_lettered and self._is_counting:
            consumer.deaths = with_recent(consumer.deaths, self._times[-1], dead_lettered)
        due_count, shown.deliverable = self._due_counts(topic, state, lag) if backlog else (0, 0)
        shown.timings = self._timings.of(shown.name)
        self._update_trend(consumer, due_count, arrived=arrived, completed=max(settled, 0))
        shown.room_wait = self.room_waits.get(shown.name)
        if shown.room_wait is not None:
            consumer.longest.waited_ms = self._raft.elapsed_ms()
        has_reported, consumer.progress_count = state.progress_count != consumer.progress_count, state.progress_count
        # A running job may be what holds the due ones back, so it must end or report even if none is deliverable.
        has_work = shown.deliverable > 0 or (due_count > 0 and in_flight > 0)
        if settled > 0 or has_reported or shown.room_wait is not None or not has_work:
            consumer.progress_ms = self._times[-1]
        elapsed_ms = self._raft.elapsed_ms()
        shown.has_pause = state.keys_paused_ms > elapsed_ms or state.pause_at(elapsed_ms) is not None
        if state.rates is None or not backlog:
            consumer.at_rate_share = None
        else:
            now, before = is_at_rate(state, self._raft.elapsed_ms()), consumer.at_rate_share
            consumer.at_rate_share = now if before is None else before + AT_RATE_WEIGHT * (now - before)
        self._update_status(consumer, is_paused=state.is_paused or state.pause_at(elapsed_ms) is not None)
        return counts

    def _due_counts(self, topic: TopicState, state: ConsumerState, lag: int) -> tuple[int, int]:
        """Returns how many jobs of the backlog are due, and how many of those are deliverable.

        If keys or rates let no job be leased now, none counts as deliverable. Otherwise all due jobs do.
        """
        views, now_ms = Views(self._machine(), self._machine().reader), self._raft.elapsed_ms()
        due_count = lag + (views.consumers.due_retry_count(topic, state, now_ms) if state.unsettled_count else 0)
        is_held_back = (
            due_count
            and (state.key_index is not None or state.rates is not None)
            and not state.is_paused
            and not views.consumers.is_in_flight_full(topic.name, state.name)
            and not views.leasable_count(topic.name, state.name, 0, now_ms)
        )
        return due_count, 0 if is_held_back else due_count

    def _is_comparable(self, consumer: _Consumer, topic: TopicState, state: ConsumerState) -> bool:
        """Whether the movement of the consumer's cursors since the last sample can be counted as deliveries.

        It can't after a seek. For a consumer that was not sampled before, it can only if the consumer is new and began
        at the first message that the topic ever had.
        """
        if consumer.number:
            return consumer.number == state.number
        return (
            self._is_new(state.number)
            and state.config.start.kind is StartKind.EARLIEST
            and not any(level.trimmed_count for partition in topic.partitions for level in partition.levels)
        )

    def _see_pulls(self, consumer: _Consumer, state: ConsumerState, *, has_delivered: bool) -> None:
        shown = consumer.shown
        shown.pulled_ms = self._wall_ms if has_delivered else self._pulls.get(shown.name, shown.pulled_ms)
        # The replicated state records the consumer's last use once a minute, so it also reveals pulls from before this
        # node started. Creating the consumer and seeking set `used_ms` too, and must not count as pulls.
        if consumer.number:
            is_used = consumer.number == state.number and consumer.used_ms != state.used_ms
        else:
            is_used = state.last_partition >= 0
        if is_used:
            shown.pulled_ms = max(shown.pulled_ms or 0, state.used_ms + self._machine().ahead_ms)
        consumer.used_ms = state.used_ms

    def _update_trend(self, consumer: _Consumer, due_count: int, *, arrived: int, completed: int) -> None:
        shown, now_ms = consumer.shown, self._times[-1]
        trend = None
        if due_count > shown.rates.acked * GRACE_MS / 1000:
            trend = consumer.trend or Trend(now_ms)
            job_ms = (shown.timings and shown.timings.lease_ms) or consumer.longest.usual_ms
            trend.add(self._times[-2], now_ms, arrived=arrived, completed=completed, job_ms=job_ms)
        if trend is None or due_count <= trend.pace * GRACE_MS / 1000:
            consumer.trend, consumer.cleared_ms = None, now_ms
        else:
            consumer.trend, shown.rates = trend, shown.rates._replace(backlog=trend.growth)
        if due_count and not shown.deliverable:
            consumer.held_back_ms = now_ms

    def _has_pulled(self, shown: ConsumerActivity, within_ms: int) -> bool:
        within_ms = max(within_ms, 2 * (self._times[-1] - self._times[-2]))
        return shown.pulled_ms is not None and self._wall_ms - shown.pulled_ms < within_ms

    def _patience_ms(self, consumer: _Consumer) -> int:
        """Returns for how long a consumer may make no progress before its workers count as stalled or gone."""
        if not consumer.shown.in_flight:
            # Once the rates show no work, a backlog that nobody takes must not be said to shrink.
            return RATE_WINDOW_MS if consumer.trend is not None and consumer.shown.deliverable else SILENCE_MS
        has_finished_one = consumer.longest.usual_ms or (consumer.shown.timings and consumer.shown.timings.lease_ms)
        return max(SILENCE_MS, USUAL_FACTOR * consumer.longest.usual_ms if has_finished_one else self._long_job_ms)

    def _update_status(self, consumer: _Consumer, *, is_paused: bool) -> None:
        shown, trend, now_ms = consumer.shown, consumer.trend, self._times[-1]
        patience_ms = self._patience_ms(consumer)
        is_stuck = now_ms - consumer.progress_ms >= patience_ms
        has_workers = shown.in_flight > 0 or self._has_pulled(shown, patience_ms if is_stuck else SILENCE_MS)
        is_held_back = consumer.held_back_ms is not None and now_ms - consumer.held_back_ms < GRACE_MS
        status: Status
        if is_paused:
            status = "paused"
        elif _is_failing(consumer, now_ms) and (has_workers or not shown.deliverable):
            status = "failing"
        elif shown.room_wait is not None:
            status = "waiting_for_room"
        elif not has_workers:
            status = "no_workers"
        elif trend is None:
            status = "keeping_up"
        elif (consumer.at_rate_share or 0) >= AT_RATE_SHARE:
            status = "rate_limited"
        elif is_stuck:
            status = "stalled"
        elif is_held_back and trend.growth >= 0:
            status = "keeping_up"  # The workers take all that they can get.
        else:
            status = "falling_behind" if trend.is_growing else "catching_up"
        shown.status = status
        if status == "catching_up" and shown.rates.backlog > 0:
            shown.rates = shown.rates._replace(backlog=0)  # Only a further burst will tell whether it grows.
        is_shrinking = status in ("catching_up", "rate_limited") and shown.rates.backlog < 0
        unfinished_count = shown.backlog + shown.in_flight
        shown.catch_up_ms = round(1000 * unfinished_count / -shown.rates.backlog) if is_shrinking else None

    def _update_attention(self, consumer: _Consumer, topic: TopicActivity) -> None:
        shown, longest, now_ms = consumer.shown, consumer.longest, self._times[-1]
        if consumer.deaths:
            # The topic was read before its consumers, so its count may lack this sample's new dead letters. Keep those
            # even if the count is 0.
            age_max_ms = HISTORY_MS if topic.dead_letters else 0
            consumer.deaths = tuple(each for each in consumer.deaths if now_ms - each[0] <= age_max_ms)
            shown.new_dead_letters = min(sum(count for _, count in consumer.deaths), topic.dead_letters)
        shown.oldest_job = None if longest.oldest is None else (longest.oldest.partition, longest.oldest.offset)
        shown.running_ms = longest.running_ms
        if not (shown.backlog or shown.in_flight or shown.new_dead_letters or shown.status == "failing"):
            shown.attention = ()  # Fast path: most consumers are idle.
            return
        # Until the first job has ended, a backlog that does not grow gets the benefit of the doubt.
        is_recovering = shown.status == "catching_up" if shown.catch_up_ms is None else shown.catch_up_ms <= HISTORY_MS
        is_recovering |= shown.status == "falling_behind" and now_ms - consumer.cleared_ms <= GRACE_MS
        # A rate-limited consumer is slow on purpose, so it needs attention only if its backlog grows.
        is_recovering |= shown.status == "rate_limited" and shown.rates.backlog <= 0
        is_late = shown.status in ("rate_limited", "stalled") or (
            shown.deliverable > 0 and shown.status not in ("keeping_up", "waiting_for_room")
        )
        is_held_back = shown.status == "keeping_up" and now_ms - consumer.cleared_ms >= SILENCE_MS
        reasons: dict[Attention, bool] = {
            "failing": shown.status == "failing",
            "waiting_for_room": self._has_waited_long(shown),
            "behind": is_late and not is_recovering,
            "held_back": is_held_back and shown.rates.backlog > 0,
            "long_job": longest.is_unusual(self._long_job_ms),
            "dead_letters": shown.new_dead_letters > 0,
        }
        shown.attention = tuple(reason for reason, applies in reasons.items() if applies)

    def _unattended(self, topic: _Topic, state: TopicState) -> Iterator[tuple[SeriesName, int]]:
        """Yields each consumer that has due jobs which no worker has taken for a minute, and the number of those jobs.

        A consumer that expires within minutes is left out, because that is how a temporary subscription ends.
        """
        if "no_workers" in topic.shown.attention:
            yield topic.shown.name, topic.shown.stored
        for each in topic.shown.consumers:
            if each.deliverable and not each.in_flight and each.status in ("no_workers", "stalled"):
                is_silent = self._times[-1] - topic.consumers[each.name[1]].progress_ms >= SILENCE_MS
                current = state.consumers.get(each.name[1])
                is_lasting = current is not None and not 0 < current.config.expire_after_ms <= HISTORY_MS
                if is_lasting and (is_silent or not self._has_pulled(each, SILENCE_MS)):
                    yield each.name, each.deliverable


def _longest(waits: Sequence[RoomWait]) -> dict[SeriesName, RoomWait]:
    """Returns the longest wait in each topic, and that of each consumer."""
    found: dict[SeriesName, RoomWait] = {}
    for wait in sorted(waits, key=attrgetter("since_ms", "limit", "target")):
        found.setdefault((wait.target, ""), wait)
        if wait.source is not None:
            found.setdefault(wait.source, wait)
    return found


def _is_held_back(shown: ConsumerActivity) -> bool:
    """Whether more workers would not help, because of a rate or because a pause holds back all of the backlog."""
    return shown.status == "rate_limited" or (shown.has_pause and shown.backlog > 0 and not shown.deliverable)


def _is_failing(consumer: _Consumer, now_ms: int) -> bool:
    """Whether most recent deliveries have failed. A consumer with little traffic is judged by its latest deliveries."""
    recent = consumer.meter.total
    is_unbroken = consumer.failures_in_a_row >= FAILURES_MIN and now_ms - consumer.failed_ms < HISTORY_MS
    return is_unbroken or recent.failed >= max(recent.acked, FAILURES_MIN)


def _position(topic: TopicState, consumer: ConsumerState) -> tuple[int, int]:
    """Returns how many messages the consumer's cursors have passed, and how many still lie ahead.

    The first number leaves out messages that were removed, as by retention, before the consumer had settled them.
    """
    passed, lag = 0, topic.retained_count
    for number, cursors in consumer.cursors.items():
        for cursor, level in zip(cursors, topic.partitions[number].levels, strict=False):
            passed += cursor.delivered_count + cursor.taken_count - cursor.lost_count
            lag -= level.retained_count - cursor.left_count(level)
    return passed, lag
