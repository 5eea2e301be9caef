"""Reads the metrics of topics and consumers for each scrape, in short steps.

A bounded number of topics and consumers have their own series, and the rest are summed as `(other)`. Only the leader
reports stored messages and lag, because other nodes would differ by the entries that they have not applied yet. Every
node reports waits for room and recent losses, so that a change of leader hides neither.
"""

from collections.abc import Callable, Iterator, Mapping
from heapq import nlargest
from operator import add, attrgetter

from falconq_cluster.server.broker.dead_letter_queues import is_dead_letter_queue
from falconq_cluster.server.broker.room.fill import fill_of
from falconq_cluster.server.broker.room.holders import SHOWN_MAX
from falconq_cluster.server.broker.topic_counts import (
    OTHER_PRIORITIES,
    OTHER_TOPICS,
    PRIORITIES_MAX,
    TopicCount,
    add_to,
)
from falconq_cluster.server.machine.commands.capacity import limits_within
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.views.consumers import ConsumerView
from falconq_cluster.server.node.monitoring.activity import Sampler
from falconq_cluster.server.node.monitoring.dead_letter_risk import risk_of
from falconq_cluster.server.node.node import Node
from falconq_cluster.server.telemetry import Metrics
from falconq_cluster.server.telemetry.collectors import Rows

STEP_LEVELS = 50
"""One loop iteration reads this many levels of partitions for consumers. Each lookup takes 10 us."""
CONSUMER_LEVELS_MAX = 500
"""A consumer with more levels of partitions would hold up the loop for more than 5 ms."""
LEVELS_MAX = 20_000
"""One scrape reads at most this many levels of partitions for consumers, which takes 0.2 s."""
STEP_TOPICS = 50
"""One loop iteration writes the rows of this many topics."""
LETTER_LEVELS_MAX = 2000
"""One scrape reads at most this many levels for the consumers of dead letters. The other letters count as unsettled."""


