"""Transaction: the changes, events and numbers of one log entry while it is applied.

Rules:
- Rows that several operations of one entry touch are encoded once, at the end.
- An entry ends with one change for each key, in key order, so the order in which it worked decides nothing. Before
  cluster version 9, changes keep the order in which they were made.
"""

from collections.abc import Container, Iterable, Iterator
from dataclasses import dataclass
from itertools import groupby

import msgspec

from falconq_cluster.common.errors import CorruptionError
from falconq_cluster.server.machine.events import Event, UniqueKeysChanged, ValuesErased
from falconq_cluster.server.machine.format import keys, row_codec, rows, topic_rows
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.room.rule import NEW_WORK
from falconq_cluster.server.machine.state.dedupe_table import Generation
from falconq_cluster.server.machine.state.job_pages import JobPages
from falconq_cluster.server.machine.state.key_store import KeyStore
from falconq_cluster.server.machine.state.lease_runs import LeaseRun
from falconq_cluster.server.machine.state.levels import Cursor, PartitionState, cursor_row
from falconq_cluster.server.machine.state.state import ConsumerState, State, TopicState
from falconq_cluster.server.machine.stored_settings import RETENTION_DEFAULT_MS
from falconq_cluster.server.machine.versions import (
    FLOW_LIVES_VERSION,
    FLOWS_VERSION,
    JOB_FACTS_VERSION,
    JOBS_VERSION,
    OWN_TIMES_VERSION,
    RELEASED_FIRST_VERSION,
    SINGLE_RECALL_VERSION,
    SKIPPING_VERSION,
    SORTED_CHANGES_VERSION,
    STALE_CURSORS_VERSION,
    STORED_RETRIES_VERSION,
    WHOLE_FLOWS_VERSION,
)
from falconq_cluster.server.storage.store import Change, Reader

DEADLINE_MS_MAX = 3_600_000
"""No operation is proposed with a deadline that is further away."""
_ORDINAL_BITS = 20
"""The low bits of a number from `Transaction.next_number`, which count the numbers issued within one entry.

The high bits are the entry's index. This allows 2^44 entries with 2^20 numbers each, more than an entry can use.
"""
_READS_PER_MESSAGE = 12


def index_of(number: int) -> int:
    """Returns `Transaction.id_index` of the entry that issued the number."""
    return number >> _ORDINAL_BITS


def last_numbers(index: int) -> Iterator[int]:
    """Yields the numbers that the entry at this index may issue, from the highest down.

    The entry's operations count up from the lowest, so they never collide with the first ones yielded here.
    """
    return reversed(range(index << _ORDINAL_BITS, (index + 1) << _ORDINAL_BITS))


class Remembered(msgspec.Struct, gc=False):
    """The stored record of an idempotency key or a producer whose deduplication window has not ended."""

    generation: Generation | None
    """None if only a lasting copy of the row is left."""
    row: topic_rows.DedupeRow


@dataclass(slots=True)
class WorkLeft:
    """The remaining budget of one entry for one kind of work, counted in steps (P12)."""

    steps_left: int


