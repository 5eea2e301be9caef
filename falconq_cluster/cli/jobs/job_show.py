"""`falconq job show` looks up one job by its id or its unique key."""

from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer

from falconq_cluster.cli.jobs.flows import NO_ROLE, flow_of, show_progress
from falconq_cluster.cli.jobs.job_texts import (
    age_text,
    awaited_text,
    json_text,
    print_traceback,
    status_text,
    worker_text,
)
from falconq_cluster.cli.shell.connection import Connection, Topic, with_connection
from falconq_cluster.cli.shell.only_names import consumer_and_ids
from falconq_cluster.cli.shell.options import AsJson, KeyOwner
from falconq_cluster.cli.shell.output import EXIT_USAGE, counted, echo, print_json, stop, warn
from falconq_cluster.cli.shell.responses import steps_fields, stored_job
from falconq_cluster.cli.shell.tables import fields, table

if TYPE_CHECKING:
    from falconq_cluster.client import Client, FlowProgress, JobStep, JobSteps

_TOLD_FOR_EACH_CONSUMER = frozenset(
    {"tries", "nextTryAt", "error", "traceback", "reason", "leaseExpired", "startedAt", "runningMs", "worker"}
    | {"redrives", "currentId", "deadLetter", "result", "resultError", "endedAt"}
    | {"durationMs", "earlierError", "forwarded", "finalJob", "progress", "postponedFor", "replacedBy", "pause"}
)


