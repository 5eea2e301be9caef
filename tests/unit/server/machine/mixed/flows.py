"""A naive model of flows, which knows each job's steps as objects, and the real leader that advances them.

It requires this:

- A job has its own steps in the order of its forward, and a walk that skims pages sees what single lookups see.
- A final job is released only when every step before it has ended, even the steps of a run that a seek has repeated.
- It is not released after a failed step, unless its forward allows that. It stays behind only for such a reason.
- A cancelled flow forwards nothing and makes no dead letter, and no step of it waits once that has taken effect.
  No job that it had then is ever delivered again, even when the first job's outcome is gone.
- A flow is *open* while one of its jobs can run, by itself or by a redrive. Until then, and for its time after that, it
  *holds* its jobs and their results. No deletion of outcomes takes them from an open flow.
- A flow's start moves only to a step from which all unfinished ones descend. The flow does not hold the earlier steps.
- `flow_steps_max` bounds the steps of each outermost final job, and only a blocked final job can be started by hand.
- No limit takes a result from a final job that waits for it.
- Before cluster version 14, a final job has a deadline instead, and its steps are kept for twice that time.

A seek or a new consumer runs ended jobs again, unless a cancellation has reached them. A redriven message learns of
that from the outcome of its published job, so a seek can bring it back once that outcome is gone.
"""

from collections import defaultdict
from itertools import zip_longest
from types import SimpleNamespace

from msgspec.structs import replace

from falconq_cluster.server.broker.upkeep.flows import FlowRunner
from falconq_cluster.server.machine.commands.codec import decode_command
from falconq_cluster.server.machine.commands.flows import AdvanceFlows, ForwardFlow, JobRef
from falconq_cluster.server.machine.delivery.facts import REPLACED_MAX
from falconq_cluster.server.machine.delivery.flows import SUCCESSORS_MAX, facts_key, task_key
from falconq_cluster.server.machine.delivery.retries import unsettled
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.flow_rows import FlowTaskRow, Steps
from falconq_cluster.server.machine.format.job_rows import PAGE_BITS, DeadRow, FactsRow, JobsRow
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.operations.homes import misplaced
from falconq_cluster.server.machine.transaction import index_of
from falconq_cluster.server.machine.versions import FLOW_LIVES_VERSION
from falconq_cluster.server.machine.views.steps import StepViews, Walk
from falconq_cluster.server.machine.views.topics import Views
from tests.unit.server.broker.manual_clock import ManualClock

NEVER_MS = 1 << 62
KEEP_FLOW_MS = 86_400_000
"""A job without a kept outcome gets one for this long, when it names a final job or asks a question."""


def first_of(job):
    published = job if job.is_kept_late else job.first or job
    return published.flow or published