@dataclass(slots=True)
class KeyWork(WorkLeft):
    """The remaining budget of one entry for sorting messages into per-key queues and taking them out (P12).

    The fields start at the values in `MachineLimits`, and count down.
    """

    reads_left: int
    rows_left: int

    @property
    def may_index(self) -> bool:
        return self.reads_left > 0 and self.rows_left > 0

    def allow(self, count: int) -> None:
        """Tops up the budget to what a pull of `count` messages needs, in case earlier operations have used it up."""
        self.reads_left = max(self.reads_left, _READS_PER_MESSAGE * count)
        self.rows_left = max(self.rows_left, count + count // 8)
        self.steps_left = max(self.steps_left, count)


class Transaction:
    """Gives operations the state and times of the entry, and collects their changes."""

    __slots__ = (
        "_consumers",
        "_cursors",
        "_erased",
        "_generations",
        "_job_pages",
        "_key_store",
        "_key_work",
        "_ordinal",
        "_partitions",
        "_runs",
        "_skips",
        "_topics",
        "blocked_left",
        "changes",
        "claim",
        "edit_bytes",
        "elapsed_ms",
        "events",
        "freed_early",
        "grown",
        "id_index",
        "index",
        "limits",
        "log_time_ms",
        "message_count",
        "move_bytes_left",
        "move_count_left",
        "reader",
        "remembered",
        "retention_default_ms",
        "retries_left",
        "sorts_left",
        "state",
        "timer_counts",
        "unique_keys",
        "unlinked_from",
    )

    def __init__(
        self, state: State, reader: Reader, limits: MachineLimits, index: int, log_time_ms: int, elapsed_ms: int
    ) -> None:
        self.state = state
        self.reader = reader
        self.limits = limits
        self.index = index
        self.id_index = index + state.imports.id_shift
        """The index that goes into the message ids and numbers which this entry issues (P14).

        It is the log index plus a shift, which keeps new ids above those that were restored or moved here.
        """
        self.log_time_ms = log_time_ms
        """For times that people compare with their clocks: timestamps, due times, ages. It may step either way."""
        self.elapsed_ms = elapsed_ms
        """For durations: leases, dedupe windows, retry delays. It never steps (P11)."""
        self.changes: list[Change] = []
        self.events: list[Event] = []
        self.message_count = 0
        """Messages appended by the entry so far; the next message has this number in its id (P14)."""
        self.move_count_left = limits.move_count_max
        self.move_bytes_left = limits.move_bytes_max
        """The number and the bytes of the messages that the entry may still move from one topic to another (P12)."""
        self.blocked_left = limits.blocked_max
        """How many more messages the entry may set aside to wait for an earlier one with the same key (P12)."""
        self.retries_left = self.sorts_left = limits.retry_moves_max
        """How many more retries the entry may move from memory to the store, and how many it may sort by key (P12)."""
        self.edit_bytes = 0
        """Bytes of the batches rewritten to edit single messages (P12)."""
        self.retention_default_ms = RETENTION_DEFAULT_MS
        """Before cluster version 14, the retention of a new topic whose settings name none."""
        self.freed_early: Container[str] = ()
        """The logs whose settled messages the entry may remove whatever their age (machine/operations/keeping.py)."""
        self.claim = NEW_WORK
        """The current operation's right to exceed limits, for example by using their reserve (machine/room/)."""
        self.remembered: dict[tuple[int, str, bool], Remembered | None] = {}
        """Caches the deduplicated appends that the entry has read or written.

        The key is (topic number, name, whether the name is a producer's).
        """
        self.grown: dict[int, TopicState] = {}
        """The topics whose new messages are to be sorted into key queues at the end of the entry, by topic number."""
        self.timer_counts: dict[str, int] = {}
        """For each topic name, how many timers the entry has set that will delete kept outcomes."""
        self.unique_keys: UniqueKeysChanged | None = None
        """The one event in which the entry collects the unique keys of its publishes."""
        self.unlinked_from: tuple[str, ...] = ()
        """The topics in which the entry has deleted a consumer, or has moved one by a seek."""
        self._erased: list[tuple[bytes, int]] | None = None
        """The key and the size of each value whose space is to be reclaimed."""
        self._job_pages: JobPages | None = None
        self._key_store: KeyStore | None = None
        self._key_work: KeyWork | None = None
        self._skips: WorkLeft | None = None
        self._ordinal = 0
        self._topics: dict[int, TopicState] = {}
        self._partitions: dict[tuple[int, int], PartitionState] = {}
        self._consumers: dict[tuple[int, int], tuple[TopicState, ConsumerState]] = {}
        self._cursors: dict[tuple[int, int, int], tuple[TopicState, ConsumerState]] = {}
        self._generations: dict[int, None] = {}
        self._runs: dict[bytes, LeaseRun] = {}

    @property
    def ahead_ms(self) -> int:
        """Log time minus elapsed time."""
        return self.log_time_ms - self.elapsed_ms

    @property
    def stores_retries(self) -> bool:
        return self.state.cluster.version >= STORED_RETRIES_VERSION

    @property
    def recalls_singly(self) -> bool:
        return self.state.cluster.version >= SINGLE_RECALL_VERSION

    @property
    def skips_apart(self) -> bool:
        return self.state.cluster.version >= SKIPPING_VERSION

    @property
    def puts_released_first(self) -> bool:
        return self.state.cluster.version >= RELEASED_FIRST_VERSION

    @property
    def follows_jobs(self) -> bool:
        return self.state.cluster.version >= JOBS_VERSION

    @property
    def keeps_facts(self) -> bool:
        return self.state.cluster.version >= JOB_FACTS_VERSION

    @property
    def forgets_singly(self) -> bool:
        return self.state.cluster.version >= OWN_TIMES_VERSION

    @property
    def has_flows(self) -> bool:
        return self.state.cluster.version >= FLOWS_VERSION

    @property
    def keeps_flows(self) -> bool:
        return self.state.cluster.version >= FLOW_LIVES_VERSION

    @property
    def has_whole_flows(self) -> bool:
        return self.state.cluster.version >= WHOLE_FLOWS_VERSION

    @property
    def job_pages(self) -> JobPages:
        if self._job_pages is None:
            self._job_pages = JobPages(self.reader)
        return self._job_pages

    @property
    def key_store(self) -> KeyStore:
        if self._key_store is None:
            self._key_store = KeyStore(self.reader)
        return self._key_store

    @property
    def key_work(self) -> KeyWork:
        if self._key_work is None:
            limits = self.limits
            self._key_work = KeyWork(limits.key_steps_max, limits.index_reads_max, limits.index_rows_max)
        return self._key_work

    @property
    def skips(self) -> WorkLeft:
        """The entry's remaining budget for skipping undeliverable messages (machine/delivery/undeliverable.py)."""
        if not self.skips_apart:
            return self.key_work
        if self._skips is None:
            self._skips = WorkLeft(self.limits.skip_steps_max)
        return self._skips

    def allow_skips(self, count: int) -> None:
        """Tops up the budget for skipping to `count` steps, in case earlier operations have used it up."""
        if self._skips is not None:
            self._skips.steps_left = max(self._skips.steps_left, min(count, self.limits.skip_steps_max))

    def next_number(self) -> int:
        """Returns a new unique number, such as identifies a topic or a consumer in the store's keys (P12)."""
        if self._ordinal >> _ORDINAL_BITS:
            message = f"entry {self.index} issues more than {1 << _ORDINAL_BITS} numbers"
            raise ValueError(message)
        number = self.id_index << _ORDINAL_BITS | self._ordinal
        self._ordinal += 1
        return number

    def made(self, number: int) -> bool:
        """Whether this entry issued the number. If so, the rows of what it identifies are not in the store yet."""
        return index_of(number) == self.id_index

    def is_expired(self, not_after_ms: int) -> bool:
        """Whether the operation's deadline has passed (P10); 0 is no deadline."""
        if self.state.clock.offset_ms and not_after_ms > self.log_time_ms + DEADLINE_MS_MAX:
            return True  # So distant a deadline must have been set before log time stepped back.
        return 0 < not_after_ms < self.log_time_ms

    def put(self, key: bytes, row: rows.Row) -> None:
        self.changes.append((key, row_codec.encode_row(row)))

    def put_deletion(self, number: int, deletion: topic_rows.DeletionRow) -> None:
        """Records stored rows that later entries are to erase (machine/operations/erasure.py)."""
        self.state.deletions[number] = deletion
        self.put(keys.deletion_key(number), deletion)

    def stored(self, key: bytes) -> bytes:
        """The value of a key that is written only once, by this entry or an earlier one. Raises: CorruptionError."""
        value = self.reader.get(key)
        if value is None:
            value = next((value for changed, value in reversed(self.changes) if changed == key), None)
        if value is None:
            raise CorruptionError(f"there is nothing at key {key.hex()}")
        return value

    def latest(self, key: bytes) -> bytes:
        """Like `stored`, but for a key that this entry may have overwritten. Raises: CorruptionError."""
        value = next((value for changed, value in reversed(self.changes) if changed == key), None)
        return self.stored(key) if value is None else value

    def has(self, key: bytes) -> bool:
        """Whether the key exists, including the changes of this entry so far."""
        for changed, value in reversed(self.changes):
            if changed == key:
                return value is not None
        return self.reader.get(key) is not None

    def last_key(self, start: bytes, stop: bytes) -> bytes | None:
        """The last key with start <= key < stop, including the changes of this entry so far."""
        changed = {key: value is not None for key, value in self.changes if start <= key < stop}
        found = max((key for key, is_there in changed.items() if is_there), default=None)
        for key in self.reader.scan_keys(start, stop, reverse=True):
            if found is not None and key <= found:
                break  # A further step could take the store over thousands of deleted keys.
            if key not in changed:
                return key
        return found

    def last_key_of_ids(self, start: bytes, stop: bytes) -> bytes | None:
        """A faster `last_key` for the rows that map the ids of earlier entries' messages to their positions.

        Only edits and releases of delayed messages change those rows. This entry's own changes are searched only if it
        has edited a message.
        """
        return self.last_key(start, stop) if self.edit_bytes else self.last_stored_key(start, stop)

    def last_stored_key(self, start: bytes, stop: bytes) -> bytes | None:
        """Like `last_key`, but ignores the changes of this entry."""
        return next(iter(self.reader.scan_keys(start, stop, reverse=True)), None)

    def delete(self, key: bytes) -> None:
        self.changes.append((key, None))

    def topic_changed(self, topic: TopicState) -> None:
        """Marks the topic's row to be written at the end of the entry."""
        self._topics[topic.number] = topic

    def count_outcomes(self, topic: TopicState, message_count: int, size_bytes: int) -> None:
        """Adds to the topic's `OutcomeTotals`."""
        old = topic.outcomes
        topic.outcomes = topic_rows.OutcomeTotals(
            old.message_count + message_count, old.size_bytes + size_bytes, old.next_ms
        )
        self._topics[topic.number] = topic

    def put_outcome(self, topic: TopicState, key: bytes, value: bytes | None) -> None:
        """Writes a row of the topic's outcomes, or deletes it if `value` is None, and updates the topic's byte counts.

        The key must be in one of the tables `keys.OF_OUTCOMES`. Rows that several jobs share go through `job_pages`
        instead.
        """
        store = self.key_store.rows
        if size := keys.counted_bytes(key, value) - keys.counted_bytes(key, store.get(key)):
            self.count_outcomes(topic, 0, size)
            topic.unique_bytes += size if key.startswith(keys.UNIQUE) else 0
        if value is not None:
            store.put(key, value)
            return
        store.delete(key)
        if key.startswith(keys.KEPT):
            topic.result_bytes = max(topic.result_bytes + size, 0)
        # Rows of unique keys are too small and scattered for their disk space to be worth reclaiming.
        if size and not key.startswith(keys.UNIQUE):
            self.note_erased(key, -size)

    def note_erased(self, key: bytes, size: int) -> None:
        """Notes a value that the entry has deleted, so that the nodes reclaim its disk space."""
        self._erased = self._erased or []
        self._erased.append((key, size))

    def partition_changed(self, topic: TopicState, partition: PartitionState) -> None:
        self._partitions[topic.number, partition.number] = partition
        topic.change_count += 1

    def consumer_changed(self, topic: TopicState, consumer: ConsumerState) -> None:
        self._consumers[topic.number, consumer.number] = topic, consumer
        topic.change_count += 1

    def has_changed(self, topic: TopicState, partition: PartitionState) -> bool:
        """Whether this entry changed the partition: some of its batches may not be in the store yet."""
        return (topic.number, partition.number) in self._partitions

    def cursors_changed(self, topic: TopicState, consumer: ConsumerState, partition: int) -> None:
        self._cursors[topic.number, consumer.number, partition] = topic, consumer
        topic.change_count += 1

    def run_changed(self, topic: TopicState, consumer: ConsumerState, run: LeaseRun) -> None:
        self._runs[keys.lease_run_key(topic.number, consumer.number, run.partition, run.base)] = run

    def generations_changed(self, topic: int) -> None:
        """Marks the row that lists the topic's groups of idempotency keys to be written at the end of the entry."""
        self._generations[topic] = None

    def finish(self) -> None:
        """Checks the invariants, and adds the rows that were marked as changed to the changes."""
        if self._job_pages is not None:
            self.changes += self._job_pages.changes()
            self.events += self._job_pages.announced
        if self._erased is not None:
            self.events.append(_values_erased(self._erased))
        for of in self._topics.values():
            if self.state.topics.get(of.name) is of:
                self.put(keys.topic_key(of.name), of.row())
        for of, consumer in self._consumers.values():
            # The entry may have deleted the topic or the consumer, or reused its name.
            if self.state.topics.get(of.name) is of and of.consumers.get(consumer.name) is consumer:
                self.put(keys.consumer_key(of.number, consumer.name), consumer.row())
        if self._key_store is not None:
            self.changes += self._key_store.changes()
        for key, run in self._runs.items():
            self.changes.append((key, row_codec.encode_row(run.row()) if run.members else None))
        for topic in self._generations:
            row = topic_rows.GenerationsRow(self.state.dedupe.stored(topic), self.state.lasting_keys.stored(topic))
            if row.generations or row.lasting:
                self.put(keys.generations_key(topic), row)
            else:
                self.delete(keys.generations_key(topic))
        for (topic, number), partition in self._partitions.items():
            self.put(keys.partition_key(topic, number), partition.row())
            for level in partition.levels:
                level.settle()
        cursors = (consumer.cursors[part] for (_, _, part), (_, consumer) in self._cursors.items())
        assert_touched(self.state, self._partitions.values(), cursors)
        is_sorted = self.state.cluster.version >= SORTED_CHANGES_VERSION
        for (topic, number, part), (of, consumer) in self._cursors.items():
            # `cursors_of` moves the cursors past trimmed messages. A read may have done that on this node alone, so
            # every node does it here, and all write the same row.
            levels = consumer.cursors_of(of.partitions[part]) if is_sorted else consumer.cursors[part]
            for at, cursor in enumerate(levels):
                if cursor.taken_count and self.state.cluster.version >= STALE_CURSORS_VERSION:
                    cursor.forget_trimmed_batch(of.partitions[part].levels[at])
            self.put(keys.cursor_key(topic, number, part), cursor_row(levels))
        if is_sorted:
            self.changes = sorted(dict(self.changes).items())


def _values_erased(erased: list[tuple[bytes, int]]) -> ValuesErased:
    tables = (list(same) for _, same in groupby(sorted(key for key, _ in erased), keys.table_and_topic))
    return ValuesErased(tuple((same[0], same[-1] + b"\0") for same in tables), sum(size for _, size in erased))


def assert_touched(state: State, partitions: Iterable[PartitionState], cursors: Iterable[list[Cursor]]) -> None:
    """Checks that the counters changed by the entry are in range. Raises: AssertionError."""
    assert state.held_count.value >= 0, "the number of messages in flight is negative"
    assert state.delays.count >= 0, "the number of delayed messages is negative"
    for partition in partitions:
        for number, level in enumerate(partition.levels):
            assert 0 <= level.trimmed_count <= level.appended_count, f"level {number} has trimmed more than it had"
            assert level.trimmed_to <= partition.next_offset, f"level {number} is trimmed beyond its partition's end"
    for levels in cursors:
        for cursor in levels:
            assert cursor.batch_offset <= cursor.next_offset, "a cursor is before its batch"
            passed_count = cursor.delivered_count + cursor.taken_count
            assert 0 <= cursor.lost_count <= passed_count, "a cursor lost more than it has passed"
