"""Views of a consumer's key queues: what they could deliver, which keys have most, and why a message waits.

A view reads a bounded number of rows, however many keys wait.
"""

from collections.abc import Iterable, Iterator, Sequence
from heapq import nlargest
from itertools import chain, islice
from typing import Literal

import msgspec
from msgspec.structs import replace

from falconq_cluster.server.machine.commands.consumers import Ordering
from falconq_cluster.server.machine.delivery.key_index import current_index, is_keyed
from falconq_cluster.server.machine.delivery.key_limits import key_limit
from falconq_cluster.server.machine.delivery.key_queues import NO_KEY, KeyQueues, key_hash, partition_hash
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.consumer_rows import RUN, KeyIndex, KeyQueue
from falconq_cluster.server.machine.format.key_limit_rows import NO_KEY_LIMIT, KeyLimitRow
from falconq_cluster.server.machine.format.records import batch_records
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.state.key_store import KeyEntry, KeyStore
from falconq_cluster.server.machine.state.state import ConsumerState, State, TopicState
from falconq_cluster.server.machine.views.pauses import PauseView, PauseViews
from falconq_cluster.server.machine.views.reading import DeliveredMessage
from falconq_cluster.server.storage.store import Reader

KEYS_SHOWN_MAX = 50
EXAMINED_MAX = 500
"""The search for the keys with the largest backlog examines at most this many keys, which takes about 5 ms."""
COUNTED_MAX = 50
"""Bounds the work of counting the messages ahead of one message.

The count is given only if at most this many keys take turns, and at most this many pages of its key's queue are read.
"""

WaitsFor = Literal["turn", "key_limit", "key_order", "key_rate", "rate", "pause"]
KeyWaitsFor = Literal["turn", "key_limit", "key_order", "key_rate", "rate", "pause", "retry"]


class KeyView(msgspec.Struct, frozen=True, gc=False):
    """The waiting messages of one key."""

    key: str | None
    """None for the messages without a key, and if the consumer orders by partition."""
    partition: int
    """The partition of its newest message."""
    waiting_count: int
    in_flight_count: int | None
    """What counts toward the key's limit: its running messages or batches, or all unsettled ones if it is ordered.

    It is None unless the key is ordered, or some key has a limit.
    """
    waits_for: KeyWaitsFor
    oldest_ms: int
    """Log time of its oldest message."""
    retrying_count: int = 0
    postponed_count: int = 0
    pause: PauseView | None = None
    own_limit: KeyLimitRow = NO_KEY_LIMIT

    @property
    def backlog(self) -> int:
        return self.waiting_count + self.retrying_count + self.postponed_count


class KeysView(msgspec.Struct, frozen=True, gc=False):
    """The keys of a consumer that have the most waiting messages, the largest first."""

    keys: list[KeyView]
    is_keyed: bool
    """Whether the consumer sorts messages by key at all."""
    unindexed_count: int = 0
    is_exact: bool = True
    """If this is false, there were too many keys of similar size, and an omitted key may be a little larger than the
    last one shown."""
    pauses: Sequence[PauseView] = ()
    """The paused keys, with or without a backlog."""


def deliverable_count(
    reader: Reader, topic: TopicState, consumer: ConsumerState, index: KeyIndex, level_min: int
) -> int:
    """Returns an upper bound for the number of new messages that the key queues could deliver now.

    It is 0 if all messages are sorted into key queues and no key may deliver.
    """
    key_count = sum(ring.count for ring in index.rings[level_min:])
    if index.ordering is Ordering.NONE:
        limit = 0 if topic.key_limit_count else index.in_flight_max * consumer.batch_size
        count = key_count * (limit or index.count)
    else:
        count = key_count * consumer.messages_per_key
    if index.ordering is Ordering.KEY and key_count:
        unordered = KeyQueues(KeyStore(reader), topic, consumer, index).entry(NO_KEY)
        count += sum(queue.count for queue in unordered.queues if queue.next_key and queue.level >= level_min)
    for partition in topic.partitions:
        levels = zip(partition.levels[level_min:], consumer.cursors_of(partition)[level_min:], strict=True)
        count += sum(cursor.unindexed_count(level) for level, cursor in levels)
    return count


