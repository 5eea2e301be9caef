"""Imports: a shard copies families of topics from their home, which goes on serving them almost to the end.

The source sends the rows of its topics in pages, and then the rows that have changed since (machine/views/export.py).
They are *staged*: stored under new topic numbers, which nothing refers to yet. Near the end the families are *fenced*,
so that no shard accepts their requests. Once the copy is complete, `FinishImport` loads the topics into memory, as a
node's start would. The directory then either names this shard as their home, or lifts the fence to abort the move. The
shard that is not their home deletes its copy.

Rules:
- A shard has one copy in progress. Its pages apply once and in order, and any failure starts it again.
- A copy becomes topics only if the families' fence in the directory is still the one under which it was completed.
- No entry loads or discards more than a bounded number of topics, unless the source is before cluster version 10.
- The leases of a large family are extended and loaded over several entries, never in one (`fences.py`).
- New ids and numbers are above all imported ones, and log time is not behind the source's.
"""

from collections.abc import Collection, Iterable, Mapping
from itertools import islice

import msgspec
from msgspec.structs import replace

from falconq_cluster.server.machine.commands.base import NO_DEADLINE, Done, Refused
from falconq_cluster.server.machine.commands.directory import NOWHERE, Home
from falconq_cluster.server.machine.commands.imports import (
    EXPECTED_MAX,
    ExpectFamilies,
    FinishImport,
    ImportOperation,
    ImportRows,
    MovedTopic,
    StagedTopic,
)
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, DeleteTopic
from falconq_cluster.server.machine.events import DelayedAdded, DirectoryChanged, KeysExpired, TopicChanged
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.cluster_rows import ClockRow
from falconq_cluster.server.machine.format.keys import Waiting
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.format.shard_rows import ArrivalRow, StagedRow, Staging
from falconq_cluster.server.machine.format.topic_rows import DeletionRow, TopicRow
from falconq_cluster.server.machine.operations.clock import SHIFTING, adopt_jumps, note_future_stamp
from falconq_cluster.server.machine.operations.delayed.purges_before_v10 import has_foreign_mark, repair_delayed
from falconq_cluster.server.machine.operations.homes import topics_of
from falconq_cluster.server.machine.operations.imports.fences import follow_fence, grace_ms_of, record_fence, with_grace
from falconq_cluster.server.machine.operations.imports.translation import translated_pair, translated_topic
from falconq_cluster.server.machine.operations.preamble import expired
from falconq_cluster.server.machine.operations.topics import delete_topic
from falconq_cluster.server.machine.state.lease_loading import PreloadedLeases
from falconq_cluster.server.machine.state.loading import read_topics
from falconq_cluster.server.machine.state.state import State
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import FAMILY_MOVES_VERSION, LARGE_MOVES_VERSION, RECORDED_MOVES_VERSION

LOADED_ROWS_MAX = 800
"""An entry stops loading topics once it has read about this many rows, which takes 20 ms."""
PRELOADED_ROWS_MAX = 2_000
"""A topic with more rows than this has its leases read by entries of their own, which take about 15 ms each."""
DISCARDED_MAX = 200
"""One entry schedules the erasure of at most this many topics of an abandoned copy."""
_SEEKS_AS_ROWS = 40
_topics = msgspec.msgpack.Decoder(StagedTopic)
_SUPERSEDED = Refused("precondition_failed", "the move was aborted, or has begun again")
_NOT_ERASED = Refused("precondition_failed", "an earlier copy is still being deleted")


