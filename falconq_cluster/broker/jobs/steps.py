"""Looks up a kept job together with its steps: the jobs that it has forwarded, and those that they have forwarded.

Rules (P25):
- The acknowledgement that ends a step stores its later steps, so a walk never sees a step end without seeing them.
- Each walk follows a confirmation of this node's state, and other work runs between its parts.
- A step that can't be followed is `unknown`, and so is the whole, unless another step is pending or has failed.
  Its `reason` says why.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from falconq_cluster.broker.api.message import JobReport, JobStep, JobSteps, LookupRequest, MessageId
from falconq_cluster.broker.async_engine import AsyncEngine
from falconq_cluster.broker.engine import BrokerEngine
from falconq_cluster.broker.jobs.lookups import Lookups
from falconq_cluster.broker.jobs.reports import Reports, check_known, consumer_not_found, has_consumer
from falconq_cluster.errors import FalconQError
from falconq_cluster.machine.format.job_rows import Steps
from falconq_cluster.machine.operations.homes import misplaced
from falconq_cluster.machine.views.jobs import ENDED, JobState, JobView, rank_of

STEP_JOBS, STEP_CONSUMERS = 10, 100
"""Other work runs after this many jobs were read, or their states for this many consumers."""
_GONE = "topic_not_found", "message_not_found", "consumer_not_found", "wrong_shard"
_UNKNOWN = JobState(consumer="", status="unknown", id="")
_TOO_MUCH = "the results of the steps are too large for one response; look this step up by its id"
_SEVERAL = "several consumers have a result; name one of them as the consumer"
_MOVED = "its topic has moved to another shard than the first step's, so look this step up by its own topic and id"
_DELETED = "its topic was deleted"
_FORGOTTEN = "its keepOutcomeMs is over, which counts from the end of each step, or its outcome was deleted"


class StepLookups:
    """The lookups of steps of one node."""

    def __init__(
        self, engine: BrokerEngine, waits: AsyncEngine, lookups: Lookups, confirm_read: Callable[[int], Awaitable[None]]
    ) -> None:
        self._engine, self._waits, self._lookups, self._confirm_read = engine, waits, lookups, confirm_read

    async def look_up(self, request: LookupRequest, check_topic: Callable[[str], None]) -> JobSteps:
        """Returns the steps once all have ended, or else when the wait is over. Raises: FalconQError.

        `check_topic` raises if the caller may not look up the jobs of a topic.
        """
        clock = self._engine.clock
        began_ms = clock.monotonic_ms()
        timeout_ms = request.deadline_ms - began_ms
        until_ms = began_ms + (request.wait_ms if request.wait is None else request.wait.left_ms(request.wait_ms))
        while True:
            await self._confirm_read(clock.monotonic_ms() + timeout_ms)
            found = await self._walk(request, check_topic)
            pending = [(each.topic, each.id) for each in found.steps if each.job.state.status not in ENDED]
            if not pending or clock.monotonic_ms() >= until_ms or self._lookups.is_cut_short(request):
                return found
            del found  # The results must not stay in memory during the wait.
            for topic, job in pending:
                if (now_ms := clock.monotonic_ms()) >= until_ms or self._lookups.is_cut_short(request):
                    break
                wait_ms, deadline_ms = request.wait_ms - (now_ms - began_ms), now_ms + timeout_ms
                await self._wait(replace(self._of_step(request, topic, job), wait_ms=wait_ms, deadline_ms=deadline_ms))

    async def _wait(self, request: LookupRequest) -> None:
        try:
            await self._lookups.look_up(request)
        except FalconQError as error:
            if error.code.code not in _GONE:
                raise
        await self._waits.rest(0)

    def _of_step(self, request: LookupRequest, topic: str, job: str) -> LookupRequest:
        """The consumer that the request names applies to each topic that has one of this name."""
        has_consumer = request.consumer is not None and self._engine.views().consumer_exists(topic, request.consumer)
        consumer = request.consumer if has_consumer else None
        return replace(request, topic=topic, id=MessageId.of(job), consumer=consumer, limit=1, is_only_kept=True)

    async def _walk(self, request: LookupRequest, check_topic: Callable[[str], None]) -> JobSteps:
        first, no_consumer = self._first(request)
        room, bytes_left = self._engine.limits.job_steps_max - 1, self._engine.limits.pull_bytes_max
        left: deque[tuple[Steps | None, str, int | None]] = deque([(None, str(request.id), None)])
        steps: list[JobStep] = []
        # Each forward, which may have acknowledged many jobs, with the part of its steps that had room.
        followed: dict[Steps, Steps] = {}
        state_count = 0
        while left:
            source, job_id, parent = left.popleft()
            topic = request.topic if source is None else source.topic
            check_topic(topic)
            job, why_unknown = (first, "") if source is None else self._later(request, source, job_id)
            if no_consumer and request.consumer and self._engine.views().consumer_exists(topic, request.consumer):
                no_consumer = None
            later = [] if job is None else [each.steps for each in job.consumers if each.steps is not None]
            for each in (each for each in later if each not in followed):
                part = followed[each] = replace(each, count=min(each.count, room))
                left.extend((each, step, len(steps)) for step in part.ids)
                room -= part.count
            unknown = JobReport(replace(_UNKNOWN, id=job_id, reason=why_unknown))
            step_report = unknown if job is None else self._report(topic, job)
            if (own := step_report.state.steps) is not None:
                step_report = replace(step_report, state=replace(step_report.state, steps=followed[own]))
            bytes_left -= len(step_report.result or b"")
            if bytes_left < 0 and step_report.result is not None:
                step_report = replace(step_report, result=None, result_error=_TOO_MUCH)
            shown = JobStep(topic=topic, id=job_id, parent=parent, is_last=not later, job=step_report)
            steps.append(
                shown
                if job is None
                else replace(shown, partition_key=job.facts.key, published_ms=job.facts.published_ms)
            )
            state_count += 0 if job is None else len(job.consumers)
            if not len(steps) % STEP_JOBS or state_count >= STEP_CONSUMERS:
                state_count = 0
                await self._waits.rest(0)
        is_truncated = any(whole != part for whole, part in followed.items())
        worst = min([*(each.job.state for each in steps), *[_UNKNOWN] * is_truncated], key=_rank_of_step)
        if no_consumer is not None and worst.status == "acked":
            raise no_consumer  # The success of other consumers must not pass for that of this one.
        return JobSteps(
            status=worst.status, steps=steps, is_truncated=is_truncated, index=self._engine.raft.applied_index
        )

    def _report(self, topic: str, job: JobView) -> JobReport:
        report, result_count = Reports(self._engine, topic).overall(job)
        return replace(report, result_error=_SEVERAL) if result_count > 1 else report

    def _first(self, request: LookupRequest) -> tuple[JobView, FalconQError | None]:
        """Returns the job, and an error if its topic lacks the request's consumer, which a later step's may have.

        Raises: FalconQError, if the topic has moved, or the job's outcome is not kept.
        """
        if (refused := misplaced(self._engine.views().state, request.topic)) is not None:
            raise FalconQError(refused.code, refused.detail)
        request, no_consumer = replace(request, is_only_kept=True), None
        job = self._lookups.follow(request)
        if job is not None and not has_consumer(self._engine.views(), request, job):
            request, no_consumer = replace(request, consumer=None), consumer_not_found(request)
            job = self._lookups.follow(request)
        job = check_known(self._engine.views(), request, job)
        if not job.facts.published_ms:
            text = f"job {request.id} was published before all nodes had release 0.5.0, so its steps are not known"
            raise FalconQError("precondition_failed", text)
        return job, no_consumer

    def _later(self, request: LookupRequest, source: Steps, job_id: str) -> tuple[JobView | None, str]:
        """Returns the step, or None and the reason."""
        state = self._engine.views().state
        if (refused := misplaced(state, source.topic)) is not None and refused.code != "wrong_shard":
            raise FalconQError(refused.code, refused.detail)
        topic = state.topics.get(source.topic)
        if refused is not None or topic is None or topic.receipt_number != source.topic_number:
            return None, _DELETED if refused is None else _MOVED
        return self._lookups.follow(self._of_step(request, source.topic, job_id)), _FORGOTTEN


def _rank_of_step(state: JobState) -> int:
    """A step that no consumer was meant to run is no success either."""
    return rank_of(replace(state, is_abandoned=state.status == "skipped"))
