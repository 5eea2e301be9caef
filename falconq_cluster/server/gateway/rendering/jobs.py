"""The fields of a lookup that say what has become of a job, overall and for each consumer."""

from collections.abc import Callable
from typing import Annotated, Any

import msgspec

from falconq_cluster.common.times import rfc3339
from falconq_cluster.server.auth.caller import Caller
from falconq_cluster.server.broker.api.message import Asked, JobReport
from falconq_cluster.server.gateway.declarations import describe
from falconq_cluster.server.gateway.rendering.workers import WorkerAnswer, shown_worker
from falconq_cluster.server.machine.operations.delayed.waiting import NEVER_MS
from falconq_cluster.server.machine.views.job_states import ENDED, ORDER, Forwarded, JobState
from falconq_cluster.server.machine.views.pauses import PauseView
from falconq_cluster.server.machine.views.waiting_steps import Awaits


class JobDeadLetterAnswer(msgspec.Struct, frozen=True):
    """Where the dead letter of a job is."""

    topic: Annotated[str, describe("The dead-letter topic.")]
    id: Annotated[str, describe("Id of the dead letter in that topic.")]


class JobAddressAnswer(msgspec.Struct, frozen=True):
    """Names a job."""

    topic: Annotated[str, describe("Topic name; empty if the token has no role for it.")]
    id: Annotated[str, describe("The job's id.")]


class PauseAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """A pause that ends by itself."""

    until: Annotated[str, describe("When it ends.", format="date-time")]
    reason: Annotated[str | None, describe("The reason that was given; null without the role `consume`.")]
    partition_key: Annotated[str | None, describe("The paused key; null if the whole consumer is paused.")]


def shown_pause(pause: PauseView | None) -> PauseAnswer | None:
    return None if pause is None else PauseAnswer(rfc3339(pause.until_ms), pause.reason or None, pause.key)


class ForwardedAnswer(msgspec.Struct, frozen=True):
    """The next steps of a job."""

    topic: Annotated[str, describe("The topic to which it has forwarded them; empty if the token has no role for it.")]
    ids: Annotated[list[str], describe("Their ids in that topic, in the order of the forward.")]


ShownAwaits = Annotated[
    Awaits | None,
    describe(
        "It is `steps` for a final job that waits, `flow` for a job behind the flow that holds its unique key, and "
        "`answer` for an open question. Only a question has a due time."
    ),
]
ShownQuestion = Annotated[str | None, describe("The name of the question, while it awaits its answer.")]

FlowKey = Annotated[
    str | None, describe("The `uniqueKey` of the flow's first job; null without the role `consume` for its topic.")
]


class AskedAnswer(msgspec.Struct, frozen=True):
    """The question of a step."""

    name: Annotated[str, describe("Its name, which may be empty.")]
    answer: Annotated[
        msgspec.Raw | msgspec.UnsetType, describe("Its answer; absent while it is open, and after its timeout.")
    ] = msgspec.UNSET


ShownAsked = Annotated[
    AskedAnswer | None, describe("The step's question, also after its end; null without the role `consume`.")
]


