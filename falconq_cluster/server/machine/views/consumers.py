"""Views of consumers: settings, lag, and the age of undelivered messages.

Rules:
- An answer is valid only until the next `apply` (P13).
- Ages come from the keys of record batches, so no message is read.
- The number of lookups for one page of consumers is bounded.
"""

from collections.abc import Iterable
from itertools import islice

import msgspec
from msgspec.structs import replace

from falconq_cluster.server.machine.commands.consumers import ConsumerConfig
from falconq_cluster.server.machine.delivery.consumers import USED_GRAIN_MS, config_of, in_flight_max_of, lease_ms_of
from falconq_cluster.server.machine.delivery.failures import last_errors
from falconq_cluster.server.machine.format.consumer_rows import LastError, Pause
from falconq_cluster.server.machine.format.keys import OFFSET_MAX, batch_key, read_retry_key, retry_due_key, retry_key
from falconq_cluster.server.machine.format.records import read_batch_header
from falconq_cluster.server.machine.later_settings import CONSUMER_DEFAULTS, LaterConsumerSettings
from falconq_cluster.server.machine.state.buffered_rows import BufferedRows
from falconq_cluster.server.machine.state.levels import offset_at
from falconq_cluster.server.machine.state.state import ConsumerState, State, TopicState
from falconq_cluster.server.machine.views.keys import KeysView, largest_keys
from falconq_cluster.server.machine.views.leases import LeasesView, leases_view
from falconq_cluster.server.machine.views.reading import DeliveredMessage
from falconq_cluster.server.storage.store import Reader

LOOKUPS_MAX = 1_000
"""One page of the list of consumers makes at most this many lookups in the store, which take about 10 ms.

Each consumer needs one for each level and partition, to find its oldest message. A page always has at least one
consumer.
"""
DUE_COUNTED_MAX = 200
_USED_SHARE = 8
"""An empty pull is recorded as a use once 1/_USED_SHARE of the consumer's expiry time has passed since the last one."""


class ConsumerView(msgspec.Struct, frozen=True, gc=False):
    """A consumer's settings and progress."""

    name: str
    created_ms: int
    config: ConsumerConfig
    is_paused: bool
    used_ms: int
    """Log time of its last use, to the minute."""
    lag: list[int]
    """By level, number of undelivered messages."""
    oldest_ms: list[int | None]
    """By level, log time at which the oldest undelivered message was published; None without one."""
    leased_count: int
    """Messages whose leases had not ended at the consumer's last operation."""
    returned_count: int
    """The number of unsettled messages that no worker holds, such as those that wait for a retry."""
    lost: list[int]
    """By level, messages that were trimmed before the consumer settled them."""
    later: LaterConsumerSettings = CONSUMER_DEFAULTS
    failed_count: int = 0
    """Deliveries that ended in a nack, a rejection or an expired lease."""
    errors: tuple[LastError, ...] = ()
    """The last different errors that its workers gave, the newest first."""
    error_positions: tuple[tuple[int, int] | None, ...] = ()
    """The partition and the offset of the last message with each error, if they are known."""
    pause: Pause | None = None
    """The consumer's pause, which may be over. Unlike in the stored row, its `until_ms` is a log time."""


