"""What a forward with a final job or a question does to the unique key of its first job (operations/held_keys.py).

If the key is free, the flow takes it, and cancels the key's failed flow. If another flow holds it, the job *yields*: it
is cancelled, and its message is published again, so that it waits behind that flow. A flow that asks absorbs a job with
the same body instead, so that a double click gets one verdict. And since a verdict is about one body, only the key's
latest job waits behind such a flow.
"""

from typing import NamedTuple

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.append import AppendUnique, Part, Uniqueness
from falconq_cluster.server.machine.commands.base import NO_DEADLINE, Refused
from falconq_cluster.server.machine.commands.edit import CancelMessage
from falconq_cluster.server.machine.commands.flows import CancelFlow, JobRef
from falconq_cluster.server.machine.delivery.facts import note_unique_key
from falconq_cluster.server.machine.delivery.flows import kept_job, note_successor, state_of
from falconq_cluster.server.machine.format.flow_rows import Phase
from falconq_cluster.server.machine.format.job_rows import JobRun
from falconq_cluster.server.machine.format.records import UNIQUE_KEY, iter_records, pack_record, read_headers
from falconq_cluster.server.machine.format.unique_names import key_name
from falconq_cluster.server.machine.operations.dead_letters.dead_letters import own_headers
from falconq_cluster.server.machine.operations.edit import cancel_message
from falconq_cluster.server.machine.operations.flows import cancel_flow
from falconq_cluster.server.machine.operations.held_keys import (
    UniqueKey,
    digest_of_body,
    hold_back,
    holder_of,
    job_behind,
    key_of_flow,
)
from falconq_cluster.server.machine.operations.questions import has_asked, pass_answers
from falconq_cluster.server.machine.operations.splitting import stored_at
from falconq_cluster.server.machine.operations.unique import place, waiting_job
from falconq_cluster.server.machine.operations.unique_rows import read_row, record_of, row_of_key, write_row
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.transaction import Transaction


class KeyTaker(NamedTuple):
    """A first job with a unique key, whose forward names a final job or asks."""

    first: JobRef
    job: JobRun
    unique_key: str
    key: UniqueKey
    record: bytes
    """Its message as it was published."""

    @classmethod
    def of(cls, tx: Transaction, topic: TopicState, job: JobRun, first: JobRef) -> KeyTaker | None:
        """Returns None if the job has no unique key, or if its message is gone."""
        if not tx.has_whole_flows or not topic.unique_count:
            return None
        found = stored_at(tx, topic.partitions[job.partition], job.offset)
        if found is None or found.batch.is_cancelled:
            return None
        record = next(iter_records(record_of(tx, found)))
        unique_key = read_headers(record.headers).get(UNIQUE_KEY)
        row = None if unique_key is None else row_of_key(tx, topic, unique_key, record.key)
        if unique_key is None or row is None:
            return None
        key = UniqueKey(topic, key_name(unique_key, record.key), row)
        return cls(first, job, unique_key, key, pack_record(record.message, record.key, own_headers(record.headers)))

    @property
    def id(self) -> tuple[int, int]:
        return self.first.log_index, self.first.number

    def must_yield(self, tx: Transaction) -> bool:
        is_stopped = self.id <= self.key.row.cancelled_to
        return is_stopped or holder_of(tx, self.key.topic, self.key.row) not in (None, self.first)

    def give_way(self, tx: Transaction) -> Refused | None:
        """Hands the job's message to its successor. Returns a refusal, and changes nothing, if there is no room."""
        row = self.key.row
        holder = holder_of(tx, self.key.topic, row)
        if holder is None or self.id <= row.cancelled_to:
            return None
        is_asking = has_asked(tx, holder)
        if is_asking and digest_of_body(self.record) == row.holder_digest:
            _absorb(tx, self.key, self.first, holder)
            return None
        superseding = (row.log_index, row.number) if is_asking else row.replacing
        return None if self.id < superseding else self._publish_again(tx)

    def _publish_again(self, tx: Transaction) -> Refused | None:
        operation = AppendUnique(
            not_after_ms=NO_DEADLINE,
            topic=self.first.topic,
            parts=[Part(self.job.partition, self.job.level, 1, self.record)],
            may_create=False,
            keeps_ms=[self.job.keep_ms],
            unique_key=self.unique_key,
            replaces=False,
            replace_within_ms=0,
        )
        result = place(tx, operation, None)
        if isinstance(result, Refused):
            return result
        successor = replace(self.first, log_index=result.id_index, number=result.first_id)
        if result.uniqueness is Uniqueness.CREATED:  # A job that was waiting already may have another body.
            pass_answers(tx, self.first, successor)
        note_successor(tx, self.first, successor)
        return None

    def take(self, tx: Transaction) -> None:
        """Makes the job's flow the key's holder. The flow must be open."""
        topic, name, _ = self.key
        row = read_row(tx, topic, name)
        assert row is not None
        failed = holder_of(tx, topic, row, Phase.FAILED)
        if failed is not None:
            cancel_flow(tx, CancelFlow(NO_DEADLINE, topic.name, topic.receipt_number, failed.log_index, failed.number))
        note_unique_key(tx, topic, self.id, self.unique_key)
        row = replace(row, holder=self.id, holder_digest=digest_of_body(self.record))
        write_row(tx, topic, name, row)
        waiting = waiting_job(tx, topic, row)
        if waiting is not None and not isinstance(waiting, Refused) and holder_of(tx, topic, row) is not None:
            hold_back(tx, UniqueKey(topic, name, row), waiting)


def absorb_repeat(tx: Transaction, first: JobRef) -> None:
    """Merges the job behind this flow, which has just asked, into the flow if both have the same body."""
    key = key_of_flow(tx, first)
    if key is None or holder_of(tx, key.topic, key.row) != first or state_of(tx, first).is_cancelled:
        return
    waiting = job_behind(tx, key)
    if waiting is None or digest_of_body(record_of(tx, waiting)) != key.row.holder_digest:
        return
    repeat = replace(first, log_index=key.row.log_index, number=key.row.number)
    # No later entry would merge the job, so this one edit may exceed the entry's budget.
    spent_bytes, tx.edit_bytes = tx.edit_bytes, 0
    cancel_message(tx, CancelMessage(NO_DEADLINE, repeat.topic, repeat.log_index, repeat.number))
    tx.edit_bytes += spent_bytes
    _absorb(tx, key, repeat, first)


def _absorb(tx: Transaction, key: UniqueKey, repeat: JobRef, holder: JobRef) -> None:
    pass_answers(tx, repeat, holder)
    note_successor(tx, repeat, holder)
    job = kept_job(tx, holder)
    if job is not None and (repeat.log_index, repeat.number) == (key.row.log_index, key.row.number):
        # The flow's first job is the key's latest job again.
        row = replace(key.row, log_index=job.log_index, number=job.number, earlier=())
        write_row(tx, key.topic, key.name, replace(row, partition=job.partition, offset=job.offset, due_ms=0))
