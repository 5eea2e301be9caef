"""In-flight messages of a consumer: leased, waiting for redelivery, ready, dead, or blocked by ordering.

Rules:
- All of it follows from the stored rows and elapsed time: `advance` ends leases without a write.
- Ready messages are ordered by priority, then released before others, then by the time they became ready, and then by
  partition and offset.
- A message with an ordering key is ready only while no other message of that key goes first.
- Stale heap entries are skipped; a heap is rebuilt before they outnumber live ones.
- Only the first member of a lease run is in the heaps; the others are counted.
"""

from collections.abc import Iterator
from enum import Enum
from heapq import heapify, heappop, heappush, merge
from itertools import groupby
from operator import attrgetter

from falconq_cluster.server.machine.format.consumer_rows import InFlightRow
from falconq_cluster.server.machine.format.keys import KEY_HASH_BYTES
from falconq_cluster.server.machine.state.key_holders import UNRANKED, KeyHolders, is_held_by_key, is_ranked
from falconq_cluster.server.machine.state.key_usage import KeyUsage
from falconq_cluster.server.machine.state.lease_runs import LeaseRun, LeaseRuns
from falconq_cluster.server.machine.state.ordering_keys_before_v8 import OrderingKeys
from falconq_cluster.server.machine.state.timeline import Timeline

_SLACK = 64
"""A heap is rebuilt without its stale entries once its length exceeds factor * messages in flight + `_SLACK`.

Each kind of heap has another factor, of at most 2. The heaps grow together, so with equal factors one log entry would
have to rebuild them all.
"""

_Entry = tuple[int, int, int]
"""(time, partition, offset)."""


class Phase(Enum):
    """State of a message in flight."""

    LEASED = 1
    WAITING = 2
    READY = 3
    DEAD = 4
    """No longer delivered; it waits to be dead-lettered."""
    BLOCKED = 5
    """Another message of its ordering key goes first."""


_LEASED = Phase.LEASED
"""This alias is for speed: each acknowledgement needs it, and the members of an enum are slow to look up."""


class InFlightMessage:
    """One message in flight."""

    __slots__ = ("_leases", "entry", "is_held_back", "is_stored", "may_die", "offset", "partition", "ready_ms", "row")

    def __init__(self, partition: int, offset: int, row: InFlightRow, leases: Timeline) -> None:
        """`leases` is the consumer's timeline of lease ends. The message reads only the current time from it."""
        self.partition = partition
        self.offset = offset
        self.row = row
        self.is_held_back = row.is_blocked
        """Another message of its ordering key goes first, so it is in no heap. It is never set with `may_die`."""
        self.is_stored = False
        """It waits for a retry in the store, and is not among the messages in flight."""
        self._leases = leases
        self.may_die = bool(row.reason or (row.nonce and row.is_last))
        """Whether it is dead, or will be when its lease ends. Such a message is never ready."""
        self.ready_ms = row.until_ms + (row.backoff_ms if row.nonce else 0)
        """Elapsed time from which it may be redelivered; meaningless if `may_die`."""
        self.entry: _Entry = (row.until_ms if self.may_die else self.ready_ms, partition, offset)
        """Its entry in a heap."""

    @property
    def phase(self) -> Phase:
        """The message's state at the last `advance`."""
        row, now_ms = self.row, self._leases.now_ms
        if row.reason:
            return Phase.DEAD
        if row.is_blocked:
            return Phase.BLOCKED if self.is_held_back else Phase.READY
        if row.nonce and row.until_ms > now_ms:
            return _LEASED
        if row.nonce and row.is_last:
            return Phase.DEAD
        if self.ready_ms > now_ms:
            return Phase.WAITING
        return Phase.BLOCKED if self.is_held_back else Phase.READY

    @property
    def has_failed(self) -> bool:
        """Whether the message is scheduled as a retry, and not as a new message.

        That is so after a nack, a postponement or the end of a lease, and a running lease already counts. It is not so
        after a release.
        """
        row = self.row
        return (row.failed_count > 0 and not row.is_released) or bool(row.nonce) or row.is_postponed

    @property
    def idle_ms(self) -> int | None:
        """The elapsed time from which no worker holds the message, or None if it must stay in memory even then."""
        row = self.row
        if self.may_die or row.number or row.stream_before or (row.order_key and not is_held_by_key(row.order_key)):
            return None
        return row.until_ms if row.nonce else 0


