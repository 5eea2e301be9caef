"""A naive model of flows, which knows each job's steps as objects, and the real leader that advances them.

It requires this:

- A job has its own steps in the order of its forward, and a walk that skims pages sees what single lookups see.
- A final job is released only when every step before it has ended, even the steps of a run that a seek has repeated.
- A cancelled flow forwards nothing and makes no dead letter, and no step of it waits once that has taken effect.
  No job that it had then is ever delivered again, even when the first job's outcome is gone.
- No limit and no deletion of outcomes takes a result from a final job that waits for it.
- The outcomes that a final job reads are kept for twice the time of the first job.

A seek or a new consumer runs ended jobs again, unless a cancellation has reached them.
"""

from __future__ import annotations

from collections import defaultdict
from itertools import zip_longest
from types import SimpleNamespace

from falconq_cluster.broker.upkeep.flows import FlowRunner
from falconq_cluster.machine.commands.codec import decode_command
from falconq_cluster.machine.commands.flows import JobRef
from falconq_cluster.machine.delivery.facts import REPLACED_MAX
from falconq_cluster.machine.delivery.flows import task_key
from falconq_cluster.machine.delivery.retries import unsettled
from falconq_cluster.machine.format import keys
from falconq_cluster.machine.format.flow_rows import Steps
from falconq_cluster.machine.format.job_rows import PAGE_BITS, DeadRow, JobsRow
from falconq_cluster.machine.format.rows import decode_row
from falconq_cluster.machine.operations.homes import misplaced
from falconq_cluster.machine.transaction import index_of
from falconq_cluster.machine.views.steps import StepViews, Walk
from tests.unit.broker.manual_clock import ManualClock


def first_of(job):
    published = job.first or job
    return published.flow or published


