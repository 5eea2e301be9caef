"""What the committed log has made of each job, with which every lookup of a caller must agree.

A job is known by its body, which stays the same through dead letters and redrives. Redrives go only to the consumer
that failed, so a consumer has one message of a job at a time.

- A lookup shows the job's end with its result and its steps, and its last progress. So does the next delivery.
- A cancelled job gets no further delivery and no dead letter. If it is running, it keeps its lease, its worker is told,
  and an acknowledgement still counts.
- Several jobs are redriven in the order of the request.
- A deletion of outcomes takes all results from before it, and nothing of a job that ends later.
- A job of a flow may be kept for longer, with all its results, because that flow may be open.
"""

from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from falconq_cluster.server.machine.commands.append import Duplicate
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.codec import AnyOperation, Result
from falconq_cluster.server.machine.commands.deliver import (
    AckAndAppend,
    AckRanges,
    CancelJobs,
    GiveUpJobs,
    Leased,
    LeaseSettled,
    RetryJobs,
    Settle,
    SettleKind,
)
from falconq_cluster.server.machine.commands.edit import CancelMessage, RedriveInOrder
from falconq_cluster.server.machine.commands.topics import DeleteOutcomes
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.job_rows import DeadRow
from falconq_cluster.server.machine.format.records import batch_records, read_batch_header, read_headers
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.machine import Applied
from falconq_cluster.server.machine.operations.dead_letters.dead_letters import CONSUMER, ID
from falconq_cluster.server.machine.views.job_states import ENDED, JobState
from falconq_cluster.server.machine.views.topics import Views
from tests.sim.world.time import Violation

TOPIC = "exports"
DEAD_TOPIC = f"{TOPIC}.dead"
CONSUMERS = ("billing", "mail")
DELIVERIES_MAX = 2

Position = tuple[int, int]
_Owed = tuple[bytes, str]
"""A job's body, and a consumer."""


class Told(NamedTuple):
    """What a lookup says of a job for one consumer."""

    status: str
    result: bytes | None = None
    progress: bytes = b""
    step_ids: tuple[str, ...] = ()
    is_cancelling: bool = False

    @classmethod
    def of(cls, state: JobState, result: bytes | None) -> Told:
        step_ids = () if state.forwarded is None else tuple(state.forwarded.ids)
        return cls(state.status, result, state.progress, step_ids, state.is_cancelling)


Answer = dict[str, Told]
"""It is by consumer."""
UNKNOWN = Told("unknown")


class Job(NamedTuple):
    """An acknowledged publish."""

    id: tuple[int, int]
    body: bytes
    keep_ms: int


class _End(NamedTuple):
    status: str
    result: bytes | None
    step_ids: tuple[str, ...]
    elapsed_ms: int