def flow_named(job):
    """Returns the first job that a request with this job's id means."""
    first = first_of(job)
    for _ in range(SUCCESSORS_MAX):
        first = first.successor or first
    return first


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
        self.waiting = {}
        """The final jobs that have never been due, each with whether it needs the success of its steps."""
        self._held = {}
        """By first job, the jobs of its flow since which that flow has been open without a break."""
        self.has_shards = False
        self._step_counts = defaultdict(int)
        """By outermost final job, and by first job for the steps that have none."""
        self.starts = {}
        """By first job, the step before which its flow holds nothing."""
        self._unbounded = set()
        """The first jobs of flows that have too many steps to hold them."""

    def is_known(self, tx, job):
        """Whether the job's outcome is certain to be there."""
        is_over = job.removal and (tx.elapsed_ms >= job.removed_ms + job.keep_ms or job.topic.deleted_ms >= 0)
        is_over = is_over and not job.is_held(tx.elapsed_ms)
        return self._is_here(tx, job) and job.keep_ms > 0 and job.published_ms > 0 and not is_over

    def _is_here(self, tx, job):
        return self._topics.get(job.topic.state.name) is job.topic and not misplaced(tx.state, job.topic.state.name)

    def is_cancelled(self, tx, job):
        return first_of(job).is_flow_cancelled and job.keep_ms > 0 and self.is_known(tx, first_of(job))

    def has_ended_as_cancelled(self, tx, job, consumer):
        """Whether the present operation has cancelled a job of a cancelled flow, in place of a dead letter."""
        key = keys.job_key(keys.DEAD_JOB, job.topic.state.number, *job.message.id, consumer.name)
        if not first_of(job).is_flow_cancelled or (value := tx.key_store.rows.get(key)) is None:
            return False
        dead = decode_row(value, DeadRow)
        return dead.is_cancelled and dead.consumer_number == consumer.number

    def forwarded(self, tx, operation, kept, new):
        """Returns the steps in the order of the forward.

        `kept` has the acknowledged jobs by the places of their leases. `new` has the steps and any final job.
        """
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
            self._count_steps(tx, operation, job, own, new[-1] if has_final else None)
            if tx.keeps_flows:
                end.has_opened_flow = all(step.flow is first for step in end.later)
                self._hold(tx, operation, job, [step for step in end.later if step.flow is first])
            if has_final:
                first.flow_keep_ms = first.flow_keep_ms or min(first.keep_ms, job.keep_ms)
                first.flow_final = first.flow_final or new[-1]
                self._awaited[new[-1]] = steps
                for step in steps:
                    step.final = new[-1]
                if steps:
                    is_strict = isinstance(operation, ForwardFlow) and not operation.despite_failures
                    self.waiting[new[-1]] = is_strict
                    new[-1].message.due_ms = NEVER_MS if tx.keeps_flows else new[-1].message.due_ms
        for job in new + list(kept.values()) * has_final if tx.has_flows else ():
            run = tx.job_pages.read(_page_of(job), JobsRow).job(job.message.id[1])
            assert (run.keep_ms if run else 0) >= job.keep_ms, f"{job.message} is kept for too short a time"
            job.keep_ms = run.keep_ms if run else 0
            if self.is_known(tx, first_of(job)) and not tx.keeps_flows:
                assert job.keep_ms >= 2 * first_of(job).flow_keep_ms, f"{job.message} may go before its flow has ended"
        return ordered

    def _count_steps(self, tx, operation, job, steps, final):
        first = first_of(job)
        own = job if job.is_kept_late else job.first or job
        outer = final if own.outer_final in (None, own) else own.outer_final  # No job waits for its own steps.
        new_count = sum(step.outer_final is None for step in steps)  # Several jobs may share their steps.
        for step in (each for each in [*steps, final] if each is not None and each.flow is first):
            step.outer_final = outer
        if outer is None or not tx.has_whole_flows:
            self._step_counts[first] += len(steps)
        elif self.is_known(tx, outer) and all(step.flow is first for step in steps):
            self._step_counts[outer] += new_count
            most = getattr(operation, "steps_max", NEVER_MS)
            assert not steps or self._step_counts[outer] <= most, f"{outer.message} waits for more than {most} steps"

    # What a flow holds.

    def _follow_start(self, tx, start):
        first, step = self._job_of(start.first), self._job_of(start.job)
        if first is None or step is None:
            return
        facts = tx.job_pages.read(facts_key(first.topic.state, *first.message.id), FactsRow)
        stored = facts.start_of(start.first.number)
        if stored is None or stored.set_in != tx.id_index:
            return
        lost = set(self._pending(tx, first, first)) - set(self._pending(tx, step, first))
        assert not lost, f"the flow of {first.message} now starts at {step.message}, and leaves out {lost}"
        self.starts[first] = step
        for job in (each for topic in self._topics.values() for each in topic.jobs.values()):
            if job is not first and first_of(job) is first and job.message.id[0] < step.message.id[0]:
                self._held.get(first, {}).pop(job, None)
                job.held_at_ms = job.held_until_ms = -1

    def _job_of(self, ref):
        topic = self._topics.get(ref.topic)
        is_same = topic is not None and topic.state.receipt_number == ref.topic_number
        return topic.jobs[ref.log_index, ref.number] if is_same else None

    def opened(self, tx, job):
        """Notes that the job's flow must hold its first job from now on. Returns the jobs that it holds."""
        first = first_of(job)
        first.hold_ms = min(first.hold_ms, first.keep_ms, first.flow_keep_ms or first.keep_ms)
        self.firsts[first] = None
        if first not in self._held and self.is_known(tx, first):
            self._held[first] = {first: None}
            first.held_at_ms = NEVER_MS
        return self._held.get(first)

    def _hold(self, tx, operation, job, steps):
        first, held = first_of(job), self.opened(tx, job)
        if self._step_counts[first] > getattr(operation, "steps_max", NEVER_MS):
            self._unbounded.add(first)
        for step in steps if held is not None else ():
            held[step], step.held_at_ms = None, NEVER_MS
        for each in list(held or ()) if first in self._unbounded else ():
            if each is not first and not (each.outer_final and tx.has_whole_flows):
                del held[each]
                each.held_at_ms = each.held_until_ms = -1

    def follow_entry(self, tx):
        """Lets each open flow hold its jobs further. One that may have ended holds them only for its time."""
        self.has_shards = tx.state.directory.layout is not None
        for first, held in list(self._held.items()):
            is_open = self.is_open(tx, first)
            for job in held:
                if is_open:
                    job.held_until_ms = tx.elapsed_ms + first.hold_ms
                else:
                    job.held_at_ms = job.held_until_ms - first.hold_ms
            if not is_open:
                del self._held[first]

    def may_be_flow(self, first):
        """A schedule also follows a redriven job as a flow."""
        return first in self.firsts or any(each.copy for each in first.deaths.values())

    def is_running(self, tx, first):
        """Whether a job of the flow is certain to run, and the flow has been open ever since a forward."""
        return (
            first in self._held and not first.is_flow_cancelled and any(True for _ in self._pending(tx, first, first))
        )

    def is_open(self, tx, first):
        """Whether a job of the flow is certain to run, or certain to have a dead letter whose redrive would count."""
        if first.is_flow_cancelled or not self.is_known(tx, first):
            return False
        return any(True for _ in self._pending(tx, first, first)) or self._can_be_retried(tx, first, first)

    def may_never_end(self, tx, first):
        """Whether a step may stay unfinished after all consumers have drained."""
        return self._may_hold_up(tx, self.starts.get(first, first), first, is_strict=False)

    def may_have_failed(self, tx, first):
        return self._may_hold_up(tx, first, first, is_strict=True)

    def has_failed(self, tx, first):
        """Whether it is certain, after all consumers have drained, that the flow has ended with a dead letter."""
        return self.is_open(tx, first) and not self.may_never_end(tx, first) and self._can_be_retried(tx, first, first)

    def _can_be_retried(self, tx, step, first):
        if step is first and first in self.starts:
            return self._can_be_retried(tx, self.starts[first], first)
        for job, end in self._last_ends(tx, step, first):
            if end is None or not self.is_known(tx, job):
                continue
            letter = end.letter if end.status == "dead" else None
            if letter and not letter.removal and not letter.message.has_ttl and self._is_here(tx, letter):
                return True
            final = end.later[-1] if end.later and end.later[-1] in self._awaited else None
            # The failures before a final job no longer count once that has run.
            later = end.later if final is None or final in self.waiting else [final]
            if any(self._can_be_retried(tx, each, first) for each in later):
                return True
        return False

    def _last_ends(self, tx, step, first):
        """Yields the step's latest message and its end, for each consumer that is older and has not been moved."""
        for name, consumer in step.topic.consumers.items() if self.is_known(tx, step) else ():
            if index_of(consumer.state.number) < step.message.id[0]:
                job = step
                while (end := job.ends.get(name)) and end.copy is not None:
                    job = end.copy
                if self.is_known(tx, first) or job is step:
                    yield job, end

    # Final jobs.

    def _counted(self, end):
        """Returns the later steps whose failure is one of the job. The others count through their final job."""
        return end.later[-1:] if end.later and end.later[-1] in self._awaited else end.later

    def _failed(self, tx, step, first):
        """Yields those of the step and its later steps that have certainly not succeeded."""
        is_redriven = any(each.copy for each in step.deaths.values())
        if not step.acked_by and not is_redriven:
            yield step.message
        for job, end in self._last_ends(tx, step, first):
            if end is None and is_redriven:
                continue  # The consumer may have run the copy that another consumer's redrive has made.
            if end is None or end.status != "acked":
                yield job.message
            else:
                for later in self._counted(end):
                    yield from self._failed(tx, later, first)

    def _has_succeeded(self, tx, final, first):
        """Whether it is certain that only the leader's release is missing."""
        steps = self._awaited[final]
        return not self.has_shards and not any(self._may_hold_up(tx, each, first, is_strict=True) for each in steps)

    def _may_hold_up(self, tx, step, first, *, is_strict):
        """Whether the step or a later one may keep a final job waiting, after all consumers have drained."""
        consumers = step.topic.consumers
        if not self._is_here(tx, step) or not self.is_known(tx, step):
            return is_strict or self._topics.get(step.topic.state.name) is step.topic or self.has_shards
        if step in self.waiting and not step.removal and not is_strict:
            return not self.waiting[step] or self._may_wait_for_ever(tx, step)
        if not consumers or step.deaths:
            return is_strict or not consumers or bool(step.acked_by) or any(e.copy for e in step.deaths.values())
        if is_strict and not (step.acked_by >= consumers.keys() | step.tries.keys()):
            return True
        later = (each for name in step.ends for run in self._runs[step, name] for each in run)
        return any(self._may_hold_up(tx, each, first, is_strict=is_strict) for each in later)

    def _may_wait_for_ever(self, tx, final):
        return any(self._may_hold_up(tx, each, first_of(final), is_strict=False) for each in self._awaited[final])

    def check_none_hangs(self, tx):
        """Requires a reason for each final job that is left when the consumers and the leader have nothing to do."""
        for final, is_strict in self.waiting.items():
            if not final.removal and self._is_here(tx, final):
                steps, first = self._awaited[final], first_of(final)
                has_reason = any(self._may_hold_up(tx, step, first, is_strict=is_strict) for step in steps)
                assert has_reason, f"{final.message} waits for ever, after {[step.message for step in steps]}"

    def may_be_blocked(self, final):
        """Whether the job may show as skipped, because a step has failed or has been in another shard."""
        return self.waiting.get(final) or (final in self.waiting and self.has_shards)

    def is_released_by(self, tx, job, operation):
        """Checks a delayed job that enters its level. Returns whether it is a final job that the leader releases."""
        is_released = job in self._awaited and tx.keeps_flows and isinstance(operation, AdvanceFlows)
        if is_released:
            self.released(tx, job)
        self.waiting.pop(job, None)
        return is_released

    def released(self, tx, final):
        """Checks a final job that the leader has released."""
        pending = [each for step in self._awaited[final] for each in self._pending(tx, step, first_of(final))]
        assert not pending, f"{final.message} starts beside {pending}"
        assert not self.is_cancelled(tx, final), f"{final.message} starts in a cancelled flow"
        steps = self._awaited[final] if self.waiting.get(final) else ()
        failed = [each for step in steps for each in self._failed(tx, step, first_of(final))]
        assert not failed, f"{final.message} starts after the failure of {failed}"

    def started_by_hand(self, tx, final):
        assert tx.has_whole_flows, f"the final job {final.message} was given a due time"
        assert self.may_be_blocked(final), f"the final job {final.message} was started, although nothing blocks it"
        del self.waiting[final]
        if not self.has_shards:
            self.released(tx, final)

    def finished(self, tx, operation):
        """Checks new starts and the cancellations that are declared effective, and notes removed deadlines."""
        for start in getattr(operation, "starts", ()):
            self._follow_start(tx, start)
        for ref in getattr(operation, "inherited", ()):
            topic = self._topics.get(ref.topic)
            value = topic and tx.key_store.rows.get(task_key(topic.state, ref))
            if value and decode_row(value, FlowTaskRow).needs_success is not None:
                final = topic.jobs[ref.log_index, ref.number]
                if final.message.id in topic.delayed:
                    final.message.due_ms, self.waiting[final] = NEVER_MS, False
                    self.opened(tx, final)
        for ref, _ in operation.finished:
            topic = self._topics.get(ref.topic)
            job = topic and topic.state.receipt_number == ref.topic_number and topic.jobs[ref.log_index, ref.number]
            if job and job.is_flow_cancelled and tx.key_store.rows.get(task_key(topic.state, ref)) is None:
                waiting = list(self._pending(tx, job, job, is_cancelled=True))
                assert not waiting, f"{waiting} can start after the cancellation of {job.message}"
                self._stopped.update(self._reached(tx, job, job))

    def _reached(self, tx, step, first):
        if self.is_known(tx, step) and first_of(step) is first:
            yield step
            for end in (each for each in step.ends.values() if each.status == "acked"):
                for later in end.later:
                    yield from self._reached(tx, later, first)

    def delivered(self, tx, job, consumer):
        is_forgotten = consumer.seek_count and job.first and not self.is_known(tx, job.first)
        is_stopped = ((job.first or job) in self._stopped and not is_forgotten) or self.is_cancelled(tx, job)
        is_stopped = is_stopped and job.keep_ms and not job.topic.state.is_dead_letters
        assert not is_stopped, f"{job.message} was delivered after the cancellation of its flow"

    def _pending(self, tx, step, first, *, is_cancelled=False, is_replaced=False):
        """Yields those of the step and its later steps that have certainly not ended."""
        if not self.is_known(tx, step) or (is_cancelled and first_of(step) is not first):
            return
        if step is first and first in self.starts:
            yield from self._pending(tx, self.starts[first], first, is_cancelled=is_cancelled)
            return
        counts = not is_replaced or step.topic.consumers
        counts = counts and not (is_replaced and step in self._awaited)
        counts = counts and (is_cancelled or not self.may_be_blocked(step) or self._has_succeeded(tx, step, first))
        if step.message.id in step.topic.delayed and counts:
            yield step.message
        for name, consumer in step.topic.consumers.items():
            if index_of(consumer.state.number) >= step.message.id[0]:
                # The leader may miss that this consumer runs the job, but not that it has forwarded.
                end = step.ends.get(name)
                is_seen = end is not None and end.status == "acked" and end.has_opened_flow and not is_cancelled
                for later in end.later if is_seen and self.is_known(tx, first) else ():
                    yield from self._pending(tx, later, first, is_replaced=is_replaced)
                continue
            job = step
            while (end := job.ends.get(name)) and end.copy is not None and self.is_known(tx, first):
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
            if end and end.status == "acked" and self.is_known(tx, job):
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


