"""How clusters before version 12 ensure that a unique key's newest content runs last. It must not change (P18).

An older job of the key is left to run only if the scheduler is sure to deliver it before the newer one. Otherwise its
content is replaced. If a later publish or edit lets the newer job overtake it, it is cancelled.
"""

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.append import AppendedUnique, AppendUnique, Part, Uniqueness
from falconq_cluster.server.machine.commands.base import NO_DEADLINE, Refused
from falconq_cluster.server.machine.commands.edit import CancelMessage, ChangeMessage, MessageChanged
from falconq_cluster.server.machine.format.job_rows import UniqueRow
from falconq_cluster.server.machine.format.keys import Waiting
from falconq_cluster.server.machine.format.records import UNIQUE_KEY, iter_records, read_headers, record_keys
from falconq_cluster.server.machine.operations.delayed.waiting import due_ms_of
from falconq_cluster.server.machine.operations.edit import cancel_message
from falconq_cluster.server.machine.operations.splitting import StoredMessage
from falconq_cluster.server.machine.operations.unique import create, merge, position_of, waiting_job
from falconq_cluster.server.machine.operations.unique_rows import locate, read_row, record_of
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.stored_settings import BY_KEY, STRICT
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import SUPERSEDING_VERSION


def place_by_prediction(tx: Transaction, operation: AppendUnique, too_many: Refused | None) -> AppendedUnique | Refused:
    topic = tx.state.topics.get(operation.topic)
    row = None if topic is None else read_row(tx, topic, operation.unique_key)
    found = None if topic is None or row is None else waiting_job(tx, topic, row)
    earlier = None if row is None else row.of_earlier()
    left = None if topic is None or earlier is None else waiting_job(tx, topic, earlier)
    if isinstance(found, Refused):
        return found
    if isinstance(left, Refused):
        return left
    is_overtaken = left is not None and _overtakes(tx, operation, left)
    earlier_fields = () if earlier is None or left is None else earlier.as_earlier()
    if topic is None or row is None or found is None:
        result = too_many or create(tx, operation, row, earlier_fields)
    elif left is None and _is_left_to_run(tx, operation, row, found):
        result = too_many or create(tx, operation, row, row.as_earlier())
    elif too_many is not None and operation.replaces and isinstance(found, StoredMessage):
        return too_many
    else:
        result = merge(tx, operation, topic, replace(row, earlier=earlier_fields), found)
    if is_overtaken and earlier and not isinstance(result, Refused) and result.uniqueness is not Uniqueness.KEPT:
        _cancel(tx, operation.topic, earlier)
    return result


def keep_order_after_change(tx: Transaction, operation: ChangeMessage, changed: MessageChanged) -> None:
    """Cancels a key's earlier job if a change of the latest one lets the newer content run first."""
    topic = tx.state.topics[operation.topic]
    if not topic.unique_count or tx.state.cluster.version >= SUPERSEDING_VERSION:
        return
    job = UniqueRow(operation.log_index, operation.number, changed.partition, changed.offset, 0, 0, 0, changed.due_ms)
    if (found := locate(tx, topic, job, tx.last_key)) is None:
        return
    key = read_headers(next(iter_records(record := record_of(tx, found))).headers).get(UNIQUE_KEY)
    if not key or (row := read_row(tx, topic, key)) is None or (earlier := row.of_earlier()) is None:
        return
    left = waiting_job(tx, topic, earlier) if (row.log_index, row.number) == (job.log_index, job.number) else None
    new = Part(changed.partition, changed.level, 1, record)
    if isinstance(left, Waiting | StoredMessage) and _may_run_first(tx, topic, new, changed.due_ms, left):
        _cancel(tx, topic.name, earlier)


def _is_left_to_run(tx: Transaction, operation: AppendUnique, row: UniqueRow, found: Waiting | StoredMessage) -> bool:
    """Whether the job is left to run instead of being replaced, because it was put off for long enough.

    It is still replaced if the new content could overtake it, since the old content must not run last.
    """
    is_over = operation.replaces and tx.elapsed_ms >= row.first_ms + operation.replace_within_ms
    return is_over and not _overtakes(tx, operation, found)


def _overtakes(tx: Transaction, operation: AppendUnique, found: Waiting | StoredMessage) -> bool:
    (new,) = operation.parts
    return _may_run_first(tx, tx.state.topics[operation.topic], new, due_ms_of(tx, new), found)


def _may_run_first(tx: Transaction, topic: TopicState, new: Part, due_ms: int, other: Waiting | StoredMessage) -> bool:
    """Whether the `new` job might be delivered before the `other` one. `due_ms` is 0 if the new one is not delayed.

    Delaying the new job is not enough to rule that out, because the other one may wait in a backlog for any time.
    """
    old = position_of(tx, other)
    is_behind = new.level <= old.level if topic.config.scheduler.policy == STRICT else new.level == old.level
    if not is_behind or new.partition != old.partition or due_ms < old.due_ms:
        return True
    return topic.fairness.policy == BY_KEY and record_keys(new.records, 0) != record_keys(record_of(tx, other), 0)


def _cancel(tx: Transaction, topic: str, row: UniqueRow) -> None:
    """Cancels the job. The new content is already stored, so this one edit may exceed the entry's budget."""
    spent_bytes, tx.edit_bytes = tx.edit_bytes, 0
    cancel_message(tx, CancelMessage(NO_DEADLINE, topic, row.log_index, row.number, row.partition, row.offset))
    tx.edit_bytes += spent_bytes