class TopicMetrics:
    """Shows the topics and consumers of one node."""

    def __init__(self, node: Node, sampler: Sampler, metrics: Metrics, *, topics_max: int, consumers_max: int) -> None:
        self._node = node
        self._sampler = sampler
        self._metrics = metrics
        self._counts = node.engine.metrics.topics
        self._counts.topics_max = self._topics_max = topics_max
        self._counts.consumers_max = self._consumers_max = consumers_max
        self._other_failures = _OtherFailures()
        self._letter_levels_left = 0

    def update(self) -> Iterator[None]:
        """Updates all rows, step by step."""
        metrics = self._metrics
        for rows in metrics.of_topics:
            rows.clear()
            yield
        names = list(self._node.machine.state.topics) if self._node.raft.leads else []
        yield from self._show_topics(names)
        yield from self._show_counts()
        yield from self._show_consumers(names)
        yield from self._show_redeliveries()
        self._show_waits()
        sampler = self._sampler
        for holder in sampler.holders[:SHOWN_MAX]:
            metrics.largest_topic_bytes.add(holder.topic, holder.consumer, value=holder.size_bytes)
        yield from _show_largest(metrics.topic_recently_lost, sampler.lost, self._topics_max)
        if names:
            yield from _show_largest(metrics.consumer_unattended, sampler.unattended, self._consumers_max)
            yield from _show_largest(metrics.consumer_long_job, sampler.long_jobs, self._consumers_max, unit=1000)
            yield from _show_largest(metrics.schedule_skipped, sampler.skipping, self._consumers_max)

    def _show_waits(self) -> None:
        """Names the topics with the longest waits. A client can wait for any name, so only existing ones are named."""
        named: set[str] = set()
        rows: dict[tuple[str, str], None] = {}
        for wait in sorted(self._node.engine.room_waits.current(), key=attrgetter("since_ms")):
            if wait.is_elsewhere:
                continue  # The shard of the full topic shows it.
            if len(named) < self._topics_max and wait.target in self._node.machine.state.topics:
                named.add(wait.target)
            rows[wait.target if wait.target in named else OTHER_TOPICS, wait.limit] = None
        for labels in rows:
            self._metrics.waiting_for_room.add(*labels, value=1)

    # Topics.

    def _show_counts(self) -> Iterator[None]:
        topics = self._node.machine.state.topics
        self._counts.keep(topics)
        self._metrics.summed_topics.set(max(len(topics) - self._topics_max, 0))
        for number, (name, count) in enumerate(self._counts.named.copy().items()):
            if number % STEP_TOPICS == 0:
                yield
            self._show_count(name, count)
        self._show_count(OTHER_TOPICS, self._counts.other)

    def _show_count(self, name: str, count: TopicCount) -> None:
        metrics = self._metrics
        for rows, counts in ((metrics.topic_published, count.published), (metrics.topic_delivered, count.delivered)):
            for priority, value in counts.items():
                rows.add(name, priority, value=value)
        metrics.topic_redelivered.add(name, value=count.redelivered)
        metrics.topic_acked.add(name, value=count.acked)
        metrics.topic_dead_letters.add(name, value=count.dead_lettered)

    def _show_topics(self, names: list[str]) -> Iterator[None]:
        metrics, others, gauges = self._metrics, _Others(), _Gauges()
        now_ms, self._letter_levels_left = self._node.raft.log_time_ms(), LETTER_LEVELS_MAX
        most_delayed = 0
        for number, name in enumerate(names):
            if number % STEP_TOPICS == 0:
                yield
            state = self._node.machine.state
            if (topic := state.topics.get(name)) is None:
                continue
            is_named = self._counts.of(name) is not self._counts.other
            for priority, count, first_ms in _kept(topic):
                age_ms = max(now_ms - first_ms, 0) if count else 0
                if is_named:
                    metrics.topic_stored.add(name, priority, value=count)
                    metrics.topic_oldest_age.add(name, priority, value=age_ms / 1000)
                else:
                    others.add(priority, count, age_ms)
            label = name if is_named else OTHER_TOPICS
            gauges.add(metrics.topic_delayed, label, topic.delayed_count)
            most_delayed = max(most_delayed, topic.delayed_count)
            gauges.add(metrics.topic_stored_bytes, label, topic.stored_bytes)
            if topic.outcomes.size_bytes:
                gauges.add(metrics.topic_outcome_bytes, label, topic.outcomes.size_bytes)
            if (fill := fill_of(state, topic)) is not None:
                gauges.add(metrics.topic_fill, label, fill, max)
            if (topic.is_dead_letters or is_dead_letter_queue(state, topic)) and self._add_risk(topic, label, gauges):
                yield
        others.show((OTHER_TOPICS,), metrics.topic_stored, metrics.topic_oldest_age)
        gauges.show_others()
        self._show_delayed_fill(most_delayed)

    def _show_delayed_fill(self, most_delayed: int) -> None:
        """`most_delayed` is the highest number of delayed messages in one topic."""
        machine = self._node.machine
        limits = limits_within(machine.limits, self._node.engine.limits.capacity)
        of_all, of_topic = machine.state.delays.count / limits.delayed_max, most_delayed / limits.delayed_per_topic_max
        self._metrics.delayed_fill.set(max(of_all, of_topic))

    def _add_risk(self, letters: TopicState, label: str, gauges: _Gauges) -> bool:
        """Adds the rows of a dead-letter topic or queue. Returns whether that may have read the store."""
        metrics, machine, now_ms = self._metrics, self._node.machine, self._node.raft.log_time_ms()
        levels = len(letters.consumers) * len(letters.partitions) * len(letters.config.levels)
        is_read = letters.retained_count > 0 and 0 < levels <= min(self._letter_levels_left, CONSUMER_LEVELS_MAX)
        self._letter_levels_left -= levels * is_read
        risk = risk_of(machine.state, machine.reader, letters, now_ms, reads_consumers=is_read)
        if letters.is_dead_letters:
            gauges.add(metrics.dead_letters_lost, label, letters.lost_count)
        if risk.expiry_ms is not None:
            gauges.add(metrics.dead_letters_expiry, label, risk.expiry_ms / 1000, min)
        if risk.fill is not None:
            gauges.add(metrics.dead_letters_fill, label, risk.fill, max)
        return is_read

    # Consumers.

    def _show_consumers(self, names: list[str]) -> Iterator[None]:
        metrics, others = self._metrics, _Others()
        in_flight: dict[str, int] = {}
        shown_count = unshown_count = step_levels = 0
        left, failing = LEVELS_MAX, set(self._sampler.failing if names else ())
        for number, name in enumerate(names):
            if number % STEP_TOPICS == 0:
                yield
            topic = self._node.machine.state.topics.get(name)
            if topic is None or not topic.consumers:
                continue
            levels = len(topic.partitions) * len(topic.config.levels)
            unshown_count += len(topic.consumers)
            after = ""
            while levels <= min(left, CONSUMER_LEVELS_MAX):
                step = max(min(left, STEP_LEVELS) // levels, 1)
                found = self._node.engine.views().consumers.consumers_after(name, after, step)
                for consumer in found:
                    if shown_count < self._consumers_max:
                        self._show_consumer(topic, consumer, is_failing=(name, consumer.name) in failing)
                        failing.discard((name, consumer.name))
                    else:
                        self._add_up(topic, consumer, others, in_flight)
                    shown_count += 1
                left -= levels * len(found)
                unshown_count -= len(found)
                step_levels += levels * len(found)
                if step_levels >= STEP_LEVELS:
                    step_levels = 0
                    yield
                if len(found) < step:
                    break
                after = found[-1].name
        metrics.summed_consumers.set(max(shown_count - self._consumers_max, 0))
        metrics.unshown_consumers.set(max(unshown_count, 0))
        if others:
            others.show((OTHER_TOPICS, OTHER_TOPICS), metrics.consumer_lag, metrics.consumer_oldest_age)
        failed_count = self._other_failures.end_scrape()
        if others or unshown_count > 0:
            metrics.consumer_failed.add(OTHER_TOPICS, OTHER_TOPICS, value=failed_count)
            metrics.consumer_is_failing.add(OTHER_TOPICS, OTHER_TOPICS, value=len(failing))
        for priority, count in in_flight.items():
            metrics.consumer_in_flight.add(OTHER_TOPICS, OTHER_TOPICS, priority, value=count)

    def _show_redeliveries(self) -> Iterator[None]:
        """Also forgets the counts of deleted consumers, which makes room for others."""
        rows, counted = self._metrics.consumer_redelivered, self._counts.redelivered
        for number, consumer in enumerate(list(counted)):
            if number % STEP_TOPICS == 0:
                yield
            if not self._node.engine.views().consumer_exists(*consumer):
                del counted[consumer]
                continue
            for priority, count in counted[consumer].items():
                rows.add(*consumer, priority, value=count)
        for priority, count in self._counts.other_redelivered.items():
            rows.add(OTHER_TOPICS, OTHER_TOPICS, priority, value=count)

    def _show_consumer(self, topic: TopicState, consumer: ConsumerView, *, is_failing: bool) -> None:
        metrics, labels = self._metrics, (topic.name, consumer.name)
        metrics.consumer_failed.add(*labels, value=consumer.failed_count)
        metrics.consumer_is_failing.add(*labels, value=int(is_failing))
        metrics.consumer_is_behind.add(*labels, value=int(labels in self._sampler.behind))
        metrics.consumer_has_pause.add(*labels, value=int(labels in self._sampler.with_pauses))
        metrics.consumer_is_rate_limited.add(*labels, value=int(labels in self._sampler.rate_limited))
        metrics.consumer_is_waiting_for_room.add(*labels, value=int(labels in self._sampler.room_waits))
        for priority, count in _in_flight(topic, consumer):
            metrics.consumer_in_flight.add(*labels, priority, value=count)
        for priority, lag, age_ms in self._waiting(topic, consumer):
            metrics.consumer_lag.add(*labels, priority, value=lag)
            metrics.consumer_oldest_age.add(*labels, priority, value=age_ms / 1000)

    def _add_up(self, topic: TopicState, consumer: ConsumerView, waiting: _Others, in_flight: dict[str, int]) -> None:
        self._other_failures.add((topic.name, consumer.name), consumer.failed_count)
        for priority, count in _in_flight(topic, consumer):
            add_to(in_flight, priority, count)
        for priority, lag, age_ms in self._waiting(topic, consumer):
            waiting.add(priority, lag, age_ms)

    def _waiting(self, topic: TopicState, consumer: ConsumerView) -> Iterator[tuple[str, int, int]]:
        """Yields (priority, count, age of the oldest in ms) for the consumer's undelivered messages."""
        now_ms = self._node.raft.log_time_ms()
        for priority, lag, oldest_ms in zip(topic.config.levels, consumer.lag, consumer.oldest_ms, strict=False):
            yield priority, lag, 0 if oldest_ms is None else max(now_ms - oldest_ms, 0)


def _show_largest[Labels: tuple[str, ...]](
    rows: Rows, values: Mapping[Labels, int], count_max: int, *, unit: int = 1
) -> Iterator[None]:
    """Gives the largest values their own series. `(other)` has the largest of the rest."""
    for number, labels in enumerate(nlargest(count_max + 1, values, key=values.__getitem__)):
        if number % STEP_TOPICS == 0:
            yield
        rows.add(*(labels if number < count_max else [OTHER_TOPICS] * len(labels)), value=values[labels] / unit)


class _Gauges:
    """Writes gauges whose only label is the topic, and joins the values of `(other)`."""

    def __init__(self) -> None:
        self._others: dict[Rows, float] = {}

    def add(self, rows: Rows, label: str, value: float, join: Callable[[float, float], float] = add) -> None:
        if label != OTHER_TOPICS:
            rows.add(label, value=value)
        else:
            known = self._others.get(rows)
            self._others[rows] = value if known is None else join(known, value)

    def show_others(self) -> None:
        for rows, value in self._others.items():
            rows.add(OTHER_TOPICS, value=value)


class _Others:
    """Sums, by priority, the topics or consumers that have no series of their own."""

    def __init__(self) -> None:
        self._found: dict[str, tuple[int, int]] = {}

    def __bool__(self) -> bool:
        return bool(self._found)

    def add(self, priority: str, count: int, age_ms: int) -> None:
        if priority not in self._found and len(self._found) >= PRIORITIES_MAX:
            priority = OTHER_PRIORITIES
        known_count, known_ms = self._found.get(priority, (0, 0))
        self._found[priority] = known_count + count, max(known_ms, age_ms)

    def show(self, labels: tuple[str, ...], counts: Rows, ages: Rows) -> None:
        for priority, (count, age_ms) in self._found.items():
            counts.add(*labels, priority, value=count)
            ages.add(*labels, priority, value=age_ms / 1000)


class _OtherFailures:
    """Adds up the failures of consumers that have no series of their own.

    Their plain sum would shrink when one is deleted or moved, which Prometheus takes for a restart of the counter. So
    only what each has gained since the previous scrape is added.
    """

    def __init__(self) -> None:
        self._total = 0
        self._before: dict[tuple[str, str], int] = {}
        self._now: dict[tuple[str, str], int] = {}

    def add(self, name: tuple[str, str], failed_count: int) -> None:
        self._total += max(failed_count - self._before.get(name, failed_count), 0)
        self._now[name] = failed_count

    def end_scrape(self) -> int:
        self._before, self._now = self._now, {}
        return self._total


def _in_flight(topic: TopicState, consumer: ConsumerView) -> Iterator[tuple[str, int]]:
    """Yields (priority, count) for the messages that are leased or wait for redelivery."""
    state = topic.consumers.get(consumer.name)  # The topic may have been replaced between two steps.
    for number, priority in enumerate(topic.config.levels):
        stored_count = 0 if state is None else sum(line.count for line in state.retries[number : number + 1])
        yield priority, 0 if state is None else state.in_flight.counts.get(number, 0) + stored_count


def _kept(topic: TopicState) -> Iterator[tuple[str, int, int]]:
    """Yields (priority, count, log time of the oldest) for the topic's stored messages."""
    for number, priority in enumerate(topic.config.levels):
        levels = [partition.levels[number] for partition in topic.partitions]
        kept = [level for level in levels if level.retained_count]
        yield priority, sum(level.retained_count for level in kept), min((level.first_ms for level in kept), default=0)