def largest_keys(
    reader: Reader,
    state: State,
    topic: TopicState,
    consumer: ConsumerState,
    limit: int,
    returned: Iterable[DeliveredMessage] = (),
) -> KeysView:
    """Returns up to `limit` keys with the largest backlog.

    `returned` are messages that wait for another try. Their keys are examined too, since such a message may block its
    key.
    """
    index = current_index(state, topic, consumer)
    if not is_keyed(state, topic, consumer):
        return KeysView([], is_keyed=False)
    unindexed_count = sum(
        cursor.left_count(level) if index is None else cursor.unindexed_count(level)
        for partition in topic.partitions
        for level, cursor in zip(partition.levels, consumer.cursors_of(partition), strict=True)
    )
    if index is None:
        return KeysView([], True, unindexed_count)
    queues = KeyQueues(KeyStore(reader), topic, consumer, index)
    by_size = reader.scan_keys(*keys.consumer_range(keys.KEY_SIZE, topic.number, index.number))
    returned = list(returned)
    names = [name[-keys.KEY_HASH_BYTES :] for name in islice(by_size, EXAMINED_MAX)]
    if len(names) < limit:
        # The index by size omits keys with few messages. Such a key either takes turns, or is held back by an unsettled
        # message or by a throttle timer, so look in those places.
        is_by_partition = index.ordering is Ordering.PARTITION
        held = (
            partition_hash(e.partition) if is_by_partition else key_hash(None if e.key is None else e.key.encode())
            for e in returned
        )
        in_rings = (entry.key for level in range(len(index.rings)) for entry, _ in queues.in_turn(level))
        throttled = reader.scan_keys(*keys.consumer_range(keys.THROTTLE_TIMER, topic.number, index.number))
        parked = chain(
            dict.fromkeys(held), consumer.in_flight.holders, (keys.read_timer_key(key)[1][1] for key in throttled)
        )
        names += islice(chain(in_rings, parked), EXAMINED_MAX)
    entries = [entry for entry in map(queues.entry, dict.fromkeys(names)) if entry.count]
    largest = nlargest(limit, entries, key=lambda entry: entry.count)
    views = [view for entry in largest if (view := _key_view(reader, topic, queues, entry)) is not None]
    if index.ordering is not Ordering.PARTITION:
        views += _keys_with_only_retries(queues, returned)
    return KeysView(views, True, unindexed_count, is_exact=len(names) < EXAMINED_MAX)


def _keys_with_only_retries(queues: KeyQueues, returned: Sequence[DeliveredMessage]) -> Iterator[KeyView]:
    """Yields the keys of these messages that have no new ones, because a due retry waits for its key's limits too."""
    for message in {each.key: each for each in returned}.values():
        entry = queues.entry(key_hash(None if message.key is None else message.key.encode()))
        if entry.count:
            continue
        waits_for: KeyWaitsFor = "retry"
        if entry.retries and (entry.is_throttled or not queues.may_retry(entry.key)):
            waits_for = "key_rate" if entry.is_throttled else "key_limit"
        in_flight_count = queues.used_count(entry.key) if queues.is_ordered(entry.key) or queues.has_limits else None
        yield KeyView(message.key, message.partition, 0, in_flight_count, waits_for, message.timestamp_ms)


def with_returned(
    view: KeysView,
    retrying: Sequence[DeliveredMessage],
    postponed: Sequence[DeliveredMessage],
    limit: int,
    *,
    is_by_partition: bool,
) -> KeysView:
    """Returns the view with the retrying and postponed messages added, which the counts of the key queues leave out."""
    by_name: dict[object, KeyView] = {each.partition if is_by_partition else each.key: each for each in view.keys}
    for at, message in enumerate((*retrying, *postponed)):
        key, name = (None, message.partition) if is_by_partition else (message.key, message.key)
        known = by_name.get(name) or KeyView(key, message.partition, 0, None, "retry", message.timestamp_ms)
        by_name[name] = replace(
            known,
            retrying_count=known.retrying_count + (at < len(retrying)),
            postponed_count=known.postponed_count + (at >= len(retrying)),
            oldest_ms=min(known.oldest_ms, message.timestamp_ms),
        )
    return replace(view, keys=nlargest(limit, by_name.values(), key=lambda key: key.backlog))


def with_own_limits(view: KeysView, reader: Reader, topic: TopicState) -> KeysView:
    rows = KeyStore(reader).rows
    shown = [
        each if each.key is None else replace(each, own_limit=key_limit(rows, topic, key_hash(each.key.encode())))
        for each in view.keys
    ]
    return replace(view, keys=shown)


