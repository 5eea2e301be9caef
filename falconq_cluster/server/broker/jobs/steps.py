"""Lists, counts, answers and cancels a kept job together with its steps (machine/views/steps.py).

Each request first catches up with the leader. It then walks through the steps in parts, and other work runs in between.
The reported status always covers all steps, even if the response lists only some of them.
"""

import dataclasses
from collections.abc import Awaitable, Callable
from contextlib import suppress

from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError, bad_field
from falconq_cluster.server.broker.api.job_lists import SELECTION_MAX
from falconq_cluster.server.broker.api.message import JobReport, LookupRequest, MessageId
from falconq_cluster.server.broker.api.steps import (
    FIRST_PAGE,
    Answered,
    AnswerRequest,
    Cancellation,
    DeadSteps,
    FlowProgress,
    JobStep,
    JobSteps,
    StepsRequest,
)
from falconq_cluster.server.broker.async_engine import AsyncEngine
from falconq_cluster.server.broker.delivery.results import check_home, known_topic
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.broker.jobs.asked import asked_by, flow_key_of
from falconq_cluster.server.broker.jobs.lookups import Lookups
from falconq_cluster.server.broker.jobs.reports import Reports, consumer_not_found, has_consumer, not_found, not_kept
from falconq_cluster.server.broker.jobs.tallies import POLL_WAIT_MS, Tallies
from falconq_cluster.server.broker.jobs.tally import Tally
from falconq_cluster.server.broker.proposals.waiters import error_of
from falconq_cluster.server.broker.quotas.token_quotas import Account
from falconq_cluster.server.machine.commands.base import NO_DEADLINE
from falconq_cluster.server.machine.commands.flows import AnswerFlow, CancelFlow, CancelKeyFlow, JobRef
from falconq_cluster.server.machine.delivery.flows import is_job_id
from falconq_cluster.server.machine.format.flow_rows import Awaited, QuestionRow, Steps
from falconq_cluster.server.machine.operations.homes import misplaced
from falconq_cluster.server.machine.operations.questions import ENDED, too_late
from falconq_cluster.server.machine.views.job_states import JobView
from falconq_cluster.server.machine.views.steps import WORK_MAX, OpenQuestion, Path, Seen, StepViews, Walk
from falconq_cluster.server.machine.views.unique_keys import UniqueKeyViews

CANCEL_POLL_MS_MIN, CANCEL_POLL_MS_MAX = 2, 20
"""A cancellation looks again after a quarter of the time that it has waited, since a small flow is done at once."""
RESPONSE_MS = 100
"""A poll stops counting this long before its deadline, so that its response is in time."""
_ID_BYTES = 10
_GONE = "topic_not_found", "message_not_found", "consumer_not_found", "wrong_shard"
_TOO_MUCH = "the steps are too many or too large for one response; read them by pages, or look this step up by its id"
_SEVERAL = "several consumers have a result; name one of them as the consumer"