def manage_import(tx: Transaction, operation: ImportOperation) -> Done | Refused:
    if tx.is_expired(operation.not_after_ms):
        return expired(tx, operation.not_after_ms)
    if not 0 < len(operation.families) <= EXPECTED_MAX:
        return Refused("bad_request", f"1 to {EXPECTED_MAX} families can move together, not {len(operation.families)}")
    if isinstance(operation, ExpectFamilies):
        return _expect(tx, operation.families) if operation.is_expected else _forget(tx, operation.families)
    if tx.state.clock.shift is not None:
        return SHIFTING
    staging, is_recorded = tx.state.imports.staging, tx.state.cluster.version >= RECORDED_MOVES_VERSION
    if not is_recorded and any(family not in tx.state.arrivals for family in operation.families):
        return _SUPERSEDED
    if staging is None or staging.attempt != operation.attempt:
        if operation.sequence or isinstance(operation, FinishImport):
            return _SUPERSEDED
        if is_recorded and has_earlier_copy(tx.state, operation.families):
            return _NOT_ERASED
        _discard(tx)
        # Copied elapsed times are shifted by the difference between the two shards' elapsed times. The source read its
        # time before this entry, so the shift can only be too large, and no lease or timer ends early.
        staging = Staging(operation.families, operation.attempt, 0, tx.elapsed_ms - operation.elapsed_ms, ())
    if operation.sequence != staging.page_count:
        return Done() if operation.sequence < staging.page_count else _SUPERSEDED
    return _stage(tx, staging, operation) if isinstance(operation, ImportRows) else _finish(tx, staging, operation)


def has_earlier_copy(state: State, families: Iterable[str]) -> bool:
    """Whether a new copy of these families must wait until the shard has deleted another one."""
    return bool(state.staged) or any(any(topics_of(state, family)) for family in families)


def has_imported(state: State, fence: Home) -> bool:
    """Whether this shard has completely copied the family during this very move, so that it may become its home.

    `fence` is the directory entry that stopped the family's requests for the move.
    """
    known = state.fenced.get(fence.family)
    return fence.moving_to == state.shard_number and known is not None and known.position == fence.position


def see_home(tx: Transaction, home: Home) -> None:
    """Updates this shard's moves and fenced families after a family's entry in the directory has changed."""
    state, is_own = tx.state, home.shard == tx.state.directory.copy.number
    if state.cluster.version < FAMILY_MOVES_VERSION:
        return
    if is_own and (known := state.fenced.get(home.family)) and not known.position:
        # The shard was restored from a backup that was written in the middle of the loading.
        while (staging := state.imports.staging) and home.family in staging.families:
            _load_staged(tx, staging)
    follow_fence(tx, home)
    if is_own and home.family in state.arrivals:
        _forget(tx, (home.family,))


def _expect(tx: Transaction, families: Collection[str]) -> Done | Refused:
    state = tx.state
    if state.shard_number == NOWHERE:
        return Refused("shard_unavailable", "this shard is not in service; 'falconq shard list' shows its state")
    if state.staged:
        _discard(tx)  # The move begins again.
    row = ArrivalRow(tx.next_number())
    for family in families:
        if state.directory.shard_of(family) != state.shard_number:
            state.arrivals[family] = row
            tx.put(keys.ARRIVAL + family.encode(), row)
    tx.events.append(DirectoryChanged())
    return Done()


def _forget(tx: Transaction, families: Collection[str]) -> Done:
    """Stops expecting these families, and discards their unfinished copy.

    Topics that were already loaded stay until the directory says which shard is their home.
    """
    for family in families:
        if family in tx.state.arrivals:
            del tx.state.arrivals[family]
            tx.delete(keys.ARRIVAL + family.encode())
    staging = tx.state.imports.staging
    if staging is not None and any(family in staging.families for family in families):
        _discard(tx)
    tx.events.append(DirectoryChanged())
    return Done()


def _set_staging(tx: Transaction, staging: Staging | None) -> None:
    tx.state.imports = replace(tx.state.imports, staging=staging, grace_ms=tx.state.imports.grace_ms if staging else 0)
    tx.state.preloaded = None
    tx.put(keys.IMPORTS, tx.state.imports)


def _discard(tx: Transaction, kept: Collection[int] = ()) -> None:
    """Ends the copy in progress, and has its rows erased, except those of the topics with these numbers."""
    if (staging := tx.state.imports.staging) is not None:
        _erase(tx, (DeletionRow(own, b"") for own in sorted(dict(staging.numbers).values()) if own not in kept))
        _set_staging(tx, None)
        erase_abandoned(tx)


def erase_abandoned(tx: Transaction) -> None:
    """Has the next topics of an abandoned copy erased. The erasure calls this whenever it has nothing left to do."""
    if tx.state.imports.staging is None and tx.state.staged:
        rows = [_unstage(tx, of_source) for of_source in list(islice(tx.state.staged, DISCARDED_MAX))]
        _erase(tx, (DeletionRow(row.number, b"") for row in rows))


