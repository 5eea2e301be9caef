"""Steps of log time: large jumps forward, and an operator's step back (P11).

A jump forward may come from wrong clocks, so it must not make retention remove messages. The machine remembers each
jump, and retention subtracts it from the age of messages.

A step back lowers log time by a stored offset, while the timestamps of log entries go on rising. Stored times are not
changed, so a message's timestamp can lie in the future. The exception is the due time of a message that was delayed
while log time was too high: it is corrected, or the delay would last longer by the whole step. Elapsed time never
steps, so it shows which due times need this.
"""

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.base import Done, Refused
from falconq_cluster.server.machine.commands.cluster import SetClockBack
from falconq_cluster.server.machine.events import ClockSetBack
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.cluster_rows import ClockRow, DueShift, MetaRow
from falconq_cluster.server.machine.format.row_codec import decode_row, encode_row
from falconq_cluster.server.machine.format.topic_rows import DelayedRow
from falconq_cluster.server.machine.operations.preamble import expired
from falconq_cluster.server.machine.state.sqs_queues import is_fifo
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import CLOCK_STEPS_VERSION, EXACT_DELAYS_VERSION

JUMP_MS_MIN = 3_600_000
"""A smaller jump, such as that of a restart, counts toward the age of messages."""
JUMPS_MAX = 32
SHIFTING = Refused("overloaded", "delayed messages are being moved after a reset of the clock; retry a little later")
_ERROR_MS_MIN = 1000
"""A due time is not corrected if it is too late by less than this, because log time and elapsed time always drift apart
a little."""
_KEYS_EACH = 4
"""Correcting one due time changes this many keys: the due key and the body's key are each deleted and written anew."""


def note_jump(tx: Transaction, last: MetaRow) -> None:
    """Records the jump if log time has risen much more than elapsed time since the `last` entry."""
    jump_ms, clock = tx.ahead_ms - (last.log_time_ms - last.elapsed_ms), tx.state.clock
    if jump_ms >= JUMP_MS_MIN and last.log_time_ms and tx.state.cluster.version >= CLOCK_STEPS_VERSION:
        jumps = (*clock.jumps, (tx.log_time_ms - jump_ms, tx.log_time_ms))
        _store(tx, replace(clock, jumps=jumps[-JUMPS_MAX:]))


def adopt_jumps(tx: Transaction, source: ClockRow) -> None:
    """Adds the jumps of log time of a shard whose topics are moving here. Overlapping jumps are merged into one."""
    jumps: list[tuple[int, int]] = []
    for start_ms, end_ms in sorted((*tx.state.clock.jumps, *source.jumps)):
        if jumps and start_ms <= jumps[-1][1]:
            jumps[-1] = jumps[-1][0], max(jumps[-1][1], end_ms)
        else:
            jumps.append((start_ms, end_ms))
    _store(tx, replace(tx.state.clock, jumps=tuple(jumps[-JUMPS_MAX:])))


def note_future_stamp(tx: Transaction) -> None:
    """Notes that messages have come from a shard whose clock was set back."""
    if tx.state.cluster.version >= CLOCK_STEPS_VERSION and tx.state.clock.set_back_ms != tx.log_time_ms:
        _store(tx, replace(tx.state.clock, set_back_ms=tx.log_time_ms))


def note_upgrade(tx: Transaction) -> None:
    """Fills in, at the upgrade to `EXACT_DELAYS_VERSION`, what older versions did not record about the clock.

    An earlier step back counts as made now, and existing delayed messages count as delayed under the present clock.
    """
    clock = tx.state.clock
    if clock.offset_ms:
        clock = replace(clock, set_back_index=tx.id_index)
    if tx.state.delays.count:
        clock = replace(clock, upgrade_ahead_ms=tx.ahead_ms)
    if clock is not tx.state.clock:
        _store(tx, clock)