class OutcomeModel:
    """Clients fill `jobs` and `answers` during the run. The replay then calls `applied`."""

    def __init__(self) -> None:
        self.jobs: dict[tuple[int, int], Job] = {}
        self.answers: defaultdict[int, list[tuple[Job, Answer]]] = defaultdict(list)
        """They are by the index that the answering node had applied."""
        self.result_count = 0
        """The number of results that callers were rightly given."""
        self._bodies: dict[Position, bytes] = {}
        self._moved: dict[tuple[int, int], _Owed] = {}
        """The dead letters and redriven messages, by their ids."""
        self._ends: dict[_Owed, _End] = {}
        self._forwarding: set[bytes] = set()
        """The bodies of the jobs that have forwarded a step."""
        self._steps: set[tuple[int, int]] = set()
        self._leased_until_ms: dict[_Owed, int] = {}
        self._progress: dict[_Owed, tuple[Position, bytes]] = {}
        self._cancelling: set[_Owed] = set()
        """The running jobs that were cancelled."""
        self._last_tries: set[tuple[Position, str]] = set()
        self._dying: set[_Owed] = set()
        """The dead jobs without a dead letter. That of an ordered consumer waits for those of earlier deaths."""
        self._redrives: list[list[_Owed]] = []
        """The jobs that each `RedriveInOrder` of the current entry has moved."""
        self._elapsed_ms = 0
        self._deleted_ms = self._swept_ms = -1
        """The elapsed times of the last deletion of outcomes that has begun, and of the last that has finished."""

    def applied(self, applied: Applied, outcomes: Iterable[tuple[AnyOperation, Result]], views: Views) -> None:
        """Follows one entry, and checks the lookups that saw the state after it. Raises: Violation."""
        self._elapsed_ms = max(self._elapsed_ms, applied.elapsed_ms)
        id_index = applied.index + views.state.imports.id_shift
        for operation, result in outcomes:
            if getattr(operation, "topic", "") == TOPIC and not isinstance(result, Refused | Duplicate):
                single = operation.one_by_one() if isinstance(operation, AckRanges) else operation
                self._follow(single, result, views, id_index)
        self._follow_moves(applied, views)
        if self._cancelling:
            self._follow_cancellations(applied, views)
        if self._swept_ms < self._deleted_ms and views.state.topics[TOPIC].sweep is None:
            self._swept_ms = self._deleted_ms
        for job, answer in self.answers.pop(applied.index, ()):
            if id_index >= job.id[0]:
                self.check(job, answer, f"after entry {applied.index}")

    def _follow(self, operation: AnyOperation, result: Result, views: Views, id_index: int) -> None:
        match operation, result:
            case _, Leased():
                self._follow_pull(result, operation.lease_ms, views)
            case Settle(), _:
                self._follow_settle(operation, result)
            case AckAndAppend(), _:
                step_ids = (f"{id_index}.{result.first_id}",)
                self._steps.add((id_index, result.first_id))
                for partition, offset, _ in operation.leases:
                    self._forwarding.add(self._bodies[partition, offset])
                    self._end((self._bodies[partition, offset], operation.consumer), "acked", step_ids=step_ids)
            case GiveUpJobs() | CancelJobs(), LeaseSettled(failed=[]):
                self._follow_operator(operation, views)
            case CancelMessage(), _:
                for consumer in CONSUMERS:
                    self._end((self.jobs[operation.log_index, operation.number].body, consumer), "cancelled")
            case RedriveInOrder(), _:
                moved = (
                    each
                    for each, own in zip(operation.redrives, result.results, strict=False)
                    if not isinstance(own, Refused)
                )
                self._redrives.append([self._moved[each.log_index, each.number] for each in moved])
            case DeleteOutcomes(), _:
                self._deleted_ms = self._elapsed_ms

    def _follow_pull(self, result: Leased, lease_ms: int, views: Views) -> None:
        ranges = [each.messages for each in result.ranges]
        for last in (each.messages for each in result.ranges if each.delivery_count >= DELIVERIES_MAX):
            self._last_tries |= {((last.partition, last.offset + at), result.consumer) for at in range(last.count)}
        given = views.progress(TOPIC, result.consumer, ranges)
        for message in views.read_ranges(TOPIC, ranges):
            position, owed = (message.partition, message.offset), (message.message, result.consumer)
            # A redrive in this entry is read after its operations, so its job is still dead here.
            if owed in self._cancelling or (owed in self._ends and self._ends[owed].status != "dead"):
                raise Violation(f"{message} is delivered to {result.consumer} after its end or its cancellation")
            self._bodies[position] = message.message
            self._leased_until_ms[owed] = self._elapsed_ms + lease_ms
            at, progress = self._progress.get(owed, (position, b""))
            is_held = views.state.topics[TOPIC].consumers[result.consumer].in_flight.get(*position) is not None
            if is_held and given.get(position, b"") != (progress if at == position else b""):
                raise Violation(f"{message} has the progress {given.get(position)}, and the log has {progress} at {at}")

    def _follow_settle(self, operation: Settle, result: LeaseSettled) -> None:
        failed = {number for number, _, _ in result.failed}
        for number, item in ((number, item) for number, item in enumerate(operation.items) if number not in failed):
            position = item.partition, item.offset
            owed = self._bodies[position], operation.consumer
            detail = operation.details[number] if hasattr(operation, "details") else b""
            if item.kind is SettleKind.PROGRESS:
                self._progress[owed] = position, detail
                if (number in result.cancelled) != (owed in self._cancelling):
                    raise Violation(f"the worker of {owed} is told {result}, and {self._cancelling} are cancelled")
            elif item.kind is SettleKind.ACK:
                self._end(owed, "acked", detail)
            else:
                is_last = item.kind is SettleKind.REJECT or (position, operation.consumer) in self._last_tries
                self._fail(owed, is_last=is_last)

    def _follow_operator(self, operation: RetryJobs, views: Views) -> None:
        (position,) = operation.positions
        if position not in self._bodies:
            self._bodies[position] = views.message_at(TOPIC, *position).message
        owed = self._bodies[position], operation.consumer
        if isinstance(operation, CancelJobs):
            self._cancelling.add(owed)
        if isinstance(operation, GiveUpJobs) or not self._is_leased(owed):
            self._fail(owed, is_last=True)

    def _fail(self, owed: _Owed, *, is_last: bool) -> None:
        self._leased_until_ms.pop(owed, None)
        if owed in self._cancelling:
            self._end(owed, "cancelled")
        elif is_last:
            self._dying.add(owed)

    def _is_leased(self, owed: _Owed) -> bool:
        return self._leased_until_ms.get(owed, 0) > self._elapsed_ms

    def _follow_cancellations(self, applied: Applied, views: Views) -> None:
        """A cancelled job ends with its lease. If that runs out, only the written rows tell which entry has noticed."""
        number = views.state.topics[TOPIC].number
        for key, value in applied.changes:
            if value is not None and key.startswith(keys.DEAD_JOB) and keys.read_topic_number(key) == number:
                row = decode_row(value, DeadRow)
                owed = self._bodies[row.message.partition, row.message.offset], keys.read_job_consumer(key)
                if row.is_cancelled and owed in self._cancelling:
                    if self._is_leased(owed):
                        raise Violation(f"the cancellation of {owed} has ended its lease")
                    self._end(owed, "cancelled")

    def _follow_moves(self, applied: Applied, views: Views) -> None:
        """Reads the new dead letters and redriven messages from the rows that the entry wrote."""
        numbers = {views.state.topics[name].number for name in (TOPIC, DEAD_TOPIC) if name in views.state.topics}
        moved, redriven = {}, []
        for key, value in applied.changes:
            if value is not None and key.startswith(keys.BATCH) and keys.read_topic_number(key) in numbers:
                header = read_batch_header(value)
                records = enumerate(batch_records(value), header.first_id)
                moved |= {(header.log_index, number): record for number, record in records if record.headers}
        for message_id in sorted(moved.keys() - self._moved.keys()):
            headers = read_headers(moved[message_id].headers)
            owed = self._moved[message_id] = moved[message_id].message, headers[CONSUMER]
            if ID not in headers:
                del self._ends[owed]
                self._progress.pop(owed, None)
                redriven.append(owed)
            elif owed in self._cancelling:
                raise Violation(f"{owed} has a dead letter after its cancellation")
            else:
                self._end(owed, "dead")
        while self._redrives:
            if (asked := self._redrives.pop()) != [each for each in redriven if each in asked]:
                raise Violation(f"the jobs {asked} are redriven as {redriven}")

    def _end(self, owed: _Owed, status: str, result: bytes = b"", *, step_ids: tuple[str, ...] = ()) -> None:
        if (earlier := self._ends.get(owed)) is not None:
            raise Violation(f"{owed} is {status}, although it was {earlier.status} already")
        self._ends[owed] = _End(status, result or None, step_ids, self._elapsed_ms)
        self._cancelling.discard(owed)
        self._dying.discard(owed)
        self._leased_until_ms.pop(owed, None)

    def check(self, job: Job, answer: Answer, when: str) -> None:
        """Compares a lookup with the entries so far. Raises: Violation."""
        for consumer in CONSUMERS:
            told = answer.get(consumer, UNKNOWN)
            if told not in (right := self._right_answers(job, consumer, told.status)):
                raise Violation(f"{when}, {job} is told as {told} for {consumer}, and the log allows {right}")
            self.result_count += told.result is not None

    def _right_answers(self, job: Job, consumer: str, told_status: str) -> list[Told]:
        owed = job.body, consumer
        end, (_, progress) = self._ends.get(owed), self._progress.get(owed, (None, b""))
        if owed in self._cancelling:
            return [Told("running", progress=progress, is_cancelling=True)]
        if owed in self._dying:
            return [Told("dead", progress=progress)]
        if end is None:
            return [Told("pending" if told_status in ENDED else told_status, progress=progress)]
        whole = Told(end.status, end.result, progress, end.step_ids)
        if end.status == "dead":
            return [whole]
        # The progress of a cancelled job is in its history, which may go before the page with its status.
        rests = [whole._replace(result=None), UNKNOWN, *[Told(end.status)] * (end.status == "cancelled")]
        rests.append(Told(end.status, step_ids=end.step_ids))  # The other consumer keeps the message.
        if self._elapsed_ms >= end.elapsed_ms + job.keep_ms or end.elapsed_ms < self._swept_ms:
            is_in_flow = job.body in self._forwarding or job.id in self._steps
            return [*rests, whole, whole._replace(progress=b"")] if is_in_flow else rests
        if end.elapsed_ms > self._deleted_ms:
            return [whole]
        # A deletion that continues an earlier one's sweep may reach the progress before the result.
        return [whole, whole._replace(progress=b""), *rests]