class StepLookups:
    """The requests for steps of one node. Each method raises FalconQError."""

    def __init__(
        self, engine: BrokerEngine, waits: AsyncEngine, lookups: Lookups, confirm_read: Callable[[int], Awaitable[None]]
    ) -> None:
        self._engine, self._waits, self._lookups, self._confirm_read = engine, waits, lookups, confirm_read
        self._tallies = Tallies(engine, waits, self.views)

    def kept_id(self, topic: str, job_id: MessageId) -> MessageId:
        """Returns the id under which the job's flow is kept.

        That is the id of its redriven message, if the job had no kept outcome until that message began the flow.
        For a job that has yielded its unique key, it is the id of its successor.
        """
        found = self._engine.views().state.topics.get(topic)
        if found is not None and found.unique_count and is_job_id(job_id.log_index, job_id.number):
            job_id = _id_of(
                self.views(None).flow_named(JobRef(topic, found.receipt_number, job_id.log_index, job_id.number))
            )
        if found is None or not found.history_count:
            return job_id
        job = self._lookups.views().follow(topic, job_id.log_index, job_id.number, None)
        return job_id if job is None or job.keep_ms else MessageId.of(job.together.id)

    def check_is_answerable(self, topic: str, job_id: MessageId) -> None:
        """Refuses an answer for a job whose successor has another body, which nobody may have seen."""
        found = self._engine.views().state.topics.get(topic)
        if found is None or not is_job_id(job_id.log_index, job_id.number):
            return
        if self.views(None).has_other_successor(JobRef(topic, found.receipt_number, job_id.log_index, job_id.number)):
            raise error_of(too_late("cancelled", "a job with another message has replaced this one"))

    def flow_key(self, first: JobRef | None) -> str | None:
        return flow_key_of(self.views(None), first)

    async def look_up(self, request: StepsRequest) -> JobSteps:
        """Returns steps once all have ended, or else when the wait is over."""
        start, first = await self._wait_for_end(request)
        page = _Page(self._engine, request)
        walk = await self._walk_to(start, request)
        while not page.add_some(self.views(request.job.consumer), walk):
            await self._waits.rest(0)
        tally, cause = page.tally, page.cause
        if walk.branch is not None or request.start not in (None, FIRST_PAGE) or tally.has_replaced_steps:
            whole = await self._tallies.count(start, request.job.consumer)
            if whole.cause is not None and (cause is None or whole.rank < tally.rank):
                views = self.views(request.job.consumer)
                cause = _step_of(self._engine, views.follow(whole.cause))
                cause = replace(cause, job=JobReport(replace(cause.job.state, status=whole.status)))
                tally.status = whole.status
                if whole.cause.is_replaced and request.start is None:
                    page.add_replaced(cause)
            tally.stages, tally.has_ended = whole.stages, tally.has_ended and whole.has_ended
        self._check(request, tally)
        self._check_kept(request.job, tally, first)
        steps, following = page.finish(walk)
        return JobSteps(
            status=tally.status,
            has_ended=tally.has_ended,
            cause=cause,
            steps=steps,
            is_truncated=walk.branch is not None,
            following=following,
            index=self._engine.raft.applied_index,
        )

    async def progress(self, request: StepsRequest) -> FlowProgress:
        """Counts the steps once all have ended, or else when the wait is over."""
        start, first = await self._wait_for_end(request, is_poll=True)
        return await self._progress(request, start, first, is_poll=True)

    async def summary(self, request: StepsRequest) -> FlowProgress | None:
        """Counts the steps of a listed job as this node has them. Returns None if the caller can't learn of them."""
        try:
            start, first = self._start(request)
            tally = await self._count(request.job, start, is_poll=True)
            return self._explained(request, tally, first, self._shown(request, tally, self._cancellation(first)))
        except FalconQError:
            return None

    async def dead(self, request: StepsRequest) -> DeadSteps:
        """Returns the dead steps from `request.start` on, as many as one action takes."""
        start, first = await self._wait_for_end(request)
        if self._cancellation(first) is not None:
            text = f"the flow of job {request.job.id} was cancelled, so its steps can't be retried; publish it again"
            raise FalconQError("precondition_failed", text)
        await self._expect_polls(start, is_first_page=request.start in (None, FIRST_PAGE))
        walk, ids, count = await self._walk_to(start, request), dict[tuple[str, str], list[str]](), 0
        while walk.branch is not None:
            views, has_consumer = self.views(None), self._engine.views().consumer_exists
            views.may_guess = True
            for seen in views.read(walk):
                for later in range(seen.step_count) if seen.state.status == "dead" else ():
                    branch = dataclasses.replace(seen.branch, done_count=seen.branch.done_count + later)
                    if count == SELECTION_MAX:
                        return DeadSteps(ids, branch.path)
                    step, job, count = branch.job, views.follow(branch).job, count + 1
                    request.check_topic(step.topic)
                    for each in job.consumers if job else ():
                        if each.status == "dead" and has_consumer(step.topic, each.consumer):
                            ids.setdefault((step.topic, each.consumer), []).append(step.id)
            await self._waits.rest(0)
        return DeadSteps(ids, None)

    async def _expect_polls(self, start: Awaited, *, is_first_page: bool) -> None:
        """Polls a flow that is being retried, so that the next poll may lag. Retried steps are slow to count."""
        until_ms = self._engine.clock.monotonic_ms() + POLL_WAIT_MS * is_first_page
        with suppress(FalconQError):
            await self._tallies.poll(start, None, until_ms, may_lag=False)

    async def cancel(self, request: StepsRequest) -> FlowProgress:
        """Cancels the job with its steps, and waits for up to half the request's time until that has taken effect."""
        clock, asked = self._engine.clock, request.job
        until_ms = (clock.monotonic_ms() + asked.deadline_ms) // 2
        start, first = await self._wait_for_end(request)
        # A step can't be cancelled like this. It is proposed anyway, so that the state machine's refusal says why.
        is_step = self._first(asked).facts.first is not None
        has_later_job = request.key is not None and request.key.latest != asked.id
        was_cancelled = not (is_step or has_later_job or self._cancellation(first) is None)
        if not was_cancelled:
            # This also checks that the caller may access the topics of all steps.
            tally = await self._tallies.count(start, asked.consumer)
            before = self._shown(request, tally, None)
            if before.status == "acked" and not (is_step or has_later_job or tally.has_replaced_steps):
                return replace(self._with_last(request, tally, before), unchanged="the flow has already succeeded")
            assert start.steps is not None
            await self._waits.apply(self._cancelling(request, start.steps.topic_number), asked.deadline_ms)
        began_ms = clock.monotonic_ms()
        while self._cancellation(first) == "pending" and (now_ms := clock.monotonic_ms()) < until_ms:
            if self._lookups.is_cut_short(asked):
                break
            await self._waits.rest(min(max((now_ms - began_ms) // 4, CANCEL_POLL_MS_MIN), CANCEL_POLL_MS_MAX))
        progress = await self._progress(request, start, first)
        return replace(progress, unchanged="the flow was already cancelled") if was_cancelled else progress

    def _cancelling(self, request: StepsRequest, topic_number: int) -> CancelFlow:
        asked, key = request.job, request.key
        named = NO_DEADLINE, asked.topic, topic_number, asked.id.log_index, asked.id.number
        if key is None:
            return CancelFlow(*named)
        return CancelKeyFlow(*named, key.unique_key, key.partition_key)

    async def answer(self, request: AnswerRequest, account: Account | None = None) -> Answered:
        """Answers a question of the job's flow."""
        asked, usage, size = request.job, None if account is None else account.usage, len(request.answer.encode())
        start, first = await self._wait_for_end(StepsRequest(job=asked, check_topic=lambda _: None))
        if (step_of := self._first(asked).facts.first) is not None:
            raise bad_field("id", f"job {asked.id} is a step; name the first job of its flow, which is {step_of.id}")
        self._check_is_no_repeat(first, request)
        earlier = self._question(first, request)
        is_early = earlier is None
        if usage is not None:
            usage.check_rates()
            if is_early:  # Only the end of a flow frees its room, so a waiting question always gets its answer.
                usage.check_stored(size)
        if is_early and self._cancellation(first) is None:
            # The state machine learns of a flow's end only a moment later, and never if the job has forwarded nothing.
            tally = await self._tallies.count(start, None)
            is_over = tally.has_ended and tally.status != "dead"
            if is_over and self._question(first, request) is None and not self._has_yielded(first):
                raise error_of(ENDED)
        named = asked.topic, first.topic_number, asked.id.log_index, asked.id.number
        operation = AnswerFlow(NO_DEADLINE, *named, request.topic, request.name, request.answer)
        index = await self._waits.apply(operation, asked.deadline_ms)
        if usage is not None:
            usage.take(1, size)
        row = self._question(first, request)
        is_repeat = earlier is not None and not earlier.takes_answer
        return Answered(index, is_asked=row is not None and row.step is not None, is_repeat=is_repeat)

    def _check_is_no_repeat(self, first: JobRef, request: AnswerRequest) -> None:
        """Raises: ambiguous_key if the key's previous flow has just had this answer. Nobody may have seen this one."""
        earlier = None if request.key is None else request.key.predecessor
        if earlier is None or earlier == request.job.id:
            return
        row = self._question(replace(first, log_index=earlier.log_index, number=earlier.number), request)
        if row is not None and row.answer == request.answer:
            text = (
                f"the flow of job {earlier} has just ended with this answer, and its key has passed to job {first.id}; "
                "to answer that one, name it by its id, or send the answer again in a minute"
            )
            raise FalconQError("ambiguous_key", text, details={"id": first.id})

    def _question(self, first: JobRef, request: AnswerRequest) -> QuestionRow | None:
        views = self.views(None)
        return views.question(views.flow_named(first), request.topic, request.name)

    def _has_yielded(self, first: JobRef) -> bool:
        return self.views(None).flow_named(first) != first

    async def _count(self, asked: LookupRequest, start: Awaited, *, is_poll: bool) -> Tally:
        if not is_poll:
            return await self._tallies.count(start, asked.consumer)
        until_ms = asked.deadline_ms + asked.wait_ms - RESPONSE_MS
        return await self._tallies.poll(start, asked.consumer, until_ms, may_lag=not asked.wait_ms)

    async def _progress(
        self, request: StepsRequest, start: Awaited, first: JobRef, *, is_poll: bool = False
    ) -> FlowProgress:
        cancellation = self._cancellation(first)
        tally = await self._count(request.job, start, is_poll=is_poll)
        self._check_kept(request.job, tally, first)
        shown = self._explained(request, tally, first, self._shown(request, tally, cancellation))
        return self._with_last(request, tally, shown)

    def _explained(self, request: StepsRequest, tally: Tally, first: JobRef, shown: FlowProgress) -> FlowProgress:
        """Adds the step that has failed the flow, and the questions for which it waits."""
        views = self.views(request.job.consumer)
        if not shown.has_ended and shown.cancellation is None:
            questions = [each for each in views.open_questions(first) if each.step.topic in tally.stages]
            shown = replace(shown, open_questions=questions or self._questions_ahead(views, first, tally))
        cause = tally.cause if shown.has_ended else tally.failure
        if shown.cancellation is not None:
            cause = tally.own_failure
        if cause is None:
            return shown
        seen = views.follow(cause)
        return replace(shown, cause=_step_of(self._engine, seen)) if seen.has_ended else shown

    def _questions_ahead(self, views: StepViews, first: JobRef, tally: Tally) -> list[OpenQuestion]:
        """A job behind a flow waits for that flow's questions too, and an answer by its key goes there."""
        if tally.status != "delayed":
            return []
        state = self._engine.views()
        jobs = state.jobs(self._engine.raft.elapsed_ms())
        job = jobs.follow(first.topic, first.log_index, first.number, None)
        if job is None or job.together.awaits != "flow" or job.facts.unique_key is None:
            return []
        keys = UniqueKeyViews(jobs, state.state.topics[first.topic])
        key = keys.find(job.facts.unique_key, job.facts.key or "")
        holder = None if key is None else keys.holder(key)
        return [] if holder is None else views.open_questions(holder)

    def _check_kept(self, asked: LookupRequest, tally: Tally, first: JobRef) -> None:
        """Raises: message_not_found if the flow's time is over, and its steps were forgotten before its first job."""
        life = self.views(None).facts(first).life_of(first.number) if tally.status == "unknown" else None
        if life is not None and 0 < life.until_ms <= self._engine.raft.elapsed_ms():
            raise not_found(asked.topic, asked.id)

    def _with_last(self, request: StepsRequest, tally: Tally, shown: FlowProgress) -> FlowProgress:
        """Adds the job that has the flow's result, if the flow has succeeded and ends in one job."""
        if shown.flow_status != "succeeded" or tally.last is None or tally.last_count > 1:
            return shown
        return replace(shown, last=_step_of(self._engine, self.views(request.job.consumer).follow(tally.last)))

    def _shown(self, request: StepsRequest, tally: Tally, cancellation: Cancellation | None) -> FlowProgress:
        self._check(request, tally)
        return FlowProgress(
            status=tally.status,
            has_ended=tally.has_ended,
            stages=tally.stages,
            cancellation=cancellation,
            last_count=tally.last_count,
            index=self._engine.raft.applied_index,
        )

    def _cancellation(self, first: JobRef) -> Cancellation | None:
        self._check_home(first.topic)
        views = self.views(None)
        if not views.flow_state(first).is_cancelled:
            return None
        return "pending" if views.is_cancelling(first) else "effective"

    async def _wait_for_end(self, request: StepsRequest, *, is_poll: bool = False) -> tuple[Awaited, JobRef]:
        """Waits until all steps have ended, or the request's wait is over.

        Returns the jobs at which a traversal of the steps begins, and the first job of their flow.
        """
        clock, asked = self._engine.clock, request.job
        began_ms = clock.monotonic_ms()
        timeout_ms = asked.deadline_ms - began_ms
        until_ms = began_ms + (asked.wait_ms if asked.wait is None else asked.wait.left_ms(asked.wait_ms))
        await self._confirm_read(asked.deadline_ms)
        start, first = self._start(request)
        if not asked.wait_ms:
            return start, first
        tally = await self._count(asked, start, is_poll=is_poll)
        for topic in tally.stages:
            request.check_topic(topic)
        walk, has_waited = Walk.at(tally.ended_before, {}), False
        while walk.branch is not None and (now_ms := clock.monotonic_ms()) < until_ms:
            if self._lookups.is_cut_short(asked) or self._engine.raft.unfit is not None:
                break
            if (step := self._first_pending(request, walk)) is not None:
                wait_ms, has_waited = asked.wait_ms - (now_ms - began_ms), True
                await self._wait(replace(asked, wait_ms=wait_ms, deadline_ms=now_ms + timeout_ms), step)
            await self._waits.rest(0)
        if has_waited:
            await self._confirm_read(clock.monotonic_ms() + timeout_ms)
            return self._start(request)
        return start, first

    def _first_pending(self, request: StepsRequest, walk: Walk) -> JobRef | None:
        """Returns the next step that has not ended, if any.

        Steps in another shard can't be awaited, and are skipped.
        """
        for seen in self.views(request.job.consumer).read(walk):
            request.check_topic(seen.branch.steps.topic)
            if not seen.has_ended and not seen.is_elsewhere:
                return seen.branch.job
        return None

    async def _wait(self, request: LookupRequest, step: JobRef) -> None:
        has_consumer = request.consumer and self._engine.views().consumer_exists(step.topic, request.consumer)
        consumer, step_id = request.consumer if has_consumer else None, MessageId(step.log_index, step.number)
        try:
            await self._lookups.look_up(
                replace(
                    request,
                    topic=step.topic,
                    id=step_id,
                    consumer=consumer,
                    limit=1,
                    is_only_kept=True,
                    partition_key=None,
                )
            )
        except FalconQError as error:
            if error.code.code not in _GONE:
                raise

    async def _walk_to(self, start: Awaited, request: StepsRequest) -> Walk:
        walk, views = Walk(start.steps, start.order), self.views(request.job.consumer)
        path = () if request.start in (None, FIRST_PAGE) else request.start or ()
        for depth, position in enumerate(position for position, count in path for _ in range(count)):
            if depth and walk.branch is not None:
                walk.descend(views.follow(walk.branch).forwards)
            if not walk.seek(depth, position):
                raise bad_field("after", "parameter 'after' names no step that is known; read the steps from the start")
            if views.work >= WORK_MAX:
                await self._waits.rest(0)
                views = self.views(request.job.consumer)
        return walk

    def views(self, consumer: str | None) -> StepViews:
        """Returns the views of steps, which are valid in this loop iteration only."""
        return StepViews(self._lookups.views(), consumer)

    def _check(self, request: StepsRequest, tally: Tally) -> None:
        """Raises: FalconQError if a step's topic is forbidden or moving, or if the named consumer does not exist."""
        asked, views = request.job, self._engine.views()
        for topic in tally.stages:
            request.check_topic(topic)
            self._check_home(topic)
        if asked.consumer is None or tally.status != "acked":
            return
        if not any(views.consumer_exists(topic, asked.consumer) for topic in tally.stages):
            job = self._lookups.follow(replace(asked, is_only_kept=True))
            if job is None or not has_consumer(views, asked, job):
                # Otherwise other consumers' success would be reported as that of a consumer that does not exist.
                raise consumer_not_found(asked)

    def _check_home(self, topic: str) -> None:
        """Refuses a topic that is moving, because its new home may already be delivering its messages."""
        if (refused := misplaced(self._engine.views().state, topic)) is not None and refused.code != "wrong_shard":
            raise FalconQError(refused.code, refused.detail)

    def _start(self, request: StepsRequest) -> tuple[Awaited, JobRef]:
        asked, job = request.job, self._first(request.job)
        own = JobRef(
            asked.topic,
            self._engine.views().state.topics[asked.topic].receipt_number,
            asked.id.log_index,
            asked.id.number,
        )
        published = MessageId.of(job.facts.job_id or own.id)
        published_as = replace(own, log_index=published.log_index, number=published.number)
        if (start := job.facts.awaited if request.is_awaited else Awaited(Steps.of(own), ())) is None:
            text = f"job {own.id} of topic {own.topic!r} is not a final job, so it has no steps to read"
            raise FalconQError("precondition_failed", text)
        return start, job.facts.first or published_as

    def _first(self, request: LookupRequest) -> JobView:
        """Raises: FalconQError, if the topic has moved, or the job's outcome is not kept."""
        check_home(self._engine.views(), request.topic)
        request = replace(request, is_only_kept=True, consumer=None)
        if (job := self._lookups.follow(request)) is None:
            known_topic(self._engine.views(), request.topic)
            raise not_kept(request.topic, request.id)
        if not job.facts.published_ms:
            text = f"job {request.id} was stored without a record of its steps, so they are not known"
            raise FalconQError("precondition_failed", text)
        return job


class _Page:
    """The steps of one response, while they are read."""

    def __init__(self, engine: BrokerEngine, request: StepsRequest) -> None:
        self._engine, self._request = engine, request
        self._limit = min(request.limit or engine.limits.job_steps_max, engine.limits.job_steps_max)
        self._result_bytes_left = self._id_bytes_left = engine.limits.pull_bytes_max
        self._steps: list[JobStep] = []
        self._latest: dict[int, int] = {}
        """For each depth, the position of the last step that was added.

        The position is an index into `_steps`. The parent of a new step at depth `d` is `_latest[d - 1]`.
        """
        self.tally = Tally()
        self.cause: JobStep | None = None

    def add_some(self, views: StepViews, walk: Walk) -> bool:
        """Adds steps until the page is complete or the work limit is reached. Returns whether the page is complete."""
        while (branch := walk.branch) is not None and not self._is_full:
            if views.work >= WORK_MAX:
                return False
            self._request.check_topic(branch.steps.topic)
            seen = views.follow(branch)
            asked = None if seen.job is None else asked_by(views, branch.job, seen.job.facts.first)
            step = replace(_step_of(self._engine, seen), parent=self._latest.get(branch.depth - 1), asked=asked)
            if self._result_bytes_left < 0 and step.job.result is not None:
                step = _without_result(step)
            self._result_bytes_left -= len(step.job.result or b"")
            self._id_bytes_left -= _ID_BYTES * sum(len(each.order) for each in seen.forwards)
            self._latest[branch.depth], cause = len(self._steps), self.tally.cause
            self._steps.append(step)
            self.tally.add(seen, views)
            self.cause = self.cause if self.tally.cause is cause else step
            walk.descend(seen.forwards)
        return True

    def add_replaced(self, cause: JobStep) -> None:
        """Lists the replaced step that gives the flow its status."""
        self._steps.append(replace(cause, parent=0, is_last=False))

    @property
    def _is_full(self) -> bool:
        has_all_results = self._request.start is not None and self._result_bytes_left < 0
        return len(self._steps) >= self._limit or self._id_bytes_left < 0 or has_all_results

    def finish(self, walk: Walk) -> tuple[list[JobStep], Path | None]:
        """Returns the steps, and the start of the next page or None. An unpaged request gets them sorted by depth."""
        steps = self._steps
        if self._request.start is not None:
            return steps, None if walk.branch is None else walk.branch.path
        if walk.branch is not None and self.tally.status == "acked":
            # The list is truncated, so give its last step an error in place of a result. Otherwise a client that does
            # not read further pages would believe that it has all results.
            steps[-1] = replace(_without_result(steps[-1]), is_last=True)
        order = sorted(range(len(steps)), key=lambda at: steps[at].depth)
        places: dict[int | None, int] = {old: new for new, old in enumerate(order)}
        is_whole = walk.branch is None and all(each.job.result_error is not _TOO_MUCH for each in steps)
        return [
            replace(steps[at], parent=places.get(steps[at].parent)) for at in order
        ], None if is_whole else FIRST_PAGE


def _id_of(job: JobRef) -> MessageId:
    return MessageId(job.log_index, job.number)


def _step_of(engine: BrokerEngine, seen: Seen) -> JobStep:
    branch, job, report = seen.branch, seen.job, JobReport(seen.state)
    if job is not None:
        report, result_count = Reports(engine, branch.steps.topic).overall(job)
        report = replace(report, result_error=_SEVERAL) if result_count > 1 else report
    return JobStep(
        topic=branch.steps.topic,
        id=branch.job.id,
        depth=branch.depth,
        position=branch.position,
        is_last=seen.is_last,
        is_final=branch.is_final,
        is_shared=branch.is_shared,
        partition_key=None if job is None else job.facts.key,
        published_ms=None if job is None else job.facts.published_ms,
        job=report,
    )


def _without_result(step: JobStep) -> JobStep:
    return replace(step, job=replace(step.job, result=None, result_error=_TOO_MUCH))