def _unstage(tx: Transaction, of_source: int) -> StagedRow:
    tx.delete(keys.staged_key(of_source))
    return tx.state.staged.pop(of_source)  # type: ignore[no-any-return]


def _erase(tx: Transaction, deletions: Iterable[DeletionRow]) -> None:
    for deletion in deletions:
        tx.put_deletion(tx.next_number(), deletion)
    tx.events.append(KeysExpired())


def _stage(tx: Transaction, staging: Staging, operation: ImportRows) -> Done:
    tx.log_time_ms = max(tx.log_time_ms, operation.log_time_ms)
    if not staging.page_count and tx.state.cluster.version >= LARGE_MOVES_VERSION:
        # The first page describes all topics before their other rows, unless there are too many topics for one page.
        topics = (_topics.decode(value) for key, value in operation.rows if key.startswith(keys.STAGED) and value)
        tx.state.imports = replace(tx.state.imports, grace_ms=grace_ms_of(sum(each.rows_count for each in topics)))
    numbers, grace_ms = dict(staging.numbers), tx.state.imports.grace_ms
    for key, value in operation.rows:
        if key == keys.CLOCK:
            adopt_jumps(tx, decode_row(value or b"", ClockRow))
            continue
        waiting = keys.read_due_key(key) if key.startswith(keys.DUE) else None
        of_source = keys.read_topic_number(key) if waiting is None else waiting.topic
        known = tx.state.staged.get(of_source)
        number = known.number if known else numbers.get(of_source) or tx.next_number()
        if key.startswith(keys.STAGED):
            row = tx.state.staged[of_source] = StagedRow(number, _topics.decode(value) if value else None)
            tx.put(key, row)
            continue
        if known is None:
            numbers[of_source] = number
        if key.startswith(keys.BATCH) and keys.read_batch_key(key).stamp_ms > tx.log_time_ms:
            note_future_stamp(tx)
        if waiting is None:
            extended = with_grace(key, value, grace_ms) if grace_ms and value else value
            tx.changes.append(translated_pair(key, extended, number, staging.shift_ms))
        else:
            tx.delete(keys.parked_key(waiting := waiting._replace(topic=number)))
            _add_due_key(tx, waiting, value)
    _set_staging(tx, replace(staging, page_count=staging.page_count + 1, numbers=tuple(numbers.items())))
    return Done()


def _add_due_key(tx: Transaction, waiting: Waiting, value: bytes | None) -> None:
    """Writes the key that makes copied delayed messages due, or deletes it if `value` is None.

    If they become due before their topic is loaded, the release sets the key aside until the topic is there.
    """
    key, delays = keys.due_key(waiting), tx.state.delays
    if tx.reader.get(key) is not None:
        delays.removed(waiting.record_count)
    tx.changes.append((key, value))
    if value is not None and delays.added(waiting.record_count, key):
        tx.events.append(DelayedAdded())


def _finish(tx: Transaction, staging: Staging, operation: FinishImport) -> Done | Refused:
    state = tx.state
    fences = tuple(state.directory.moving.get(family) for family in staging.families)
    if fences != operation.fences or any(fence.moving_to != state.shard_number for fence in operation.fences):
        return Refused("precondition_failed", "the fence was lifted before the copy was complete")
    if (count := len(state.topics) + len(operation.topics) + len(state.staged)) > tx.limits.topics_max:
        return Refused("overloaded", f"the shard would have {count} topics, and topics_max is {tx.limits.topics_max}")
    tx.log_time_ms = max(tx.log_time_ms, operation.log_time_ms)
    tx.id_index = max(tx.id_index, operation.id_index + 1)
    state.imports = replace(state.imports, id_shift=tx.id_index - tx.index)
    if state.cluster.version >= LARGE_MOVES_VERSION:
        tx.put(keys.IMPORTS, state.imports)  # A member may restart before the entry that loads the last topic.
    is_staged, shift_ms = bool(state.staged), staging.shift_ms + state.imports.grace_ms
    if is_staged:
        _load_staged(tx, staging)
    for fence, since_ms in zip(operation.fences, operation.paused_ms, strict=True):
        for left_over in () if is_staged else list(topics_of(state, fence.family)):
            delete_topic(tx, DeleteTopic(NO_DEADLINE, left_over, ANY_VERSION))
        record_fence(tx, fence.family, since_ms + shift_ms, 0 if state.staged else fence.position)
    if not is_staged:
        numbers, kept = dict(staging.numbers), set()
        for moved in operation.topics:
            number = numbers.get(decode_row(moved.row, TopicRow).number) or tx.next_number()
            _load(tx, {number: moved}, staging.shift_ms)
            kept.add(number)
        _discard(tx, kept)
    tx.events.append(DirectoryChanged())
    return Done()


