"""What the committed log has made of each job, with which every lookup of a caller must agree.

A job is known by its body, which stays the same through dead letters and redrives. Redrives go only to the consumer
that failed, so a consumer has one message of a job at a time.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from falconq_cluster.machine.commands.append import Duplicate
from falconq_cluster.machine.commands.base import Refused
from falconq_cluster.machine.commands.codec import AnyOperation, Result
from falconq_cluster.machine.commands.deliver import AckAndAppend, AckRanges, Leased, Settle, SettleKind
from falconq_cluster.machine.commands.edit import CancelMessage
from falconq_cluster.machine.format import keys
from falconq_cluster.machine.format.records import batch_records, read_batch_header, read_headers
from falconq_cluster.machine.machine import Applied
from falconq_cluster.machine.operations.dead_letters.dead_letters import CONSUMER, ID
from falconq_cluster.machine.views.jobs import ENDED
from falconq_cluster.machine.views.topics import Views
from tests.sim.world.time import Violation

TOPIC = "exports"
DEAD_TOPIC = f"{TOPIC}.dead"
CONSUMERS = ("billing", "mail")

Answer = dict[str, tuple[str, bytes | None]]
"""By consumer, the status and the result that a lookup gave."""


class Job(NamedTuple):
    """An acknowledged publish."""

    id: tuple[int, int]
    body: bytes
    keep_ms: int


class _End(NamedTuple):
    status: str
    result: bytes | None
    elapsed_ms: int


class OutcomeModel:
    """Clients fill `jobs` and `answers` during the run. The replay then calls `applied`."""

    def __init__(self) -> None:
        self.jobs: dict[tuple[int, int], Job] = {}
        self.answers: defaultdict[int, list[tuple[Job, Answer]]] = defaultdict(list)
        """They are by the index that the answering node had applied."""
        self.result_count = 0
        """The number of results that callers were rightly given."""
        self._bodies: dict[tuple[int, int], bytes] = {}
        self._moved_ids: set[tuple[int, int]] = set()
        self._ends: dict[tuple[bytes, str], _End] = {}
        self._elapsed_ms = 0

    def applied(self, applied: Applied, outcomes: Iterable[tuple[AnyOperation, Result]], views: Views) -> None:
        """Follows one entry, and checks the lookups that saw the state after it. Raises: Violation."""
        self._elapsed_ms = max(self._elapsed_ms, applied.elapsed_ms)
        for operation, result in outcomes:
            if getattr(operation, "topic", "") == TOPIC and not isinstance(result, Refused | Duplicate):
                self._follow(operation.one_by_one() if isinstance(operation, AckRanges) else operation, result, views)
        self._follow_moves(applied, views)
        for job, answer in self.answers.pop(applied.index, ()):
            if applied.index + views.state.imports.id_shift >= job.id[0]:
                self.check(job, answer, f"after entry {applied.index}")

    def _follow(self, operation: AnyOperation, result: Result, views: Views) -> None:
        match operation, result:
            case _, Leased():
                for message in views.read_ranges(TOPIC, [each.messages for each in result.ranges]):
                    self._bodies[message.partition, message.offset] = message.message
            case Settle(), _:
                failed = {number for number, _, _ in result.failed}
                for number, item in enumerate(operation.items):
                    if item.kind is SettleKind.ACK and number not in failed:
                        detail = operation.details[number] if hasattr(operation, "details") else b""
                        self._end(self._bodies[item.partition, item.offset], operation.consumer, "acked", detail)
            case AckAndAppend(), _:
                for partition, offset, _ in operation.leases:
                    self._end(self._bodies[partition, offset], operation.consumer, "acked")
            case CancelMessage(), _:
                for consumer in CONSUMERS:
                    self._end(self.jobs[operation.log_index, operation.number].body, consumer, "cancelled")

    def _follow_moves(self, applied: Applied, views: Views) -> None:
        """Reads the new dead letters and redriven messages from the rows that the entry wrote."""
        numbers = {views.state.topics[name].number for name in (TOPIC, DEAD_TOPIC) if name in views.state.topics}
        moved = {}
        for key, value in applied.changes:
            if value is not None and key.startswith(keys.BATCH) and keys.read_topic_number(key) in numbers:
                header = read_batch_header(value)
                records = enumerate(batch_records(value), header.first_id)
                moved |= {(header.log_index, number): record for number, record in records if record.headers}
        for message_id in sorted(moved.keys() - self._moved_ids):
            self._moved_ids.add(message_id)
            body, headers = moved[message_id].message, read_headers(moved[message_id].headers)
            if ID in headers:
                self._end(body, headers[CONSUMER], "dead")
            else:
                del self._ends[body, headers[CONSUMER]]

    def _end(self, body: bytes, consumer: str, status: str, result: bytes = b"") -> None:
        if (earlier := self._ends.get((body, consumer))) is not None:
            raise Violation(f"{body.decode()} is {status} for {consumer}, although it was {earlier.status} already")
        self._ends[body, consumer] = _End(status, result or None, self._elapsed_ms)

    def check(self, job: Job, answer: Answer, when: str) -> None:
        """Compares a lookup with the entries so far. Raises: Violation."""
        for consumer in CONSUMERS:
            end, told = self._ends.get((job.body, consumer)), answer.get(consumer, ("unknown", None))
            if end is None:
                is_right = told[0] not in ENDED
            else:
                is_over = end.status != "dead" and self._elapsed_ms >= end.elapsed_ms + job.keep_ms
                is_right = told in ([(end.status, None), ("unknown", None)] if is_over else [end[:2]])
            if not is_right:
                raise Violation(f"{when}, {job} is told as {told} for {consumer}, and the log has {end}")
            self.result_count += told[1] is not None
