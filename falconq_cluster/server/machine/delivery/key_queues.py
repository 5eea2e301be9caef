"""Key queues: a consumer's waiting messages by key, and the order in which the keys take turns.

Each key has one row in the store, with a queue for each level in which it has waiting messages. A queue holds *runs*:
positions of successive messages of one record batch. Its first and last runs are in the row, and those between them are
in numbered pages. The queues of a level that may deliver are linked into a ring, of which only the ends are in memory.
So a turn reads and writes one row, however many keys and messages wait.

Rules (P16):
- A queue is *parked*, outside the ring, while its key may not have another message in flight. A message of that key
  that leaves flight puts it back at the ring's end.
- A limit counts an unordered key's messages in memory, which are running or were just released. One that waits for its
  retry has no place, and needs a free one when it is due. With `batchSize`, the messages of one pull share a place.
- A queue of an ordered key is also parked while the key has a more urgent one.
- All queues of a key that has used up its delivery rate are parked until its timer (machine/delivery/rates.py).
- Due retries wait in a second queue of their key, and share the turns of the first (machine/delivery/retry_index.py).
- Queues are only an index. They may name messages that were trimmed, cancelled or consumed since; a turn skips those.
"""

from bisect import insort
from collections.abc import Iterator
from hashlib import blake2b
from operator import attrgetter

from falconq_cluster.server.machine.commands.consumers import Ordering
from falconq_cluster.server.machine.delivery.key_limits import key_limit
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.consumer_rows import RUN, DueRetry, KeyIndex, KeyQueue, RetryTallyRow, Ring
from falconq_cluster.server.machine.format.keys import KEY_HASH_BYTES
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.state.key_store import RETRY_LEVELS, KeyEntry, KeyStore
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState

NO_KEY = b"\xff" * KEY_HASH_BYTES
"""The key hash that all messages without a partition key share."""
_RUN_BYTES, _COUNT = RUN.size, 3
PAGE_BYTES = 16 * RUN.size
UNLIMITED = 1 << 62

_LEVEL = attrgetter("level")


def key_hash(key: bytes | None) -> bytes:
    """Returns the hash of a message's key. If two keys collide, they merely share one queue."""
    return NO_KEY if key is None else blake2b(key, digest_size=KEY_HASH_BYTES).digest()


def partition_hash(partition: int) -> bytes:
    """Returns the stand-in for a key hash that a partition's messages share if the consumer orders by partition."""
    return partition.to_bytes(KEY_HASH_BYTES, "big")