def key_limits(reader: Reader, topic: TopicState, after: bytes, count: int) -> list[tuple[bytes, KeyLimitRow]]:
    """Returns the limits of up to `count` keys, each with its hash, in the order of the hashes after this one."""
    start, stop = keys.topic_range(keys.KEY_LIMIT, topic.number)
    pairs = islice(reader.scan(start + after + b"\0" if after else start, stop), count)
    return [(key[len(start) :], decode_row(value, KeyLimitRow)) for key, value in pairs]


def with_pauses(view: KeysView, pauses: PauseViews, topic: TopicState, consumer: ConsumerState, limit: int) -> KeysView:
    paused, is_whole = pauses.of_keys(topic, consumer)
    found = ((each, pauses.of_key(topic, consumer, each.key)) for each in view.keys)
    shown = [each if pause is None else replace(each, waits_for="pause", pause=pause) for each, pause in found]
    return replace(view, keys=shown, pauses=paused[:limit], is_exact=view.is_exact and is_whole)


def _key_view(reader: Reader, topic: TopicState, queues: KeyQueues, entry: KeyEntry) -> KeyView | None:
    """Returns the key's view, or None if its messages are gone.

    The queues hold only the key's hash, so its name must be read from a message.
    """
    is_counted = queues.is_ordered(entry.key) or queues.has_limits
    in_flight_count = queues.used_count(entry.key) if is_counted else None
    oldest_ms = min(RUN.unpack_from(queue.head)[-2] for queue in entry.queues if queue.count)
    for queue in entry.queues:
        for partition, first, _, count, *_ in reversed(list(RUN.iter_unpack(queue.head + queue.tail))):
            level = topic.partitions[partition].levels[queue.level]
            for offset in (first + count - 1, first):
                batch = None if level.is_trimmed(offset) else level.batch_holding(reader, offset)
                value = None if batch is None else reader.get(keys.batch_key(level.prefix, batch))
                if batch is not None and value is not None and not batch.is_cancelled:
                    key = next(batch_records(value, skip=offset - batch.base)).key
                    shown = None if queues.index.ordering is Ordering.PARTITION else key
                    waits_for = _waits_for(queues, entry, entry.queues[-1])
                    return KeyView(shown, partition, entry.count, in_flight_count, waits_for, oldest_ms)
    return None


def _waits_for(queues: KeyQueues, entry: KeyEntry, queue: KeyQueue) -> WaitsFor:
    if entry.is_throttled or queues.room(entry, queue):
        return "key_rate" if entry.is_throttled else "turn"
    return "key_order" if queues.is_ordered(entry.key) else "key_limit"


def position_in_turn(
    queues: KeyQueues, key: str | None, partition: int, level: int, offset: int
) -> tuple[WaitsFor, int | None]:
    """Returns what an undelivered message waits for, and how many of its level go first if they can be counted."""
    is_by_partition = queues.index.ordering is Ordering.PARTITION
    entry = queues.entry(
        partition_hash(partition) if is_by_partition else key_hash(None if key is None else key.encode())
    )
    queue = entry.queue(level)
    if queue is None:
        return "turn", None
    waits_for, position = _waits_for(queues, entry, queue), _position(queues, entry, queue, partition, offset)
    if position and queues.is_ordered(entry.key):
        waits_for = "key_order"
    if position is None or not queue.next_key or queues.ring(level).count > COUNTED_MAX:
        return waits_for, None
    # Every other key has as many turns as this one needs, and one more if it comes first in the ring.
    count, is_before = position, True
    for other, its_queue in queues.in_turn(level):
        if other is entry:
            is_before = False
        else:
            count += min(
                its_queue.count, queues.turn_count(other.key) * (position // queues.turn_count(entry.key) + is_before)
            )
    return waits_for, count


def _position(queues: KeyQueues, entry: KeyEntry, queue: KeyQueue, partition: int, offset: int) -> int | None:
    """Returns the number of messages before this one in its queue; None if it is far from both ends, or not there."""
    searches = (islice(queues.pages(entry, queue), COUNTED_MAX), 0), ([queue.tail], None)
    for pages, start in searches:
        runs = [run[:4] for page in pages for run in RUN.iter_unpack(page)]
        position = queue.count - sum(run[3] for run in runs) if start is None else start
        for its_partition, first, _, count in runs:
            if its_partition == partition and first <= offset < first + count:
                return int(position + offset - first)
            position += count
    return None
