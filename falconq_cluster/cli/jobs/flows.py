"""Shows, retries and cancels a job's whole flow, for the commands of `falconq job`."""

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from falconq_cluster.cli.jobs.job_texts import awaited_text
from falconq_cluster.cli.shell.output import EXIT_REFUSED, counted, echo, print_json, show, stop, warn
from falconq_cluster.cli.shell.responses import Outcome, show_outcome, with_outcome
from falconq_cluster.cli.shell.tables import fields, table

if TYPE_CHECKING:
    from falconq_cluster.client import Cause, Changed, Client, FlowProgress, OpenQuestion

NO_ROLE = "(no role for it)"


def flow_of(client: Client, topic: str, job_id: str, consumer: str | None = None) -> FlowProgress | None:
    """Returns the flow of a first job that has steps or waits behind a flow, or else None.

    Raises: Forbidden if the token may see the job, but not its steps.
    """
    from falconq_cluster.client.errors import ConsumerNotFound, Forbidden, MessageNotFound, PreconditionFailed

    with suppress(ConsumerNotFound, MessageNotFound, PreconditionFailed):
        try:
            job = client.job(topic, job_id)
        except Forbidden:
            return None
        has_steps = any(each.forwarded or each.final_job for each in (job, *job.consumers))
        if (has_steps or job.awaits == "flow") and job.forwarded_by is None:
            return client.flow_progress(topic, job_id, consumer=consumer)
    return None


def show_progress(found: FlowProgress, *, as_json: bool) -> None:
    if as_json:
        print_json(found)
        return
    summary = {
        "flow": found.flow_status,
        "cause": None if found.cause is None else cause_text(found.cause),
        "cancellation": found.cancellation,
        "no result": found.result_error,
    }
    fields({name: value for name, value in summary.items() if value is not None})
    for question in found.open_questions:
        echo("")
        fields(_question_fields(question))
    echo("")
    rows = [(each.topic or NO_ROLE, each.total, each.succeeded, each.failed, each.unknown) for each in found.stages]
    table(("topic", "steps", "succeeded", "failed", "unknown"), rows, shorten=("topic",))


def cause_text(cause: Cause) -> str:
    detail = "" if cause.failure == cause.status else f": {cause.failure}"
    return f"job {cause.id} in topic {cause.topic or NO_ROLE} is {cause.status}{detail}"


def _question_fields(question: OpenQuestion) -> dict[str, object]:
    shown: dict[str, object] = {
        "waits for": awaited_text("answer", question.name, None),
        "question": f"{question.id} in topic {question.topic or NO_ROLE}",
        "times out at": question.times_out_at,
    }
    return shown if question.error is None else shown | {"asked again": question.error}


def with_flows(client: Client, topic: str, changed: Changed, act: Callable[[str], Changed]) -> Changed:
    """Applies `act` to the refused ids that name flows. The first job of a flow has succeeded once it has steps."""
    from falconq_cluster.client import Changed

    count, failed = changed.count, []
    for refused in changed.failed:
        of_flow = act(refused.id) if flow_of(client, topic, refused.id) else Changed(0, [refused])
        count += of_flow.count
        failed += of_flow.failed
    return Changed(count, failed)


def retry_flow(client: Client, topic: str, job_id: str) -> Changed:
    from falconq_cluster.client.errors import PreconditionFailed

    try:
        changed = client.retry_flow(topic, job_id)
    except PreconditionFailed as error:
        return _refused(job_id, error.message)
    if changed.count or changed.failed:
        return changed
    progress = client.flow_progress(topic, job_id)
    cause = "" if progress.cause is None else f"; {cause_text(progress.cause)}"
    return _refused(job_id, f"its flow has no dead job to retry, and its status is {progress.flow_status}{cause}")


def _cancelled(client: Client, topic: str, job_id: str | None = None, **keys: str | None) -> Outcome[FlowProgress]:
    from falconq_cluster.client.calls import jobs

    return client.ask(with_outcome(jobs.cancel_flow(topic, job_id, **keys)))


def cancel_and_show(client: Client, topic: str, job_id: str, partition_key: str | None, *, as_json: bool) -> None:
    progress, unchanged = _cancelled(client, topic, job_id, partition_key=partition_key)
    if unchanged is not None:
        warn(f"nothing was changed, because {unchanged}")
    show_progress(progress, as_json=as_json)


def cancel_flow(client: Client, topic: str, job_id: str) -> Changed:
    from falconq_cluster.client import Changed

    progress, unchanged = _cancelled(client, topic, job_id)
    if progress.flow_status == "succeeded":
        return _refused(job_id, "its flow has succeeded")
    if unchanged is not None:
        warn(f"job {job_id} was not changed, because {unchanged}")
    return Changed(int(unchanged is None), [])


def cancel_key(client: Client, topic: str, unique_key: str, partition_key: str | None, *, as_json: bool) -> None:
    """Cancels the key's flow and its waiting jobs. The latter need no kept outcome, and only the role `publish`."""
    from falconq_cluster.client.errors import AlreadyDelivered, Forbidden, MessageNotFound

    refusal = None
    try:
        client.cancel_unique_job(topic, unique_key, partition_key=partition_key)
    except (AlreadyDelivered, Forbidden, MessageNotFound) as error:
        refusal = error
    step_count = 0
    try:
        flow, unchanged = _cancelled(client, topic, unique_key=unique_key, partition_key=partition_key)
    except Forbidden, MessageNotFound:
        if refusal is not None:
            raise refusal from None
    else:
        if flow.flow_status == "succeeded" and refusal is not None:
            raise stop("nothing was cancelled, because the key's latest job has succeeded", EXIT_REFUSED)
        if unchanged is not None and refusal is not None:
            show_outcome(Outcome({"count": 0, "failed": []}, unchanged), as_json=as_json, text="")
            return
        step_count = 0 if unchanged else flow.total - 1
    text = f"cancelled 1 job with its {counted(step_count, 'step')}" if step_count else "cancelled 1 job"
    show({"count": 1, "failed": []}, as_json=as_json, text=text)


def _refused(job_id: str, detail: str) -> Changed:
    from falconq_cluster.client.answers import Changed, FailedJob

    return Changed(0, [FailedJob(job_id, "precondition_failed", detail)])