class InFlightCount:
    """Number of messages in flight, of one topic or of all."""

    __slots__ = ("_whole", "value")

    def __init__(self, whole: InFlightCount | None = None) -> None:
        """Every change of this count is also added to `whole`, which must not have a `whole` of its own."""
        self._whole = whole
        self.value = 0

    def add(self, count: int) -> None:
        self.value += count
        if self._whole is not None:
            self._whole.value += count


class InFlight:
    """All messages in flight of one consumer."""

    __slots__ = (
        "_by_nonce",
        "_dying",
        "_held",
        "_idle",
        "_implied_count",
        "_leases",
        "_numbered",
        "_offsets",
        "_queues",
        "_returns",
        "_total",
        "counts",
        "holders",
        "order_keys_before_v8",
        "runs",
    )

    def __init__(self, total: InFlightCount) -> None:
        self._total = total
        self._held: dict[tuple[int, int], InFlightMessage] = {}
        self._by_nonce: dict[bytes, dict[tuple[int, int], None]] = {}
        """The positions in `_held` whose rows have this nonce."""
        self._leases = Timeline()
        """The times at which the leases end."""
        self._returns: dict[int, Timeline] = {}
        """By priority, the times at which messages become ready."""
        self._queues: dict[tuple[int, bool], list[_Entry]] = {}
        """By priority and `is_released`, a heap of messages that are ready or only wait for their time."""
        self._dying: list[_Entry] = []
        """Heap of messages that are dead, or will be when their lease ends."""
        self._idle: list[_Entry] = []
        """A heap of the messages that may leave memory to wait for a retry in the store.

        It is ordered by the time from which they may leave, but an entry's time may be too early.
        """
        self._numbered: dict[int, tuple[int, int]] = {}
        """Event stream delivery number -> (partition, offset)."""
        self._offsets: dict[tuple[int, int], list[int]] = {}
        """(partition, level) -> heap of offsets."""
        self.counts: dict[int, int] = {}
        """By priority, the number of messages; for metrics."""
        self.order_keys_before_v8 = OrderingKeys()
        self.holders = KeyHolders()
        self.runs = LeaseRuns()
        """Other classes may read `order_keys_before_v8`, `holders` and `runs`, but must not change them."""
        self._implied_count = 0
        """The number of messages in lease runs that are not in `_held`, which has only each run's first message."""

    def __len__(self) -> int:
        return len(self._held) + self._implied_count

    def __iter__(self) -> Iterator[InFlightMessage]:
        yield from self._held.values()
        for run in self.runs:
            yield from self._implied(run)

    @property
    def leased_count(self) -> int:
        """Messages whose lease had not ended at the last `advance`."""
        return self._leases.to_come_count

    def leased_count_at(self, now_ms: int) -> int:
        """Counts the leases that last beyond this time, which may be after the last `advance`. Reads only."""
        leases = self._leases
        return leases.to_come_count + leases.past_count - leases.past_count_at(now_ms)

    def get(self, partition: int, offset: int) -> InFlightMessage | None:
        held = self._held.get((partition, offset))
        if held is None and (run := self.runs.find(partition, offset)) is not None:
            return InFlightMessage(partition, offset, run.lease, self._leases)
        return held

    def has(self, partition: int, offset: int) -> bool:
        return (partition, offset) in self._held or self.runs.find(partition, offset) is not None

    def with_nonce(self, nonce: bytes) -> Iterator[InFlightMessage]:
        """Yields the messages of one pull, in no fixed order. Their leases may have ended."""
        for partition, offset in self._by_nonce.get(nonce, ()):
            yield self._held[partition, offset]
            if (run := self.runs.find(partition, offset)) is not None:
                yield from self._implied(run)

    def of_level(self, partition: int, level: int, least: int) -> Iterator[InFlightMessage]:
        """Yields the level's messages from this offset on, in order. Reads only."""
        known = sorted(offset for offset in self._offsets.get((partition, level), ()) if offset >= least)
        runs = (run for run in self.runs.from_offset(partition, least) if run.lease.level == level)
        members = (offset for run in runs for offset in run.offsets() if offset >= least)
        for offset, _ in groupby(merge(known, members)):
            if (held := self.get(partition, offset)) is not None and held.row.level == level:
                yield held

    def without_implied(self) -> list[InFlightMessage]:
        """Returns all messages, but of each lease run only the first."""
        return list(self._held.values())

    def _implied(self, run: LeaseRun) -> Iterator[InFlightMessage]:
        return (InFlightMessage(run.partition, offset, run.lease, self._leases) for offset in run.offsets()[1:])

    def outside(self, partition: int, offset: int, row: InFlightRow) -> InFlightMessage:
        """Wraps the row of a message that waits for its retry in the store, without adding it to those in flight.

        Its `phase` is computed from this consumer's current time.
        """
        held = InFlightMessage(partition, offset, row, self._leases)
        held.is_stored = True
        return held

    def of_key(self, held: InFlightMessage) -> list[InFlightMessage]:
        """Returns the messages in memory that have the same ordered key as `held`, including itself, in order."""
        positions = (holder[1:] for holder in self.holders.of(held.row.order_key[:KEY_HASH_BYTES]))
        return [self._held[position] for position in positions if position in self._held]

    def usage_of(self, key: bytes) -> KeyUsage:
        """Returns the counts of what the key with this hash has in flight."""
        return self.holders.usage(key, self._row_at)

    def _row_at(self, partition: int, offset: int) -> InFlightRow | None:
        held = self._held.get((partition, offset))
        return None if held is None else held.row

    def idle_from(self, held: InFlightMessage) -> int | None:
        """Returns the elapsed time from which the message should leave memory and wait in the store, or None for never.

        A released message stays, because it is delivered next. The messages of an ordered key leave together, so only
        the first of them gets a time, which is the latest of their times.
        """
        if held.is_held_back or not held.has_failed:
            return None
        if not is_ranked(held.row.order_key):
            return held.idle_ms
        times = [each.idle_ms for each in self.of_key(held)]
        return None if None in times else max(at_ms or 0 for at_ms in times)

    def is_idle(self, held: InFlightMessage, now_ms: int) -> bool:
        """Whether the message should leave memory at this time, to wait for its retry in the store."""
        at_ms = self.idle_from(held)
        return at_ms is not None and at_ms <= now_ms

    def first_idle(self, now_ms: int) -> InFlightMessage | None:
        """Returns the next message that should leave memory at this time, to wait for its retry in the store.

        The time may be after the last `advance`.
        """
        heap = self._idle
        while heap and heap[0][0] <= now_ms:
            entry = heappop(heap)
            while heap and heap[0] == entry:  # Skip duplicates: each change of an ordered key adds an entry.
                heappop(heap)
            held = self._held.get(entry[1:])
            if held is not None and (at_ms := self.idle_from(held)) is not None:
                heappush(heap, (at_ms, held.partition, held.offset))
                if at_ms == entry[0]:
                    return held
        return None

    def _watch_idle(self, held: InFlightMessage) -> None:
        heap = self._idle
        heappush(heap, (held.row.until_ms if held.row.nonce else 0, held.partition, held.offset))
        if len(heap) > 2 * len(self._held) + _SLACK:
            # A message that waits behind another of its key is left out. It is added once it becomes the first.
            watched = (each for each in self._held.values() if not each.is_held_back or each.row.is_blocked)
            heap[:] = [(each.row.until_ms if each.row.nonce else 0, each.partition, each.offset) for each in watched]
            heapify(heap)

    def numbered(self) -> list[InFlightMessage]:
        """Messages delivered to event streams, in delivery order."""
        return [self._held[self._numbered[number]] for number in sorted(self._numbered)]

    def lowest(self, partition: int, level: int) -> InFlightMessage | None:
        """The level's message in flight with the lowest offset."""
        offsets = self._offsets.get((partition, level), [])
        while offsets:
            held = self._held.get((partition, offsets[0]))
            if held is not None and held.row.level == level:
                return held
            heappop(offsets)
        return None

    def lowest_of_levels(self) -> Iterator[InFlightMessage]:
        """Yields the message in flight with the lowest offset of each level, ordered by partition and level."""
        for level_id in sorted(self._offsets):
            held = self.lowest(*level_id)
            if held is not None:
                yield held

    def ready_count(self, priority: int) -> int:
        """Number of ready messages of this priority, at the last `advance`."""
        returns = self._returns.get(priority)
        return 0 if returns is None else returns.past_count

    @property
    def now_ms(self) -> int:
        """Elapsed time of the last `advance`; 0 before the first."""
        return self._leases.now_ms

    def ready_counts(self) -> dict[int, int]:
        """Returns `ready_count` for every priority that has ever had a message that could be redelivered."""
        return {priority: returns.past_count for priority, returns in self._returns.items()}

    def ready_count_at(self, now_ms: int, priority_min: int) -> int:
        """Ready messages from this priority on, at a time that may be after the last `advance`. Reads only."""
        return sum(
            timeline.past_count_at(now_ms) for priority, timeline in self._returns.items() if priority >= priority_min
        )

    def next_ms(self) -> int | None:
        """Elapsed time at which the next lease or wait ends; None if there is none."""
        timelines = (self._leases, *self._returns.values())
        return min((at_ms for timeline in timelines if (at_ms := timeline.next_ms()) is not None), default=None)

    def is_leased_at(self, now_ms: int) -> bool:
        """Whether a lease lasts beyond this time, which may be after the last `advance`. Reads only."""
        return self._leases.has_after(now_ms)

    def put(self, partition: int, offset: int, row: InFlightRow) -> None:
        """Adds the message, or replaces its row. Like `drop` and `take`, this must not be used within a lease run."""
        position, counts = (partition, offset), self.counts
        if position in self._held:
            self._remove(position)
        held = self._held[position] = InFlightMessage(partition, offset, row, self._leases)
        self._total.add(1)
        counts[row.priority] = counts.get(row.priority, 0) + 1
        offsets = self._offsets.setdefault((partition, row.level), [])
        heappush(offsets, offset)
        if len(offsets) > 3 * len(self._held) // 2 + _SLACK:
            self._rebuild_offsets(partition, row.level)
        if row.number:
            self._numbered[row.number] = position
        if row.nonce:
            self._leases.add(row.until_ms)
            self._by_nonce.setdefault(row.nonce, {})[position] = None
        if not row.is_blocked:
            self._enter(held)
            self._watch_idle(held)
        if not row.order_key:
            return
        if is_held_by_key(row.order_key):
            if self.holders.add(row.order_key, partition, offset):
                self._hold_back(held, is_held_back=True)
            self.holders.change_row(row.order_key, None, row)
            self._see_holders(row.order_key)
        else:
            self.order_keys_before_v8.enter((partition, offset), row)
            self._see_order_key(row.order_key)

    def put_run(self, run: LeaseRun) -> None:
        """Adds a run of messages that are not in flight yet.

        They must have no ordering key or stream number, and this lease must not be their last try.
        """
        self.runs.add(run)
        self.put(run.partition, run.first_offset, run.lease)
        self._count_implied(run.lease, run.members.bit_count() - 1)

    def drop_from_run(self, run: LeaseRun, offset: int, count: int) -> None:
        """Remove successive members of the run."""
        had_first = offset == run.first_offset
        self.runs.remove(run, offset, count)
        self._count_implied(run.lease, -count if run.members else 1 - count)
        if had_first:
            self._remove((run.partition, offset))
            if run.members:
                self.put(run.partition, run.first_offset, run.lease)

    def _count_implied(self, lease: InFlightRow, count: int) -> None:
        """Updates all counters for `count` more messages of a lease run that have no entry in `_held`.

        A negative `count` removes messages.
        """
        if count:
            self._implied_count += count
            self._total.add(count)
            self.counts[lease.priority] += count
            change = Timeline.add if count > 0 else Timeline.remove
            change(self._leases, lease.until_ms, abs(count))
            change(self._returns[lease.priority], lease.until_ms + lease.backoff_ms, abs(count))

    def drop(self, partition: int, offset: int) -> None:
        """Remove the message, if it is in flight."""
        row = self._remove((partition, offset))
        if row is not None and row.order_key:
            self.free_key(partition, offset, row)

    def free_key(self, partition: int, offset: int, row: InFlightRow) -> None:
        """Give up the ordering key of a message that was removed for good."""
        if is_held_by_key(row.order_key):
            self.holders.remove(row.order_key, partition, offset)
            self._see_holders(row.order_key)
        else:
            self.order_keys_before_v8.leave((partition, offset), row)
            self._see_order_key(row.order_key)

    def take(self, held: InFlightMessage) -> None:
        """Remove the message for redelivery. It keeps its ordering key."""
        position, order_key = (held.partition, held.offset), held.row.order_key
        self._remove(position)
        if order_key:
            self.claim(order_key, position)

    def claim(self, order_key: bytes, position: tuple[int, int]) -> None:
        """Lets the message at this position take the ordering key, before `put` adds the message."""
        if is_held_by_key(order_key):
            self.holders.add(order_key, *position)
        else:
            self.order_keys_before_v8.claim(order_key, position)
            self._see_order_key(order_key)

    def count_in(self, total: InFlightCount) -> None:
        """Adds these messages to `total`, and counts them there from now on.

        They must not be in any other total of the machine's state, or they would be counted twice.
        """
        self._total = total
        total.add(len(self))

    def forget(self) -> None:
        """Drop everything, since the consumer is deleted or moved."""
        self._total.add(-len(self))
        self.runs, self._implied_count = LeaseRuns(), 0
        self.counts.clear()
        self._held.clear()
        self._by_nonce.clear()
        self._leases.clear()
        self._returns.clear()
        self._queues.clear()
        self._dying.clear()
        self._idle.clear()
        self._numbered.clear()
        self._offsets.clear()
        self.order_keys_before_v8.clear()
        self.holders.clear()

    def advance(self, now_ms: int) -> bool:
        """Moves to this elapsed time, and returns whether a message became ready.

        A lease that ends exactly at this time is over.
        """
        self._leases.advance(now_ms)
        has_ready = [returns.advance(now_ms) for returns in self._returns.values()]
        return any(has_ready)

    def first_ready(self, priority: int) -> InFlightMessage | None:
        """The next message of this priority to redeliver."""
        return self._first_ready(priority, is_released=True) or self._first_ready(priority, is_released=False)

    def oldest_ready(self, priority: int) -> InFlightMessage | None:
        """The message of this priority that has been ready for longest."""
        found = (self._first_ready(priority, is_released=is_released) for is_released in (True, False))
        return min((held for held in found if held is not None), key=attrgetter("entry"), default=None)

    def _first_ready(self, priority: int, *, is_released: bool) -> InFlightMessage | None:
        held = self._first(self._queues.get((priority, is_released), []))
        return held if held is not None and held.phase is Phase.READY else None

    def first_dead(self) -> InFlightMessage | None:
        """The next message to dead-letter, at the last `advance`."""
        held = self._first(self._dying)
        return held if held is not None and held.phase is Phase.DEAD else None

    def has_dead_at(self, now_ms: int) -> bool:
        """Whether a message is dead at this time, which may be after the last `advance`."""
        held = self._first(self._dying)
        return held is not None and (held.phase is Phase.DEAD or held.row.until_ms <= now_ms)

    def _remove(self, position: tuple[int, int]) -> InFlightRow | None:
        held = self._held.pop(position, None)
        if held is None:
            return None
        row = held.row
        self._total.add(-1)
        self.counts[row.priority] -= 1
        if row.number:
            self._numbered.pop(row.number, None)
        if nonce := row.nonce:
            self._leases.remove(row.until_ms)
            positions = self._by_nonce[nonce]
            del positions[position]
            if not positions:
                del self._by_nonce[nonce]
        if not (held.is_held_back or held.may_die):
            self._returns[row.priority].remove(held.ready_ms)
        if row.order_key and is_held_by_key(row.order_key):
            self.holders.change_row(row.order_key, row, None)
        return row

    def _see_order_key(self, order_key: bytes) -> None:
        """Makes the key's next blocked message ready, and blocks the message that was next until now."""
        before, after = self.order_keys_before_v8.changed(order_key)
        for position, is_next in ((before, False), (after, True)):
            held = None if position is None else self._held.get(position)
            if held is not None and held.row.is_blocked:
                self._hold_back(held, is_held_back=not is_next)

    def _see_holders(self, order_key: bytes) -> None:
        """Lets an ordered key's first message be redelivered, and holds back its second message.

        The second needs this because it may have been the first until now.
        """
        if order_key[KEY_HASH_BYTES:] == UNRANKED:
            return
        for position, (_, partition, offset) in enumerate(self.holders.of(order_key[:KEY_HASH_BYTES])[:2]):
            held = self._held.get((partition, offset))
            if held is not None:
                self._hold_back(held, is_held_back=position > 0)
                if not position:
                    self._watch_idle(held)

    def _hold_back(self, held: InFlightMessage, *, is_held_back: bool) -> None:
        if held.is_held_back != is_held_back and not held.may_die:
            held.is_held_back = is_held_back
            if is_held_back:
                self._returns[held.row.priority].remove(held.ready_ms)  # Its heap entry is now stale.
            else:
                self._enter(held)

    def _enter(self, held: InFlightMessage) -> None:
        """Add it to the heap of its priority, or to that of dying messages."""
        heap = self._heap(held)
        heappush(heap, held.entry)
        if len(heap) > 7 * len(self._held) // 4 + _SLACK:
            self._rebuild(heap)
        if not held.may_die:
            returns = self._returns.get(held.row.priority)
            if returns is None:
                returns = self._returns[held.row.priority] = Timeline()
                returns.advance(self._leases.now_ms)
            returns.add(held.ready_ms)

    def _rebuild(self, heap: list[_Entry]) -> None:
        heap[:] = [held.entry for held in self._held.values() if self._is_in(held, heap)]
        heapify(heap)

    def _heap(self, held: InFlightMessage) -> list[_Entry]:
        return self._dying if held.may_die else self._queues.setdefault((held.row.priority, held.row.is_released), [])

    def _is_in(self, held: InFlightMessage, heap: list[_Entry]) -> bool:
        return not held.is_held_back and self._heap(held) is heap

    def _rebuild_offsets(self, partition: int, level: int) -> None:
        offsets = self._offsets[partition, level]
        offsets[:] = [
            held.offset for held in self._held.values() if (held.partition, held.row.level) == (partition, level)
        ]
        heapify(offsets)

    def _first(self, heap: list[_Entry]) -> InFlightMessage | None:
        """Returns the message at the top of the heap, after dropping stale entries, or None if the heap is empty."""
        while heap:
            held = self._held.get(heap[0][1:])
            if held is not None and held.entry == heap[0] and self._is_in(held, heap):
                return held
            heappop(heap)
        return None
