"""A flow holds the unique key of its first job, and the key's next job waits behind it (P28).

A key is in one of these states:

    free    its row names no flow that is running
    held    the first job has named a final job or has asked (leases/key_taking.py), and its flow is running

While the key is held, its latest job is a delayed message that is never due. The entry that ends the flow gives that
job its own due time back. So no other job can be behind a flow, and none is left behind one that has ended.
"""

from hashlib import blake2b
from typing import NamedTuple

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.append import BatchPosition, Part
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.flows import JobRef
from falconq_cluster.server.machine.delivery.flow_lives import life_of
from falconq_cluster.server.machine.delivery.flows import facts_key, topic_of
from falconq_cluster.server.machine.delivery.outcomes import note_moved
from falconq_cluster.server.machine.delivery.replays import note_edited
from falconq_cluster.server.machine.format.flow_rows import Phase
from falconq_cluster.server.machine.format.job_rows import FactsRow, UniqueRow
from falconq_cluster.server.machine.format.keys import Waiting
from falconq_cluster.server.machine.format.pages import member_of
from falconq_cluster.server.machine.format.records import iter_records
from falconq_cluster.server.machine.format.unique_names import key_name
from falconq_cluster.server.machine.operations.append import store
from falconq_cluster.server.machine.operations.clock import SHIFTING
from falconq_cluster.server.machine.operations.delayed.waiting import NEVER_MS, delay, due_ms_of, find_waiting, take_out
from falconq_cluster.server.machine.operations.edit import no_room_to_edit, take_stored
from falconq_cluster.server.machine.operations.splitting import StoredMessage
from falconq_cluster.server.machine.operations.unique_rows import read_row, write_row
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.transaction import Transaction

_DIGEST_BYTES = 16


class UniqueKey(NamedTuple):
    topic: TopicState
    name: str
    row: UniqueRow


def digest_of_body(record: bytes) -> bytes:
    return blake2b(next(iter_records(record)).message, digest_size=_DIGEST_BYTES).digest()


def key_of_flow(tx: Transaction, first: JobRef) -> UniqueKey | None:
    """Returns the unique key of a kept job, whether or not its flow holds that."""
    topic = topic_of(tx.state, first)
    if topic is None or not topic.unique_count:
        return None
    facts = tx.job_pages.read(facts_key(topic, first.log_index, first.number), FactsRow)
    unique_key = dict(facts.unique_keys).get(member_of(first.number))
    if unique_key is None:
        return None
    name = key_name(unique_key, facts.key_of(first.number))
    row = read_row(tx, topic, name)
    return None if row is None else UniqueKey(topic, name, row)


def holder_of(tx: Transaction, topic: TopicState, row: UniqueRow, phase: Phase = Phase.RUNNING) -> JobRef | None:
    """Returns the first job of the last flow that has taken the key, if that flow is in this phase."""
    if not row.holder:
        return None
    first = JobRef(topic.name, topic.receipt_number, *row.holder)
    life = life_of(tx, first)
    return first if life is not None and life.phase is phase else None


def job_behind(tx: Transaction, key: UniqueKey) -> Waiting | None:
    """Returns the key's latest job if that waits for a flow."""
    if key.row.due_ms < NEVER_MS:
        return None
    waiting = find_waiting(tx.last_key, key.topic, key.row.log_index, key.row.number)
    return waiting if waiting is not None and waiting.due_ms >= NEVER_MS else None


def as_behind(tx: Transaction, row: UniqueRow, part: Part) -> tuple[UniqueRow, Part]:
    """Returns the message as it waits behind a flow, and the row that remembers the message's own times."""
    row = replace(row, own_due_ms=due_ms_of(tx, part), own_expires_ms=part.expires_ms)
    return row, replace(part, delay_ms=NEVER_MS, due_ms=0, expires_ms=0)


def hold_back(tx: Transaction, key: UniqueKey, found: Waiting | StoredMessage) -> None:
    """Puts the key's waiting job behind the flow. If the entry has no room for that, the job's forward does it."""
    if tx.state.clock.shift is not None:
        return
    if isinstance(found, Waiting):
        if found.due_ms >= NEVER_MS or no_room_to_edit(tx, 0) is not None:
            return
        part = replace(_take_delayed(tx, key, found), due_ms=found.due_ms)
    else:
        record = take_stored(tx, key.topic, found, is_stored_again=True)
        if isinstance(record, Refused):
            return
        part = Part(found.partition.number, found.level, 1, record, expires_ms=found.batch.expires_ms)
    _move(tx, key, *as_behind(tx, key.row, part))


def release_key(tx: Transaction, first: JobRef) -> Refused | None:
    """Ends the wait of the job behind this flow, which has ended. Returns why the entry can't do that, or None."""
    key = key_of_flow(tx, first)
    if key is None or key.row.holder != (first.log_index, first.number):
        return None
    waiting = job_behind(tx, key)
    if waiting is None:
        return None
    refusal = no_room_to_edit(tx, 0) if tx.state.clock.shift is None else SHIFTING
    if refusal is not None:
        return refusal
    part = replace(_take_delayed(tx, key, waiting), due_ms=key.row.own_due_ms, expires_ms=key.row.own_expires_ms)
    first_ms = tx.elapsed_ms + max(key.row.own_due_ms - tx.log_time_ms, 0)
    row = replace(key.row, first_ms=first_ms, predecessor=key.row.holder, released_ms=tx.log_time_ms)
    _move(tx, key, row, part)
    return None


def put_again(tx: Transaction, topic: TopicState, part: Part, job_id: tuple[int, int]) -> BatchPosition:
    """Stores or delays a job's message under its id. The caller has taken the old message out."""
    note_edited(tx, topic, *job_id)
    if not due_ms_of(tx, part):
        return store(tx, topic, part, job_id)
    position = delay(tx, topic, part, job_id)
    note_moved(tx, topic, job_id, position)
    return position


def _take_delayed(tx: Transaction, key: UniqueKey, waiting: Waiting) -> Part:
    delayed = take_out(tx, key.topic, waiting, key.row.number)
    tx.edit_bytes += len(delayed.records)
    return Part(delayed.partition, delayed.level, 1, delayed.records, ttl_ms=delayed.ttl_ms)


def _move(tx: Transaction, key: UniqueKey, row: UniqueRow, part: Part) -> None:
    at = put_again(tx, key.topic, part, (row.log_index, row.number))
    write_row(tx, key.topic, key.name, replace(row, partition=at.partition, offset=at.base_offset, due_ms=at.due_ms))