class JobFields(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """What has become of a job."""

    status: Annotated[
        str,
        describe("The job's status. Overall, it is the first of this list that any consumer has.", enum=list(ORDER)),
    ]
    ended: Annotated[bool, describe("Whether the job has ended. Only a redrive, a seek or a new consumer revives it.")]
    ended_at: Annotated[str | None, describe("When it ended, if that is known.", format="date-time")]
    tries: Annotated[int | None, describe("Number of tries since the publish or last redrive, if it is known.")]
    next_try_at: Annotated[
        str | None, describe("When a `delayed` or `retrying` job can be delivered.", format="date-time")
    ]
    error: Annotated[str | None, describe("The last error that a worker has reported.")]
    traceback: Annotated[str | None, describe("The end of that error's traceback.")]
    reason: Annotated[str | None, describe("Why the job is `dead`, a step is `unknown`, or a final job is `skipped`.")]
    awaits: ShownAwaits
    question: ShownQuestion
    lease_expired: Annotated[bool, describe("Whether it is `retrying` or `dead` because its lease ran out.")]
    started_at: Annotated[
        str | None, describe("When its `running` or last delivery began, if that is known.", format="date-time")
    ]
    running_ms: Annotated[int | None, describe("For how long it has been `running`, in ms.")]
    worker: Annotated[WorkerAnswer | None, describe("The worker of that delivery, if it has named itself.")]
    duration_ms: Annotated[int | None, describe("How long the try that has `acked` it took, in ms.")]
    earlier_error: Annotated[str | None, describe("The last error of a job that is `acked` since.")]
    cancel_requested: Annotated[bool, describe("Whether it is `running`, and was cancelled.")]
    abandoned: Annotated[
        bool,
        describe(
            "Whether it is `skipped` because its consumer was moved past it or deleted, or because it is a final job "
            "after a failed step. That is no success."
        ),
    ]
    forwarded: Annotated[ForwardedAnswer | None, describe("The jobs that an `acked` job has forwarded, if it is kept.")]
    final_job: Annotated[JobAddressAnswer | None, describe("The final job that its forward has named.")]
    postponed_for: Annotated[str | None, describe("The reason that a worker has given for postponing it.")]
    replaced_by: Annotated[str | None, describe("Id of the job of its unique key for which it was `cancelled`.")]
    redrives: Annotated[int, describe("How often the job was redriven.")]
    current_id: Annotated[str, describe("Id of the job's latest message. A redrive makes a new one.")]
    dead_letter: Annotated[
        JobDeadLetterAnswer | None, describe("The dead letter of a `dead` job, while it is retained.")
    ]
    result_error: Annotated[str | None, describe("Why an `acked` job has no result, although its worker had one.")]
    result: Annotated[
        msgspec.Raw | msgspec.UnsetType,
        describe("The job's result: any JSON, null included. It is absent without one."),
    ] = msgspec.UNSET
    progress: Annotated[
        msgspec.Raw | msgspec.UnsetType,
        describe("The last progress that a worker has reported. It is absent without one."),
    ] = msgspec.UNSET


def shown_address(caller: Caller, topic: str, job_id: str) -> JobAddressAnswer:
    return JobAddressAnswer(topic if caller.sees(topic) else "", job_id)


def shown_asked(asked: Asked | None) -> AskedAnswer | None:
    if asked is None:
        return None
    return AskedAnswer(asked.name, msgspec.UNSET if asked.answer is None else msgspec.Raw(asked.answer.encode()))


def shown_forward(caller: Caller, forwarded: Forwarded) -> ForwardedAnswer | None:
    if (steps := forwarded.steps) is None:
        return None
    return ForwardedAnswer(steps.topic if caller.sees(steps.topic) else "", forwarded.ids)


def job_fields(
    caller: Caller, job: JobReport, show_forward: Callable[[Caller, Forwarded], ForwardedAnswer | None] = shown_forward
) -> dict[str, Any]:
    """Returns the values of `JobFields`."""
    state = job.state
    final = None if state.forwarded is None else state.forwarded.links.final
    return {
        "status": state.status,
        "ended": state.status in ENDED,
        "ended_at": shown_time(state.ended_ms),
        "tries": state.tries,
        "next_try_at": shown_time(state.due_ms),
        "error": state.error or None,
        "traceback": state.traceback or None,
        "reason": state.reason or None,
        "awaits": state.awaits,
        "question": state.question,
        "lease_expired": state.is_lease_expired,
        "started_at": shown_time(state.started_ms),
        "running_ms": state.running_ms,
        "worker": shown_worker(job.worker),
        "duration_ms": duration_ms(state),
        "earlier_error": state.earlier_error or None,
        "cancel_requested": state.is_cancelling,
        "abandoned": state.is_abandoned,
        "forwarded": None if state.forwarded is None else show_forward(caller, state.forwarded),
        "final_job": None if final is None else shown_address(caller, final.topic, final.id),
        "progress": msgspec.Raw(state.progress) if state.progress else msgspec.UNSET,
        "postponed_for": state.postponed_for or None,
        "replaced_by": state.successor or None,
        "redrives": state.redrive_count,
        "current_id": state.id,
        "dead_letter": None if state.dead_letter is None else JobDeadLetterAnswer(*state.dead_letter),
        "result_error": job.result_error or None,
        "result": msgspec.UNSET if job.result is None else msgspec.Raw(job.result),
    }


def duration_ms(state: JobState) -> int | None:
    """Returns how long the successful delivery took, or None if the job is not `acked` or the times are unknown.

    For any other status, the job may have ended long after its last delivery. For example, a job can be given up while
    it waits for a retry.
    """
    return (
        max(state.ended_ms - state.started_ms, 0)
        if state.status == "acked" and state.started_ms and state.ended_ms
        else None
    )


_FOR_TRACKER = (
    *("status", "id", "tries", "redrive_count", "started_ms", "due_ms", "ended_ms", "progress", "forwarded"),
    *("running_ms", "is_cancelling", "is_abandoned", "is_lease_expired", "successor", "awaits", "question"),
)
"""The fields that a token without the role `consume` may see. Errors and reasons are hidden: they quote messages."""


def for_tracker(job: JobReport) -> JobReport:
    """Keeps only what a token without the role `consume` may learn."""
    # The node writes these reasons, not a worker.
    reason = job.state.reason if job.state.status in ("unknown", "skipped") else ""
    state = JobState(consumer="", reason=reason, **{name: getattr(job.state, name) for name in _FOR_TRACKER})
    return JobReport(state, job.result, job.result_error)


def for_publisher(job: JobReport) -> JobReport:
    """Keeps only whether and until when the job waits, for a token without the role `track` that has changed it."""
    state = job.state
    return JobReport(JobState(consumer="", status=state.status, id=state.id, due_ms=state.due_ms), None, "")


def shown_time(time_ms: int | None) -> str | None:
    return rfc3339(time_ms) if time_ms and time_ms < NEVER_MS else None