class Flows:
    def __init__(self, topics):
        self._topics = topics
        self.finals = []
        """The appends of the final jobs that the present operation has stored, with their results."""
        self.firsts = {}
        """The jobs that have forwarded, and are no steps themselves."""
        self._awaited = {}
        """The steps of each final job."""
        self._runs = defaultdict(list)
        """By job and consumer, the steps of each run that has forwarded since there are flows."""
        self._stopped = set()
        """The jobs that an effective cancellation has reached."""

    def _is_known(self, tx, job):
        """Whether the job's outcome is certain to be there."""
        is_over = job.removal and (tx.elapsed_ms >= job.removed_ms + job.keep_ms or job.topic.deleted_ms >= 0)
        is_here = self._topics.get(job.topic.state.name) is job.topic and not misplaced(tx.state, job.topic.state.name)
        return is_here and job.keep_ms > 0 and job.published_ms > 0 and not is_over

    def is_cancelled(self, tx, job):
        return first_of(job).is_flow_cancelled and job.keep_ms > 0 and self._is_known(tx, first_of(job))

    def has_ended_as_cancelled(self, tx, job, consumer):
        """Whether the present operation has cancelled a job of a cancelled flow, in place of a dead letter."""
        key = keys.job_key(keys.DEAD_JOB, job.topic.state.number, *job.message.id, consumer.name)
        if not first_of(job).is_flow_cancelled or (value := tx.key_store.rows.get(key)) is None:
            return False
        dead = decode_row(value, DeadRow)
        return dead.is_cancelled and dead.consumer_number == consumer.number

    def forwarded(self, tx, operation, kept, new):
        """`kept` has the acknowledged jobs by the places of their leases. `new` has the steps and any final job."""
        assert not any(self.is_cancelled(tx, job) for job in kept.values()), f"{operation} has escaped a cancellation"
        has_final = bool(getattr(operation, "final", None) or getattr(operation, "is_only_final", False))
        steps, sources = new[: len(new) - has_final], getattr(operation, "sources", ())
        ordered = [steps[place] for place in getattr(operation, "order", ())] or steps
        is_one_flow = len(kept) == len(operation.leases) and len(set(map(first_of, kept.values()))) == 1
        for place, job in kept.items():
            end, first = job.ends[operation.consumer], first_of(job)
            own = (
                [step for step, source in zip(ordered, sources, strict=True) if source == place] if sources else ordered
            )
            end.later, end.steps = own + new[len(steps) :], end.steps if own else None
            self.firsts[first] = None
            self._runs[job, operation.consumer] += [end.later] * bool(tx.has_flows and end.later)
            for step in end.later if tx.has_flows and (sources or is_one_flow) else ():
                step.flow = first
            if has_final:
                first.flow_keep_ms = first.flow_keep_ms or min(first.keep_ms, job.keep_ms)
                first.flow_final = first.flow_final or new[-1]
                self._awaited[new[-1]] = steps
                for step in steps:
                    step.final = new[-1]
        for job in new + list(kept.values()) * has_final if tx.has_flows else ():
            run = tx.job_pages.read(_page_of(job), JobsRow).job(job.message.id[1])
            assert (run.keep_ms if run else 0) >= job.keep_ms, f"{job.message} is kept for too short a time"
            job.keep_ms = run.keep_ms if run else 0
            if self._is_known(tx, first_of(job)):
                assert job.keep_ms >= 2 * first_of(job).flow_keep_ms, f"{job.message} may go before its flow has ended"

    def released(self, tx, final):
        """Checks a final job that the leader has released."""
        pending = [each for step in self._awaited[final] for each in self._pending(tx, step, first_of(final))]
        assert not pending, f"{final.message} starts beside {pending}"
        assert not self.is_cancelled(tx, final), f"{final.message} starts in a cancelled flow"

    def finished(self, tx, operation):
        """Checks the cancellations that this operation has declared effective."""
        for ref, _ in operation.finished:
            topic = self._topics.get(ref.topic)
            job = topic and topic.state.receipt_number == ref.topic_number and topic.jobs[ref.log_index, ref.number]
            if job and job.is_flow_cancelled and tx.key_store.rows.get(task_key(topic.state, ref)) is None:
                waiting = list(self._pending(tx, job, job, is_cancelled=True))
                assert not waiting, f"{waiting} can start after the cancellation of {job.message}"
                self._stopped.update(self._reached(tx, job, job))

    def _reached(self, tx, step, first):
        if self._is_known(tx, step) and first_of(step) is first:
            yield step
            for end in (each for each in step.ends.values() if each.status == "acked"):
                for later in end.later:
                    yield from self._reached(tx, later, first)

    def delivered(self, tx, job):
        is_stopped = (job.first or job) in self._stopped or self.is_cancelled(tx, job)
        is_stopped = is_stopped and job.keep_ms and not job.topic.state.is_dead_letters
        assert not is_stopped, f"{job.message} was delivered after the cancellation of its flow"

    def _pending(self, tx, step, first, *, is_cancelled=False, is_replaced=False):
        """Yields those of the step and its later steps that have certainly not ended."""
        if not self._is_known(tx, step) or (is_cancelled and first_of(step) is not first):
            return
        counts = not is_replaced or step.topic.consumers
        if step.message.id in step.topic.delayed and counts and not (is_replaced and step in self._awaited):
            yield step.message
        for name, consumer in step.topic.consumers.items():
            if index_of(consumer.state.number) >= step.message.id[0]:
                continue
            job = step
            while (end := job.ends.get(name)) and end.copy is not None and self._is_known(tx, first):
                job = end.copy
            message, held = job.message, None
            if message.offset >= 0 and not message.is_gone:
                held = unsettled(tx.key_store.rows, job.topic.state, consumer.state, *message.position)
            is_held = held is not None and not held.row.reason and not (is_cancelled and held.row.is_cancelled)
            if (
                (is_held or message in consumer.waiting)
                and not message.is_gone
                and not message.is_expired(tx.log_time_ms)
            ):
                yield message
            if end and end.status == "acked" and self._is_known(tx, job):
                earlier = (each for run in self._runs[job, name][-REPLACED_MAX:] for each in run)
                for later in dict.fromkeys([*end.later, *earlier]):
                    is_of_earlier_run = is_replaced or later not in end.later
                    yield from self._pending(tx, later, first, is_cancelled=is_cancelled, is_replaced=is_of_earlier_run)

    def check(self, node, first):
        """Walks through a flow in this replica."""
        topic = first.topic.state
        if self._topics.get(topic.name) is not first.topic:
            return
        start = Steps.of(JobRef(topic.name, topic.receipt_number, *first.message.id))
        views, walk, followed = StepViews(node.views.jobs(node.machine.elapsed_ms)), Walk(start), []
        while (branch := walk.branch) is not None:
            seen = views.follow(branch)
            followed.append((branch.job, seen.has_ended, seen.state.status == "acked"))
            if seen.job is not None:
                self._check_order(branch.job, seen.job)
            walk.descend(seen.forwards)
        walk, skimmed = Walk(start), []
        while walk.branch is not None:
            for seen in StepViews(node.views.jobs(node.machine.elapsed_ms)).read(walk):
                places = (
                    () if seen.branch.is_replaced else seen.branch.order[seen.branch.done_count :][: seen.step_count]
                )
                skimmed += [(seen.branch.steps.job(n), seen.has_ended, seen.state.status == "acked") for n in places]
        for n, (told, found) in enumerate(zip_longest(skimmed, followed)):
            assert told == found, (
                f"in the flow of {first.message}, the pages tell {told} after {followed[n - 1]}, not {found}"
            )

    def _check_order(self, ref, view):
        job = self._topics[ref.topic].jobs[ref.log_index, ref.number]
        for state in (each for each in view.consumers if each.forwarded and not each.redrive_count):
            final = state.forwarded.links.final
            shown = state.forwarded.ids + ([final.id] if final else [])
            assert shown == ["{}.{}".format(*each.message.id) for each in job.ends[state.consumer].later], job.message


def _page_of(job):
    return keys.job_key(keys.JOBS, job.topic.state.number, job.message.id[0], job.message.id[1] >> PAGE_BITS)


class Leader:
    """The leader's real upkeep of flows. It misses every event, and its entries may come late or never."""

    def __init__(self, node):
        self._raft = SimpleNamespace(
            is_leader=True,
            term=1,
            request_step=lambda: None,
            elapsed_ms=lambda: node.machine.elapsed_ms,
            log_time_ms=lambda: node.now_ms,
        )
        self._runner = FlowRunner(raft=self._raft, views=lambda: node.views, clock=ManualClock())

    def propose(self, *, is_new):
        self._raft.term += is_new
        self._runner.applied()
        self._runner.resume()
        return next((decode_command(each).operations[0] for each in self._runner.take()), None)