class _OldViews(Views):
    """Keeps the leader from removing the deadlines of final jobs, which only cluster version 14 can do."""

    def flow_task(self, key):
        row = super().flow_task(key)
        return row and replace(row, needs_success=False)


class Leader:
    """The leader's real upkeep of flows. It misses every event, and its entries may come late or never.

    Before cluster version 14, it proposes what the leaders of that time did, whose entries must still replay.
    """

    def __init__(self, node):
        self._node = node
        self._raft = SimpleNamespace(
            is_leader=True,
            term=1,
            request_step=lambda: None,
            elapsed_ms=lambda: node.machine.elapsed_ms,
            log_time_ms=lambda: node.now_ms,
        )
        self._runner = FlowRunner(raft=self._raft, views=self._views, clock=ManualClock())

    @property
    def _is_old(self):
        return self._node.machine.cluster.version < FLOW_LIVES_VERSION

    def _views(self):
        return _OldViews(self._node.machine, self._node.store) if self._is_old else self._node.views

    def propose(self, *, is_new):
        self._raft.term += is_new
        self._runner.applied()
        self._runner.resume()
        found = next((decode_command(each).operations[0] for each in self._runner.take()), None)
        return AdvanceFlows(found.cancellations, found.finished, found.marks) if found and self._is_old else found