def set_clock_back(tx: Transaction, operation: SetClockBack) -> Done | Refused:
    state, clock = tx.state, tx.state.clock
    step_ms = operation.offset_ms - clock.offset_ms
    if step_ms <= 0:
        return Done()
    if tx.is_expired(operation.not_after_ms):
        return expired(tx, operation.not_after_ms)
    if step_ms >= tx.log_time_ms:
        return Refused("precondition_failed", "the members' clocks show a time before 1970; correct them first")
    if state.imports.staging is not None:
        return Refused("precondition_failed", "topics are moving to this shard; retry when that has ended")
    if clock.shift is not None:
        return SHIFTING
    now_ms = tx.log_time_ms = tx.log_time_ms - step_ms
    jumps = tuple((start_ms, min(end_ms, now_ms)) for start_ms, end_ms in clock.jumps if start_ms < now_ms)
    shift = DueShift(step_ms, tx.id_index, keys.DUE) if state.delays.count else None
    clock = replace(clock, offset_ms=operation.offset_ms, set_back_ms=now_ms, jumps=jumps, shift=shift)
    if state.cluster.version >= EXACT_DELAYS_VERSION:
        clock = replace(clock, set_back_index=tx.id_index, ahead_ms=tx.ahead_ms)
    _store(tx, clock)
    for name in state.topics.sorted_names:
        topic = state.topics[name]
        if topic.redrive_left and topic.redrive.until_ms > now_ms:
            topic.redrive = replace(topic.redrive, until_ms=now_ms)
            tx.put(keys.topic_key(name), topic.row())
        # A running sweep deletes the outcomes of jobs that ended up to `removed_ms`. Lower that time, or it would also
        # delete those of jobs that end after the step back.
        if topic.sweep is not None and topic.sweep.removed_ms >= now_ms:
            topic.sweep = replace(topic.sweep, removed_ms=now_ms - 1)
            tx.put(keys.topic_key(name), topic.row())
        if topic.sqs is not None and topic.sqs.held_until_ms > now_ms:
            state.set_queue(topic, replace(topic.sqs, held_until_ms=max(topic.sqs.held_until_ms - step_ms, 1)))
            tx.put(keys.topic_key(name), topic.row())
    tx.events.append(ClockSetBack(step_ms))
    return Done()


def shift_due_times(tx: Transaction, shift: DueShift) -> None:
    """Corrects the due times of as many delayed messages as one command may."""
    keys_left, bytes_left = tx.limits.release_keys_max, tx.limits.release_bytes_max
    rest = None
    for key, value in tx.reader.scan(shift.next_key, keys.prefix_end(keys.DUE)):
        if keys_left < _KEYS_EACH or bytes_left < 1:
            rest = replace(shift, next_key=key)
            break
        keys_left -= _KEYS_EACH
        waiting, topic = keys.read_due_key(key), tx.state.topics.get(keys.read_due_value(value)[0])
        if waiting.log_index >= shift.id_index:
            continue
        if topic is None or topic.number != waiting.topic or keys.is_purged(waiting, topic.purged_to):
            tx.delete(key)
            # Their bodies are erased with the deleted topic or the purge.
            tx.state.delays.removed(waiting.record_count)
            continue
        body = tx.stored(keys.delayed_key(waiting))
        bytes_left -= len(body)
        error_ms, body = _correction(tx.state.clock, shift.step_ms, topic, waiting.due_ms, body)
        if error_ms:
            moved = waiting._replace(due_ms=max(waiting.due_ms - error_ms, 1))
            tx.changes += [(key, None), (keys.delayed_key(waiting), None)]
            tx.changes += [(keys.due_key(moved), value), (keys.delayed_key(moved), body)]
            tx.state.delays.added(0, keys.due_key(moved))
    _store(tx, replace(tx.state.clock, shift=rest))


def _correction(clock: ClockRow, step_ms: int, topic: TopicState, due_ms: int, body: bytes) -> tuple[int, bytes]:
    """Returns by how much a due time is too late after the step back, and the `DelayedRow` for the corrected time."""
    # A step back made before cluster version 11 moves every due time by the whole step. In a FIFO queue every step does
    # so, because the messages must stay in order.
    if clock.ahead_ms is None or (topic.sqs is not None and is_fifo(topic.name)):
        return step_ms, body
    row = decode_row(body, DelayedRow)
    if row.until_ms is None and clock.upgrade_ahead_ms is not None:
        row = replace(row, until_ms=max(due_ms - clock.upgrade_ahead_ms, 1))
        body = encode_row(row)
    error_ms = due_ms - (row.until_ms + clock.ahead_ms) if row.until_ms else 0
    return min(error_ms, step_ms) if error_ms >= _ERROR_MS_MIN else 0, body


def _store(tx: Transaction, clock: ClockRow) -> None:
    tx.state.clock = clock
    tx.put(keys.CLOCK, clock)