@with_connection
def show_job(
    topic: Topic,
    consumer: Annotated[str | None, typer.Argument(metavar="CONSUMER", help="Show the job only for this one.")] = None,
    message_id: Annotated[str | None, typer.Argument(metavar="ID", help="Id of the job, such as 36.0.")] = None,
    *,
    unique_key: Annotated[str | None, typer.Option(help="Show the latest job of this key, instead of an id.")] = None,
    key: KeyOwner = None,
    steps: Annotated[bool, typer.Option("--steps", help="Show the job with all steps that it has forwarded.")] = False,
    after: Annotated[str | None, typer.Option(metavar="PAGE", help="With --steps, show this page of them.")] = None,
    progress: Annotated[bool, typer.Option("--progress", help="Only count the job's steps in each topic.")] = False,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Show one job, and for each consumer its status, tries, last error, worker and result.

    The first job of a flow begins with the flow's status, the cause of its failure and its open questions.

    Examples:
        falconq job show orders 36.0
        falconq job show uploads 36.0 --steps
        falconq job show reindex --unique-key doc-7 --key acme
    """
    from falconq_cluster.client.calls.building import path

    if message_id is None and unique_key is None:
        consumer, message_id = None, consumer
    with connection.client() as client:
        if message_id is None:
            consumer, ids = consumer_and_ids(client, topic, consumer, None)
            message_id = next(iter(ids), None)
        if (message_id is None) == (unique_key is None):
            raise stop("pass either the ID of a job or --unique-key", EXIT_USAGE)
        if message_id is None:
            message_id = client.unique_job(topic, str(unique_key), partition_key=key).id
        if progress:
            show_progress(client.flow_progress(topic, message_id, consumer=consumer), as_json=as_json)
            return
        if steps or after is not None:
            _show_steps(client.steps(topic, message_id, consumer=consumer, after=after), as_json=as_json)
            return
        target = path("v1", "topics", topic, "messages", message_id, consumer=consumer, partitionKey=key)
        found = client.ask(stored_job(target))
        flow = _visible_flow(client, topic, message_id, consumer) if found["keepOutcomeMs"] else None
    if as_json:
        print_json(found if flow is None else found | {"flow": flow})
        return
    if flow is not None:
        show_progress(flow, as_json=False)
        echo("", "first job:")
    _show_one(found)


def _visible_flow(client: Client, topic: str, job_id: str, consumer: str | None) -> FlowProgress | None:
    from falconq_cluster.client.errors import Forbidden

    try:
        return flow_of(client, topic, job_id, consumer)
    except Forbidden as refusal:
        warn(f"this is only the first job of a flow, whose status can't be shown: {refusal}")
        return None


def _show_one(found: dict[str, Any]) -> None:
    consumers, following = found.pop("consumers"), found.pop("next")
    hidden = {
        "ended",
        "resultCount",
        "hasMessage",
        "abandoned",
        "cancelRequested",
        *(_TOLD_FOR_EACH_CONSUMER if consumers else ()),
    }
    hidden |= {"state", "deliveries", "awaits", "question"}
    if wait := _wait_fields(found):
        hidden |= {"nextTryAt", "dueAt", "reason"}
    found["status"] = _status(found)
    if found.get("jobId") == found["id"]:
        hidden.add("jobId")
    for name in ("forwardedBy", "firstJob"):
        if earlier := found.get(name):
            found[name] = f"{earlier['id']} in topic {earlier['topic']}"
    if absence := _why_no_message(found, sees_consumers=bool(consumers)):
        found["message"] = f"none is shown: {absence}"
    fields({name: value for name, value in found.items() if value is not None and name not in hidden} | wait)
    if consumers:
        echo("")
        rows = [
            (
                each["consumer"],
                _status(each),
                each["tries"],
                each["ahead"],
                each.get("waitsFor"),
                each.get("nextTryAt") or each["leaseExpiresAt"] or each["dueAt"],
            )
            for each in consumers
        ]
        table(("consumer", "status", "tries", "ahead", "waits for", "until"), rows, shorten=("consumer",))
    for each in consumers:
        if details := _details(each):
            echo("")
            fields({"consumer": each["consumer"], **details})
            print_traceback(each.get("traceback"))
    if following is not None:
        warn(f"the list has only the first {len(consumers)} consumers")


def _status(job: dict[str, Any]) -> str:
    if job.get("awaits") and job.get("abandoned"):
        return f"{job['status']} (blocked)"
    flags = {"abandoned": job.get("abandoned", False), "cancel_requested": job.get("cancelRequested", False)}
    return status_text(job["status"], **flags)


def _wait_fields(job: dict[str, Any]) -> dict[str, str]:
    """Returns what a job of a flow waits for and since when, or nothing for any other job."""
    if (awaited := awaited_text(job.get("awaits"), job.get("question"), job.get("reason"))) is None:
        return {}
    wait = {"waits for": awaited, "waiting since": job["publishedAt"], "times out at": job["nextTryAt"]}
    return {name: value for name, value in wait.items() if value is not None}


def _why_no_message(found: dict[str, Any], *, sees_consumers: bool) -> str | None:
    """Returns why the job has no message to show, or None if it has one."""
    if found["hasMessage"]:
        return None
    return "it is no longer stored" + ("" if sees_consumers else ", or the token lacks the role consume")


def _show_steps(found: JobSteps, *, as_json: bool) -> None:
    if as_json:
        print_json(steps_fields(found))
        return
    fields({"status": found.status})
    echo("")
    rows = [
        (
            each.topic,
            each.id,
            None if each.parent is None else found.steps[each.parent].id,
            _step_status(each),
            each.tries,
            json_text(each.raw_progress),
            json_text(each.raw_result) or each.result_error,
            None if each.awaits else _step_error(each),
        )
        for each in found.steps
    ]
    columns = ("topic", "id", "forwarded by", "status", "tries", "progress", "result", "error")
    table(columns, rows, shorten=("topic", "progress", "result", "error"))
    if found.following is not None:
        warn(f"steps or results are left out; read on with --after {found.following}")
    elif found.truncated:
        warn(f"the list has only the first {len(found.steps)} steps; the nodes' job_steps_max limits it")


def _step_status(step: JobStep) -> str:
    if awaited := awaited_text(step.awaits, step.question, step.reason):
        return f"waits for {awaited} since {step.published_at}"
    return status_text(step.status, abandoned=step.abandoned, cancel_requested=step.cancel_requested)


def _step_error(step: JobStep) -> str | None:
    return (step.reason if step.reason != "maxDeliveries" else None) or step.error or step.reason


def _details(job: dict[str, Any]) -> dict[str, object]:
    """Returns the details that the table of consumers omits. The error is last, as its traceback is printed next."""
    from falconq_cluster.client.job_info import WorkerName

    letter, count = job.get("deadLetter"), job.get("redrives")
    later, earlier = job.get("forwarded"), job.get("earlierError")
    final = job.get("finalJob")
    details = {
        "worker": worker_text(msgspec.convert(job.get("worker"), WorkerName | None)),
        "running for": age_text(job.get("runningMs")),
        "ran for": age_text(job.get("durationMs")),
        "progress": job.get("progress"),
        "lease": "expired before its worker settled it" if job.get("leaseExpired") else None,
        "redriven": f"{counted(count, 'time')}, last as {job.get('currentId')}" if count else None,
        "ended at": job.get("endedAt"),
        "forwarded": later
        and f"{counted(len(later['ids']), 'job')} to topic {later['topic'] or NO_ROLE}; --steps shows them",
        "postponed for": job.get("postponedFor"),
        "paused": (pause := job.get("pause")) and f"until {pause['until']}: {pause['reason'] or 'no reason was given'}",
        "replaced by": job.get("replacedBy"),
        "final job": final and f"{final['id']} in topic {final['topic'] or NO_ROLE}",
        "result": job.get("result"),
        "no result": job.get("resultError"),
        "dead letter": letter and f"{letter['id']} in topic {letter['topic']}",
        "reason": job.get("reason"),
        "earlier error" if job.get("leaseExpired") or earlier else "error": job.get("error") or earlier,
    }
    return {name: value for name, value in details.items() if value is not None}
