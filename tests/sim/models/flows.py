"""Judges the flows of `clients/flows.py` by the committed log (P33).

A body names its place: `7` is a document, `7.2` its third page, `7.2.0` a part of that page, `7.2?` that page's
question, and `7!` the final job. The model learns of successes only from the log's acknowledgements. It requires this:

- No final job is released beside an unfinished step, nor after a failed one unless its forward allows that.
- Only the leader's walk releases it.
- Whenever a job starts before its final job has succeeded, all steps of its flow can be looked up, with their results.
- Nothing of a cancelled flow forwards, dies or starts.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field

from falconq_cluster.server.broker.api.message import MessageId
from falconq_cluster.server.machine.commands.append import Appended, AppendedMany
from falconq_cluster.server.machine.commands.base import Done, Refused
from falconq_cluster.server.machine.commands.codec import AnyOperation
from falconq_cluster.server.machine.commands.consumers import Seek
from falconq_cluster.server.machine.commands.deliver import AckRanges, Leased, LeasedEach, Settle, SettleKind
from falconq_cluster.server.machine.commands.flows import AdvanceFlows, CancelFlow, ForwardFlow, ForwardSteps, JobRef
from falconq_cluster.server.machine.commands.topics import Purge
from falconq_cluster.server.machine.delivery.flows import task_key
from falconq_cluster.server.machine.format.records import iter_records
from falconq_cluster.server.machine.machine import Applied
from falconq_cluster.server.machine.views.job_states import ENDED, JobView
from falconq_cluster.server.machine.views.topics import Views
from tests.sim.world.time import Violation

DOCUMENTS, PAGES, FINALS = TOPICS = "flows", "flows.pages", "flows.finals"
LETTERS = f"{PAGES}.dead"


def name_of(body: bytes) -> str:
    return body.decode().strip('"')


def document_of(name: str) -> str:
    return name.partition(".")[0].rstrip("!")


@dataclass(slots=True)
class Document:
    name: str
    steps: dict[str, str] = field(default_factory=dict)
    """The names of its pages, their parts and their questions, by id."""
    final_id: str = ""
    needs_success: bool = False
    is_waiting: bool = False
    is_released: bool = False
    is_finished: bool = False
    """Whether its final job has succeeded."""
    cancelled: JobRef | None = None
    is_stopped: bool = False
    """Whether its cancellation has taken effect."""
    is_purged: bool = False
    is_sought: bool = False
    """Whether it had steps at a seek, which may run an ended one again at any moment."""
    may_expire: bool = False


class FlowsModel:
    def __init__(self, ids: dict[str, MessageId]) -> None:
        """`ids` has the id of each document."""
        self.documents = {name: Document(name) for name in ids}
        self._by_id = {str(job): self.documents[name] for name, job in ids.items()}
        self._leased: dict[tuple[str, int, int], str] = {}
        """The names of the delivered jobs, by topic and position."""
        self._runs: dict[str, list[list[str]]] = defaultdict(list)
        """By name, what the job has forwarded in each of its successful runs."""
        self._letters: set[str] = set()
        self._cut_off: set[str] = set()
        """The steps of pages that were purged while they ran. They belong to no flow."""

    def has_succeeded(self, name: str) -> bool:
        return any(all(map(self.has_succeeded, later)) for later in self._runs[name])

    def follow(self, applied: Applied, operations: Sequence[AnyOperation], views: Views) -> None:
        index = applied.index + views.state.imports.id_shift
        was_cancelled = {name for name, each in self.documents.items() if each.cancelled}
        for operation, result in zip(operations, applied.results, strict=False):
            if getattr(operation, "topic", "") in TOPICS and not isinstance(result, Refused):
                self._follow_operation(operation, result, index, views)
        for document in self.documents.values():
            if document.is_waiting:
                self._follow_final(document, operations, views)
            if document.cancelled and not document.is_stopped:
                task = views.flow_task(task_key(views.state.topics[DOCUMENTS], document.cancelled))
                document.is_stopped = task is None or task.closes_flow
        self._check_letters(was_cancelled, views)

    def _follow_operation(self, operation: AnyOperation, result, index: int, views: Views) -> None:
        if isinstance(operation, ForwardSteps) and isinstance(result, Appended | AppendedMany):
            self._forwarded(operation, [f"{index}.{result.first_id + n}" for n in range(result.count + 1)], views)
        elif isinstance(operation, Settle | AckRanges):
            self._settled(operation if isinstance(operation, Settle) else operation.one_by_one(), result.failed)
        elif isinstance(operation, Purge | Seek):
            for document in (each for each in self.documents.values() if each.steps):
                document.is_purged |= isinstance(operation, Purge)
                document.is_sought |= isinstance(operation, Seek)
        elif isinstance(operation, CancelFlow) and isinstance(result, Done):
            job = JobRef(DOCUMENTS, operation.topic_number, operation.log_index, operation.number)
            self._by_id[job.id].cancelled = job
        for leased in result.results if isinstance(result, LeasedEach) else [result]:
            if isinstance(leased, Leased):
                self._check_starts(leased, views)

    def _document(self, name: str) -> Document:
        return self.documents.setdefault(document_of(name), Document(document_of(name)))

    def _settled(self, operation: Settle, failed: Sequence[tuple[int, str, str]]) -> None:
        for number, item in enumerate(operation.items):
            if item.kind is SettleKind.ACK and all(number != each[0] for each in failed):
                name = self._leased[operation.topic, item.partition, item.offset]
                self._runs[name].append([])
                self._document(name).is_finished |= operation.topic == FINALS

    def _forwarded(self, operation: ForwardSteps, ids: list[str], views: Views) -> None:
        parts = operation.append.parts
        names = [name_of(record.message) for part in parts for record in iter_records(part.records)]
        document = self._document(names[0])
        if (document.is_purged or document.is_sought) and _look_up(views, PAGES, ids[0]) is None:
            self._cut_off.update(names)
            return
        if document.cancelled:
            raise Violation(f"document {document.name} has forwarded after its cancellation")
        steps = [] if operation.is_only_final else names
        self._runs[self._leased[operation.topic, *operation.leases[0][:2]]].append(steps)
        document.steps |= dict(zip(ids, steps, strict=False))
        document.may_expire |= any(part.ttl_ms for part in parts)
        if operation.topic != DOCUMENTS:
            return
        if document.final_id:
            raise Violation(f"document {document.name} has a second final job")
        document.final_id, document.is_released = ids[len(steps)], operation.is_only_final
        document.is_waiting = not operation.is_only_final
        document.needs_success = isinstance(operation, ForwardFlow) and not operation.despite_failures

    def _follow_final(self, document: Document, operations: Sequence[AnyOperation], views: Views) -> None:
        final, name = MessageId.of(document.final_id), document.name
        if views.messages.is_delayed(views.state.topics[FINALS], final.log_index, final.number):
            return
        job = _look_up(views, FINALS, document.final_id)
        document.is_waiting, document.is_released = False, job is not None and job.together.status != "cancelled"
        if document.cancelled:
            return
        if not document.is_released:  # The leader cancels a blocked final job once its flow is forgotten.
            self.check_blocked(name)
            return
        if not any(isinstance(each, AdvanceFlows) for each in operations):
            raise Violation(f"the final job of document {name} is released by {operations}")
        if document.needs_success and not self.has_succeeded(name):
            raise Violation(f"the final job of document {name} is released after a step that has not succeeded")
        for step in () if document.is_sought else document.steps:
            if (job := _look_up(views, PAGES, step)) is not None and job.together.status not in ENDED:
                raise Violation(f"the final job of document {name} is released beside {job.together}")

    def _check_starts(self, leased: Leased, views: Views) -> None:
        for message in views.read_ranges(leased.topic, [each.messages for each in leased.ranges]):
            name = self._leased[leased.topic, message.partition, message.offset] = name_of(message.message)
            if name in self._cut_off:
                continue
            document = self._document(name)
            if leased.topic == FINALS and not document.is_released:
                raise Violation(f"{name} has started before its release")
            if document.is_stopped:
                raise Violation(f"{name} has started after the cancellation of its flow had taken effect")
            # A seek may run a job of a flow that is over.
            if not document.is_finished and (leased.topic == FINALS or not document.is_sought):
                self._check_whole(document, name, views)

    def _check_whole(self, document: Document, started: str, views: Views) -> None:
        for step, name in document.steps.items():
            job = _look_up(views, PAGES, step)
            if job is None or job.together.status == "unknown":
                raise Violation(f"{started} has started, and its flow has forgotten the step {name}")
            if job.together.status == "acked" and not job.together.forwarded:
                result, why = views.jobs(0).result(job.together)
                if result is None:
                    raise Violation(f"{started} has started, and its flow has lost the result of {name}: {why}")

    def _check_letters(self, cancelled: set[str], views: Views) -> None:
        if LETTERS not in views.state.topics:
            return
        for letter in views.peek(LETTERS, partition=0, offset=0, count=1000, bytes_max=1 << 40):
            name = name_of(letter.message)
            if letter.id not in self._letters and name not in self._cut_off and document_of(name) in cancelled:
                raise Violation(f"{name} has become a dead letter after its flow was cancelled")
            self._letters.add(letter.id)

    def check_blocked(self, name: str) -> None:
        """Requires a reason why the document's final job has been blocked for good."""
        document = self.documents[name]
        may_have_failed = document.is_purged or document.is_sought or document.may_expire
        if not document.needs_success or (self.has_succeeded(name) and not may_have_failed):
            raise Violation(f"the final job of document {name} hangs, although no failure blocks it")


def _look_up(views: Views, topic: str, job_id: str) -> JobView | None:
    job = MessageId.of(job_id)
    return views.jobs(0).follow(topic, job.log_index, job.number, None)