class KeyQueues:
    """Reads and changes the key queues of one consumer. The caller marks the consumer's row as changed."""

    __slots__ = ("_consumer", "_limits", "_owner", "_store", "_topic", "index")

    def __init__(self, store: KeyStore, topic: TopicState, consumer: ConsumerState, index: KeyIndex) -> None:
        self._store, self._consumer, self.index = store, consumer, index
        self._topic = topic
        self._limits: dict[bytes, int] = {}
        self._owner = keys.owner(topic.number, index.number)

    def entry(self, key: bytes) -> KeyEntry:
        return self._store.entry(self._owner, key)

    def is_ordered(self, key: bytes) -> bool:
        return self.index.ordering is not Ordering.NONE and key != NO_KEY

    def turn_count(self, key: bytes) -> int:
        """Returns the most messages that the key delivers in one turn."""
        return self._consumer.messages_per_key if self.is_ordered(key) else self._consumer.batch_size

    def unsettled_count(self, key: bytes) -> int:
        """Returns the number of delivered and unsettled messages of a key that is ordered or has a limit."""
        consumer = self._consumer
        count = len(consumer.in_flight.holders.of(key))
        name = keys.retry_tally_key(self._topic.number, consumer.number, key) if consumer.retries else None
        tally = None if name is None else self._store.rows.get(name)
        return count if tally is None else count + decode_row(tally, RetryTallyRow).count

    @property
    def has_limits(self) -> bool:
        """Whether any key may have a limit. All keys' running messages are then counted, since any can get one."""
        return self.index.in_flight_max > 0 or self._topic.key_limit_count > 0

    def limit_of(self, key: bytes) -> int:
        """Returns the most messages or batches that the key may have in flight, or 0 if it has no limit."""
        if not self._topic.key_limit_count:
            return self.index.in_flight_max
        if key not in self._limits:
            self._limits[key] = key_limit(self._store.rows, self._topic, key).in_flight_max or self.index.in_flight_max
        return self._limits[key]

    def used_count(self, key: bytes) -> int:
        """Returns how much of its limit the key uses."""
        consumer = self._consumer
        if not consumer.counts_running or self.is_ordered(key):
            return self.unsettled_count(key)
        if consumer.batch_size == 1:
            return len(consumer.in_flight.holders.of(key))
        return consumer.in_flight.usage_of(key).batch_count

    def may_retry(self, key: bytes) -> bool:
        """Whether the key's limit leaves a place for a due retry. That of an ordered key has kept its place."""
        limit = self.limit_of(key) if self._consumer.counts_running and not self.is_ordered(key) else 0
        return not limit or self.used_count(key) < limit

    def may_return(self, key: bytes) -> bool:
        """Whether a message in memory, such as a released one, may run again.

        It may not if the key's limit was lowered since, or if the rest of its batch is running again without it.
        """
        consumer = self._consumer
        limit = self.limit_of(key) if consumer.counts_running and not self.is_ordered(key) else 0
        if not limit or len(consumer.in_flight.holders.of(key)) < limit:
            return True
        usage = consumer.in_flight.usage_of(key)
        return usage.running_count(consumer.in_flight.now_ms, counts_batches=consumer.batch_size > 1) < limit

    def may_deliver(self, entry: KeyEntry, queue: KeyQueue) -> bool:
        """Whether the key should take turns in this queue's level.

        It should if it is not throttled, and has a due retry or a new message that it may put in flight.
        """
        if entry.retries and entry.retry_queue(queue.level) is not None:
            return not entry.is_throttled and self.may_retry(entry.key)
        return queue.count > 0 and self.room(entry, queue) > 0

    def room(self, entry: KeyEntry, queue: KeyQueue) -> int:
        """Returns how many new messages the queue may put in flight now."""
        if entry.is_throttled:
            return 0
        limit = self.limit_of(entry.key) if self._topic.key_limit_count else self.index.in_flight_max
        in_flight = self._consumer.in_flight
        if not self.is_ordered(entry.key):
            return max(limit - self.used_count(entry.key), 0) * self._consumer.batch_size if limit else UNLIMITED
        if queue is not entry.queues[-1] or not queue.count or self.unsettled_count(entry.key):
            return 0
        if entry.key in in_flight.order_keys_before_v8:
            # The key has messages in flight or blocked since before cluster version 8.
            return int(in_flight.order_keys_before_v8.is_free(entry.key, queue.level, RUN.unpack_from(queue.head)[:2]))
        return min(self._consumer.messages_per_key, limit or UNLIMITED)

    # The runs of a queue.

    def append(self, entry: KeyEntry, level: int, runs: bytes, count: int) -> None:
        """Adds messages to the end of the key's queue.

        `runs` holds their packed positions, and `count` is their number.
        """
        self.index.count += count
        queue = self._queue(entry, level)
        was_empty = not queue.count
        self._add_runs(entry, queue, runs, count)
        if was_empty and not queue.next_key and self.room(entry, queue):
            self._link(entry, queue)

    def append_retry(self, entry: KeyEntry, level: int, due: DueRetry) -> None:
        """Adds a due retry to the key's queue of retries, which shares the key's turns with its new messages."""
        self._consumer.retries[level].queued_count += 1
        retries = entry.retry_queue(level)
        if retries is None:
            insort(entry.retries, retries := KeyQueue(level + RETRY_LEVELS, 0, b""), key=_LEVEL)
        self._add_runs(entry, retries, RUN.pack(due[1], due[2], 0, 1, 0, 0, due[0], 0), 1)
        if not (queue := self._queue(entry, level)).next_key and self.may_deliver(entry, queue):
            self._link(entry, queue)

    def remove_retry(self, entry: KeyEntry, retries: KeyQueue) -> None:
        """Removes the first retry of the queue, and removes the queue itself once it is empty."""
        self._consumer.retries[retries.level - RETRY_LEVELS].queued_count -= 1
        self._consumer.forget_empty_retries()
        self.remove_first(entry, retries, 1, RUN.unpack_from(retries.head)[_COUNT])
        if not retries.count:
            entry.retries.remove(retries)

    def _queue(self, entry: KeyEntry, level: int) -> KeyQueue:
        queue = entry.queue(level)
        if queue is None:
            insort(entry.queues, queue := KeyQueue(level, 0, b""), key=_LEVEL)
        return queue

    def _add_runs(self, entry: KeyEntry, queue: KeyQueue, runs: bytes, count: int) -> None:
        entry.is_changed = True
        if not queue.count:
            queue.head, runs = runs[:PAGE_BYTES], runs[PAGE_BYTES:]
        queue.count += count
        runs = queue.tail + runs
        full_count = len(runs) // PAGE_BYTES
        for start in range(0, full_count * PAGE_BYTES, PAGE_BYTES):
            self._store.set_page(self._page_key(entry, queue, queue.end_page), runs[start : start + PAGE_BYTES])
            queue.end_page += 1
        queue.tail = runs[full_count * PAGE_BYTES :]

    def remove_first(self, entry: KeyEntry, queue: KeyQueue, count: int, run_count: int) -> None:
        """Removes `count` messages from the queue's front.

        They lie in its first run, which has `run_count` messages.
        """
        entry.is_changed = True
        queue.count -= count
        if queue.level < RETRY_LEVELS:
            self.index.count -= count
        head, queue.head = queue.head, queue.head[_RUN_BYTES:]
        if count < run_count:
            partition, offset, ordinal, _, *batch = RUN.unpack_from(head)
            queue.head = RUN.pack(partition, offset + count, ordinal + count, run_count - count, *batch) + queue.head
        elif not queue.head and queue.first_page < queue.end_page:
            name = self._page_key(entry, queue, queue.first_page)
            queue.head = self._store.page(name)
            queue.first_page += 1
            self._store.set_page(name, None)
        elif not queue.head:
            queue.head, queue.tail = queue.tail, b""

    def pages(self, entry: KeyEntry, queue: KeyQueue) -> Iterator[bytes]:
        """Yields all runs of the queue, a page at a time."""
        yield queue.head
        for number in range(queue.first_page, queue.end_page):
            yield self._store.page(self._page_key(entry, queue, number))
        yield queue.tail

    def _page_key(self, entry: KeyEntry, queue: KeyQueue, number: int) -> bytes:
        return keys.key_page_key(self._owner, entry.key, queue.level, number)

    # The ring of a level.

    def ring(self, level: int) -> Ring:
        rings = self.index.rings
        return rings[level] if level < len(rings) else Ring()

    def linked(self, key: bytes, level: int) -> tuple[KeyEntry, KeyQueue]:
        """Returns the row and the queue of a key that is in the level's ring (the rotation of keys that take turns)."""
        entry = self._store.entry(self._owner, key)
        queue = entry.queue(level)
        assert queue is not None, "a ring names a key that has no queue"
        return entry, queue

    def in_turn(self, level: int) -> Iterator[tuple[KeyEntry, KeyQueue]]:
        """Yields the queues of the level's ring, beginning with the one whose turn it is."""
        ring = self.ring(level)
        key = ring.first
        for _ in range(ring.count):
            entry, queue = self.linked(key, level)
            yield entry, queue
            key = queue.next_key

    def end_turn(self, entry: KeyEntry, queue: KeyQueue) -> None:
        """Ends the turn of the first key in the rotation (ring).

        The key goes to the ring's end if it may deliver more, and otherwise leaves the ring.
        """
        ring = self.index.rings[queue.level]
        ring.first = queue.next_key
        if self.may_deliver(entry, queue):
            ring.last = entry.key
            return
        ring.count -= 1
        if ring.count:
            self._set_next(ring.last, queue.level, ring.first)
        else:
            ring.first = ring.last = b""
        queue.next_key, entry.is_changed = b"", True
        self.drop_if_empty(entry, queue)

    def drop_if_empty(self, entry: KeyEntry, queue: KeyQueue) -> None:
        """Deletes a queue outside the ring if it has no messages."""
        if not queue.count and entry.retry_queue(queue.level) is None:
            entry.queues.remove(queue)
            self.wake(entry)

    def move_to_front(self, before: bytes, entry: KeyEntry, queue: KeyQueue) -> None:
        """Moves a key to the front of the rotation (ring), so it has the next turn.

        `before` is its predecessor there.
        """
        ring = self.index.rings[queue.level]
        if ring.last == entry.key:
            ring.last = before
        else:
            self._set_next(before, queue.level, queue.next_key)
            self._set_next(ring.last, queue.level, entry.key)
            self._set_next(entry.key, queue.level, ring.first)
        ring.first = entry.key

    def wake(self, entry: KeyEntry) -> bool:
        """Lets the key take turns again in each level where it had stopped and may now deliver.

        Returns whether there was such a level.
        """
        woken = [queue for queue in entry.queues if not queue.next_key and self.may_deliver(entry, queue)]
        for queue in woken:
            self._link(entry, queue)
        return bool(woken)

    def _link(self, entry: KeyEntry, queue: KeyQueue) -> None:
        rings = self.index.rings
        while len(rings) <= queue.level:
            rings.append(Ring())
        ring = rings[queue.level]
        if ring.count:
            self._set_next(ring.last, queue.level, entry.key)
        else:
            ring.first = entry.key
        queue.next_key, entry.is_changed = ring.first, True
        ring.last = entry.key
        ring.count += 1

    def _set_next(self, key: bytes, level: int, following: bytes) -> None:
        entry, queue = self.linked(key, level)
        queue.next_key, entry.is_changed = following, True