class ConsumerViews:
    """Reads a state and its store."""

    def __init__(self, state: State, reader: Reader, ahead_ms: int) -> None:
        """`ahead_ms` is log time minus elapsed time, and converts stored elapsed times into log times."""
        self._state = state
        self._reader = reader
        self._ahead_ms = ahead_ms

    def consumer(self, topic: str, name: str) -> ConsumerView | None:
        """The consumer; None if it or the topic is unknown."""
        found = self._state.topics.get(topic)
        consumer = None if found is None else found.consumers.get(name)
        return None if found is None or consumer is None else self._view(found, consumer)

    def leases(self, topic: str, name: str, elapsed_ms: int) -> LeasesView:
        """The consumer's leases that last beyond this elapsed time; none for an unknown consumer."""
        consumer = self._find(topic, name)
        if consumer is None:
            return LeasesView([], is_complete=True)
        return leases_view(consumer.in_flight, elapsed_ms=elapsed_ms, ahead_ms=self._ahead_ms)

    def id_at(self, topic: str, partition: int, offset: int) -> str | None:
        """Returns the id of the retained message at this position, or None."""
        found = self._state.topics.get(topic)
        for level in () if found is None or partition >= len(found.partitions) else found.partitions[partition].levels:
            is_retained = level.retained_count and not level.is_trimmed(offset)
            batch = level.batch_holding(self._reader, offset) if is_retained else None
            if batch is not None and not batch.is_cancelled:
                header = read_batch_header(self._reader.get(batch_key(level.prefix, batch)) or b"")
                return f"{header.log_index}.{header.first_id + offset - batch.base}"
        return None

    def stored_retries(self, topic: str, name: str, least: int, count: int) -> list[tuple[int, int]]:
        """Returns (offset, partition) of each level's first `count` stored retries, from the offset `least` on."""
        consumer, found = self._find(topic, name), list[tuple[int, int]]()
        if consumer is None or not consumer.retries:
            return found
        for partition, cursors in consumer.cursors.items():
            for level, cursor in enumerate(cursors):
                if cursor.retry_count:
                    numbers = self._state.topics[topic].number, consumer.number, partition, level
                    span = retry_key(*numbers, max(least, cursor.retry_from)), retry_key(*numbers, OFFSET_MAX)
                    first = islice(self._reader.scan_keys(*span), count)
                    found += [(read_retry_key(key)[-1], partition) for key in first]
        return found

    def due_retry_count(self, topic: TopicState, consumer: ConsumerState, elapsed_ms: int) -> int:
        """Counts the messages that could be redelivered now.

        If a priority has `DUE_COUNTED_MAX` due retries or more, all its stored retries count as due.
        """
        count = consumer.in_flight.ready_count_at(elapsed_ms, 0)
        for priority, summary in enumerate(consumer.retries):
            if summary.first is not None and summary.first[0] <= elapsed_ms:
                numbers = topic.number, consumer.number, priority
                span = retry_due_key(*numbers, summary.first), retry_due_key(*numbers, (elapsed_ms + 1, 0, 0))
                found = sum(1 for _ in islice(self._reader.scan_keys(*span), DUE_COUNTED_MAX))
                count += found if found < DUE_COUNTED_MAX else summary.count
        return count

    def keys(self, topic: str, name: str, limit: int, returned: Iterable[DeliveredMessage] = ()) -> KeysView:
        """The consumer's keys with the largest backlog; none for an unknown consumer."""
        consumer = self._find(topic, name)
        if consumer is None:
            return KeysView([], is_keyed=False)
        return largest_keys(self._reader, self._state, self._state.topics[topic], consumer, limit, returned)

    def stream_of(self, topic: str, name: str) -> bytes | None:
        """Nonce of the consumer's last exclusive event stream; empty without one, None for an unknown consumer."""
        found = self._state.topics.get(topic)
        consumer = None if found is None else found.consumers.get(name)
        return None if consumer is None else consumer.stream

    def lease_ms(self, topic: str, name: str) -> int | None:
        """Default duration of the consumer's leases; None for an unknown consumer."""
        found, consumer = self._state.topics.get(topic), self._find(topic, name)
        return None if found is None or consumer is None else lease_ms_of(found, consumer)

    def consumers_after(self, topic: str, after: str, limit: int) -> list[ConsumerView]:
        """Returns up to `limit` consumers after this name, sorted by name.

        If the topic has many partitions and levels, it returns fewer to bound the lookups, but at least one if there is
        one.
        """
        found = self._state.topics.get(topic)
        if found is None:
            return []
        lookups = len(found.partitions) * len(found.config.levels)
        names = found.consumers.after(after, min(limit, max(LOOKUPS_MAX // lookups, 1)))
        return [self._view(found, found.consumers[name]) for name in names]

    def offset_at(self, topic: str, partition: int, time_ms: int) -> int | None:
        """The lowest offset that was published at this time or later; None for an unknown topic or partition.

        All messages before it were published earlier. After a step back of log time (P11), the offset may be too low.
        """
        found = self._state.topics.get(topic)
        if found is None or partition >= len(found.partitions):
            return None
        return offset_at(self._reader, found.partitions[partition], time_ms)

    def more_after(self, topic: str, name: str) -> bool:
        """Whether there is a consumer after this name."""
        found = self._state.topics.get(topic)
        return found is not None and bool(found.consumers.after(name, 1))

    def is_paused(self, topic: str, name: str) -> bool:
        """Whether the consumer exists and is paused."""
        consumer = self._find(topic, name)
        return consumer is not None and consumer.is_paused

    def has_in_flight(self, topic: str, name: str) -> bool:
        """Whether messages of the consumer are leased or wait for redelivery."""
        consumer = self._find(topic, name)
        return consumer is not None and consumer.unsettled_count > 0

    def is_in_flight_full(self, topic: str, name: str) -> bool:
        """Whether the consumer has as many leased messages as its setting allows, so that it gets no more."""
        found, consumer = self._state.topics.get(topic), self._find(topic, name)
        if found is None or consumer is None:
            return False
        return consumer.in_flight.leased_count >= in_flight_max_of(found, consumer)

    def is_to_be_used(self, topic: str, name: str, elapsed_ms: int) -> bool:
        """Whether a pull at this elapsed time must go through the log even if it is empty, to record the use."""
        consumer = self._find(topic, name)
        if consumer is None or not (after_ms := config_of(self._state, consumer).expire_after_ms):
            return False
        return elapsed_ms - consumer.used_ms >= max(after_ms // _USED_SHARE, USED_GRAIN_MS)

    def _find(self, topic: str, name: str) -> ConsumerState | None:
        found = self._state.topics.get(topic)
        return None if found is None else found.consumers.get(name)

    def _view(self, topic: TopicState, consumer: ConsumerState) -> ConsumerView:
        view = _consumer_view(self._state, self._reader, topic, consumer, used_ms=consumer.used_ms + self._ahead_ms)
        pause = consumer.pause and replace(consumer.pause, until_ms=consumer.pause.until_ms + self._ahead_ms)
        return replace(view, pause=pause) if pause else view


def _consumer_view(
    state: State, reader: Reader, topic: TopicState, consumer: ConsumerState, *, used_ms: int
) -> ConsumerView:
    levels = range(len(topic.config.levels))
    lag = [0 for _ in levels]
    lost = [0 for _ in levels]
    oldest: list[int | None] = [None for _ in levels]
    for partition in topic.partitions:
        for number, (level, cursor) in enumerate(zip(partition.levels, consumer.cursors_of(partition), strict=True)):
            lost[number] += cursor.lost_count
            waiting = cursor.left_count(level)
            if waiting:
                lag[number] += waiting
                base = cursor.batch_offset if cursor.delivered_count > level.trimmed_count else level.trimmed_base
                batch = level.first_batch(reader, max(base, level.trimmed_base))
                stamp_ms, known_ms = batch.stamp_ms, oldest[number]
                oldest[number] = stamp_ms if known_ms is None else min(known_ms, stamp_ms)
    in_flight, errors = consumer.in_flight, last_errors(BufferedRows(reader), topic, consumer)
    return ConsumerView(
        name=consumer.name,
        created_ms=consumer.created_ms,
        config=config_of(state, consumer),
        is_paused=consumer.is_paused,
        used_ms=used_ms,
        lag=lag,
        oldest_ms=oldest,
        leased_count=in_flight.leased_count,
        returned_count=consumer.unsettled_count - in_flight.leased_count,
        lost=lost,
        later=consumer.later_settings,
        failed_count=consumer.failed_count,
        errors=tuple(error for error, _ in errors),
        error_positions=tuple(position for _, position in errors),
    )