def _load_staged(tx: Transaction, staging: Staging) -> None:
    """Loads the next staged topics, and ends the copy after the last one."""
    state, rows_left = tx.state, LOADED_ROWS_MAX
    while state.staged and rows_left > 0:
        if _is_large(state, next(iter(state.staged))):
            _preload(tx, next(iter(state.staged)))
            return
        # Topics with consecutive numbers share their seeks, each of which costs as much as several rows.
        run: dict[int, MovedTopic] = {}
        rows_left -= _SEEKS_AS_ROWS
        while state.staged and (rows_left > 0 or not run):
            of_source = next(iter(state.staged))
            if run and (state.staged[of_source].number - 1 not in run or _is_large(state, of_source)):
                break
            row = _unstage(tx, of_source)
            if row.topic is None:
                _erase(tx, [DeletionRow(row.number, b"")])
                break
            run[row.number] = row.topic.moved
            rows_left -= row.topic.rows_count
        if run:
            _load(tx, run, staging.shift_ms)
    if not state.staged:
        _discard(tx)


def _is_large(state: State, of_source: int) -> bool:
    topic = state.staged[of_source].topic
    return state.cluster.version >= LARGE_MOVES_VERSION and topic is not None and topic.rows_count > PRELOADED_ROWS_MAX


def _preload(tx: Transaction, of_source: int) -> None:
    """Reads the next leases of a staged topic, and records that fewer rows are left."""
    state, row = tx.state, tx.state.staged[of_source]
    assert row.topic is not None
    if state.preloaded is None or state.preloaded.topic != row.number:
        state.preloaded = PreloadedLeases(row.number)
    state.preloaded.read(tx.reader, PRELOADED_ROWS_MAX)
    left = replace(row.topic, rows_count=row.topic.rows_count - PRELOADED_ROWS_MAX)
    state.staged[of_source] = StagedRow(row.number, left)
    tx.put(keys.staged_key(of_source), state.staged[of_source])


def _load(tx: Transaction, run: Mapping[int, MovedTopic], shift_ms: int) -> None:
    """Adds topics to the state. They are given by their numbers in this shard, which are consecutive."""
    rows, damaged = {}, set()
    for number, moved in run.items():
        # Register the topic's unfinished deletions first, so that `read_topics` can recognise the leftover rows of
        # deleted consumers.
        deletions = (decode_row(each, DeletionRow) for each in moved.deletions)
        purged = keys.with_topic_number
        _erase(tx, (replace(d, topic=number, next_key=b"", purged_to=purged(d.purged_to, number)) for d in deletions))
        row = decode_row(moved.row, TopicRow)
        rows[moved.name] = translated_topic(row, number, shift_ms)
        if has_foreign_mark(tx, row):
            damaged.add(number)
    topics = read_topics(tx.reader, tx.state, rows)
    for key, value in tx.reader.scan(*keys.topic_range(keys.PARKED, min(run), max(run))):
        tx.delete(key)
        _add_due_key(tx, keys.read_parked_key(key), value)
    for topic in topics:
        topic.delayed_count, topic.delayed_bytes = run[topic.number].delayed_count, run[topic.number].delayed_bytes
        if topic.number in damaged:
            repair_delayed(tx, topic)
        tx.put(keys.topic_key(topic.name), topic.row())
        tx.events.append(TopicChanged(topic.name))
