"""Follows the pipeline's jobs through the committed log, and checks what no limit may do to them.

- Every job that was accepted ends once: a sound one succeeds, and a rejected one becomes a dead letter.
- A job is delivered again only if its handler has failed, or if a fault has disturbed its worker.
- The unfinished jobs of a queue exceed its limit by no more than the reserve and one write.
- If its node has proposed a forward as accepted work, every step of a kept job has an
  outcome, and the topic's size refuses no forward that adds no more than it frees.
- Once a topic is stored as a work queue, its dead letters stay until the operator deletes them. A limit of their own
  topic drops them only if the operator names that.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from falconq_cluster.server.machine.commands.append import Duplicate
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.capacity import UseReserve
from falconq_cluster.server.machine.commands.codec import AnyOperation, Result
from falconq_cluster.server.machine.commands.deliver import (
    AckAndAppend,
    AckRanges,
    Leased,
    LeaseSettled,
    Settle,
    SettleKind,
)
from falconq_cluster.server.machine.commands.topics import Purge
from falconq_cluster.server.machine.machine import Applied
from falconq_cluster.server.machine.views.job_states import JobView
from falconq_cluster.server.machine.views.reading import DeliveredMessage
from falconq_cluster.server.machine.views.topics import Views
from tests.sim.room.plan import FAMILY, JOB_BYTES, RESULT, Job, Plan, Queue
from tests.sim.room.rule import RESERVE_SHARE
from tests.sim.world.time import Violation

STEPS_MAX = 3
"""No forward has more steps."""
ACKED, DEAD = "acked", "dead"


@dataclass(slots=True)
class _Stored:
    """What the log has made of a job."""

    job: Job
    id: str
    is_kept: bool
    """Whether its outcome was promised."""
    nonce: bytes = b""
    """That of its last delivery, unless the handler has failed."""
    ending: str = ""


class RoomJudge:
    """The clients fill `accepted` and `disturbed` during the run. The replay then calls `applied`."""

    def __init__(self, plan: Plan) -> None:
        self.accepted: list[Job] = []
        """The jobs whose publishes were acknowledged, and the steps of the forwards in the log."""
        self.disturbed: set[bytes] = set()
        """The nonces of the leases that a fault may have ended."""
        self._plan = plan
        self._stored: dict[str, list[_Stored]] = {name: [] for name in plan.queues}
        """Each queue has one partition, so these are by offset."""
        self._unkept: set[str] = set()
        """The steps of jobs that were not kept, which have no outcomes."""
        self._letters: dict[str, list[Job]] = {name: [] for name in plan.queues}
        self._unfinished_counts = Counter[str]()
        self._dropped_counts = Counter[str]()
        """By dead-letter topic, the letters that the operator has removed."""

    def applied(self, applied: Applied, outcomes: Sequence[tuple[AnyOperation, Result]], views: Views) -> None:
        """Follows one entry. Raises: Violation."""
        own = [pair for pair in outcomes if getattr(pair[0], "topic", "").startswith(f"{FAMILY}.")]
        queues = [queue for queue in self._plan.queues.values() if queue.name in views.state.topics]
        new = [each for queue in queues for each in self._read_new(queue, views)]
        is_accepted = False
        for operation, result in outcomes if own else ():
            if isinstance(operation, UseReserve):
                is_accepted = operation.percent > 0
            elif (operation, result) in own:
                single = operation.one_by_one() if isinstance(operation, AckRanges) else operation
                self._follow(single, result, views, is_accepted=is_accepted)
        for stored in new:
            stored.is_kept &= stored.job.name not in self._unkept
            if stored.is_kept and not self._look_up(stored, views).keep_ms:
                raise Violation(f"entry {applied.index} stores {stored.job.name} of a kept job without its outcome")
        for queue in queues:
            self._follow_dead_letters(queue, views, is_purged=any(_purges(queue, *pair) for pair in own))
            if own or new:
                self._check_size(queue, views)

    def _read_new(self, queue: Queue, views: Views) -> list[_Stored]:
        known, jobs = self._stored[queue.name], self._plan.jobs
        messages = messages_from(views, queue.name, len(known))
        new = [_Stored(jobs[each.message], each.id, jobs[each.message].is_kept) for each in messages]
        known += new
        return new

    def _follow(self, operation: AnyOperation, result: Result, views: Views, *, is_accepted: bool) -> None:
        stored = self._stored.get(operation.topic, [])
        if isinstance(result, Leased):
            for found in (each.messages for each in result.ranges):
                for each in stored[found.offset : found.offset + found.count]:
                    self._deliver(each, result.nonce)
        elif isinstance(operation, Settle) and isinstance(result, LeaseSettled):
            failed = {number for number, _, _ in result.failed}
            for item in (item for number, item in enumerate(operation.items) if number not in failed):
                if item.kind is SettleKind.NACK:
                    stored[item.offset].nonce = b""
                elif item.kind in (SettleKind.ACK, SettleKind.REJECT):
                    self._end(stored[item.offset], ACKED if item.kind is SettleKind.ACK else DEAD, views)
        elif isinstance(operation, AckAndAppend) and not isinstance(result, Duplicate):
            [(_, offset, _)] = operation.leases
            self._follow_forward(stored[offset], result, views, is_accepted=is_accepted)

    def _deliver(self, stored: _Stored, nonce: bytes) -> None:
        if stored.ending:
            raise Violation(f"{stored.job.name} is delivered after its end")
        if stored.nonce and stored.nonce not in self.disturbed:
            raise Violation(f"{stored.job.name} runs again, although neither its handler nor a request has failed")
        stored.nonce = nonce

    def _follow_forward(self, stored: _Stored, result: Result, views: Views, *, is_accepted: bool) -> None:
        job = stored.job
        if not isinstance(result, Refused):
            self._end(stored, ACKED, views)
            self.accepted += job.steps
            if not is_accepted or not stored.is_kept:
                self._unkept.update(step.name for step in job.steps)
        elif is_accepted and (result.code == "topic_full" or "storedBytes" in result.details):
            adds_outcome = job.is_kept and not self._plan.queues[job.topic].retention.messages
            if [step.topic for step in job.steps] == [job.topic] and not adds_outcome:
                raise Violation(f"the forward of {job.name} adds no more than it frees, but gets: {result.detail}")

    def _end(self, stored: _Stored, ending: str, views: Views) -> None:
        job = stored.job
        if stored.ending:
            raise Violation(f"{job.name} ends twice")
        stored.ending = ending
        if not stored.is_kept or ending != ACKED:
            return
        state, queue = self._look_up(stored, views).together, self._plan.queues[job.topic]
        result, why_missing = views.jobs(0).result(state)
        may_be_left_out = why_missing and (queue.retention.bytes or queue.quotas.stored_bytes)
        if state.status != ACKED or (job.has_result and result != RESULT and not may_be_left_out):
            raise Violation(f"{job.name} has succeeded, but its outcome is {state}")

    def _look_up(self, stored: _Stored, views: Views) -> JobView:
        found = views.jobs(0).follow(stored.job.topic, *map(int, stored.id.split(".")), None)
        if found is None:
            raise Violation(f"{stored.job.name} is a kept job or a step of one, but has no outcome")
        return found

    def _follow_dead_letters(self, queue: Queue, views: Views, *, is_purged: bool) -> None:
        topic, letters = views.state.topics.get(queue.dead_name), self._letters[queue.name]
        if topic is None:
            return
        letters += [self._plan.jobs[each.message] for each in messages_from(views, topic.name, len(letters))]
        dropped_count = len(letters) - topic.retained_count
        has_size = queue.retention.messages or queue.retention.bytes
        is_limited = self._plan.limits_dead_letters and queue is self._plan.first
        is_asked_for = is_purged or (is_limited and not has_size)
        is_safe = views.state.topics[queue.name].later.is_work_queue and not is_asked_for
        if is_safe and dropped_count > self._dropped_counts[topic.name]:
            raise Violation(f"a dead letter of the work queue {queue.name} has vanished")
        self._dropped_counts[topic.name] = dropped_count

    def _check_size(self, queue: Queue, views: Views) -> None:
        """Delayed messages enter a topic even if it is full, so they don't count. A lowered limit only stops growth."""
        topic = views.state.topics[queue.name]
        count = sum(not each.ending and not each.job.delay_ms for each in self._stored[queue.name])
        before_count, self._unfinished_counts[queue.name] = self._unfinished_counts[queue.name], count
        sizes = topic.config.retention.bytes, topic.quotas.stored_bytes
        for most in (topic.config.retention.messages, *(size / JOB_BYTES for size in sizes)):
            if most and count > max(most * (1 + RESERVE_SHARE) + STEPS_MAX, before_count):
                raise Violation(f"{queue.name} has {count} unfinished jobs, and its limit has room for {most:.1f}")

    def check_end(self) -> int:
        """Returns the number of jobs. Raises: Violation."""
        stored = [each for of_queue in self._stored.values() for each in of_queue]
        counts = Counter(each.job.name for each in stored)
        for job in self.accepted:
            if counts[job.name] != 1:
                raise Violation(f"{job.name} was accepted, and is stored {counts[job.name]} times")
        for each in stored:
            if each.job.publishes and not counts[each.job.steps[0].name]:
                raise Violation(f"the publish of {each.job.name} was accepted, and is not stored")
            if each.ending != (DEAD if each.job.is_rejected else ACKED):
                raise Violation(f"{each.job} has ended as {each.ending or 'nothing that its worker has said'}")
        dead = sorted(job.name for letters in self._letters.values() for job in letters)
        if dead != (rejected := sorted(each.job.name for each in stored if each.job.is_rejected)):
            raise Violation(f"{rejected} were rejected, but the dead letters are {dead}")
        return len(stored)


def messages_from(views: Views, topic: str, offset: int) -> list[DeliveredMessage]:
    count = views.state.topics[topic].partitions[0].next_offset - offset
    messages = views.peek(topic, partition=0, offset=offset, count=count, bytes_max=1 << 40) if count else []
    if len(messages) != count:
        raise Violation(f"{count - len(messages)} messages have left {topic} in the entry that stored them")
    return messages


def _purges(queue: Queue, operation: AnyOperation, result: Result) -> bool:
    return isinstance(operation, Purge) and operation.topic == queue.dead_name and not isinstance(result, Refused)
