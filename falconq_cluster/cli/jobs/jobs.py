"""`falconq job` shows and lists jobs, and retries, answers, gives up, cancels or deletes them."""

import time
from collections.abc import Iterable, Iterator
from enum import StrEnum
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Annotated

import typer

from falconq_cluster.cli.jobs import flows
from falconq_cluster.cli.jobs.dead_jobs import DeadJobs
from falconq_cluster.cli.jobs.job_answer import answer_job
from falconq_cluster.cli.jobs.job_show import show_job
from falconq_cluster.cli.jobs.job_texts import age_text, awaited_text, json_text, stop_if_failed, worker_text
from falconq_cluster.cli.shell.connection import Connection, OptionalConsumer, Topic, with_connection
from falconq_cluster.cli.shell.help import App
from falconq_cluster.cli.shell.only_names import consumer_and_ids, consumer_of, require_name
from falconq_cluster.cli.shell.options import AsJson, ErrorFilter, KeyFilter, Yes
from falconq_cluster.cli.shell.output import EXIT_USAGE, confirm, counted, print_json, show, stop, warn
from falconq_cluster.cli.shell.responses import job_fields
from falconq_cluster.cli.shell.tables import table

if TYPE_CHECKING:
    from falconq_cluster.client import Changed, Client, ListedJob
    from falconq_cluster.client.job_info import ListedStatus

app = App(help="List, show, retry, answer, give up, cancel and delete jobs.")
RATE_STEPS = 10
"""A retry at a rate sends up to this many requests a second."""


class Status(StrEnum):
    """The statuses by which jobs are listed."""

    RETRYING = "retrying"
    RUNNING = "running"
    WAITING = "waiting"
    DELAYED = "delayed"
    DEAD = "dead"
    ACKED = "acked"


def _value_of(status: Status | None) -> ListedStatus | None:
    return None if status is None else status.value


COLUMNS = {
    Status.RETRYING: ("tries", "next try", "error"),
    Status.RUNNING: ("tries", "running for", "worker", "progress"),
    Status.WAITING: ("priority", "published at"),
    Status.DELAYED: ("priority", "due at"),
    Status.DEAD: ("tries", "reason", "error"),
    Status.ACKED: ("tries", "ended at", "ran for", "worker"),
}
Ids = Annotated[list[str] | None, typer.Argument(metavar="ID", help="Id of a job, such as 36.0.")]
Selection = Annotated[Status | None, typer.Option(help="Take all jobs with this status, instead of ids.")]


@app.command("list")
@with_connection
def list_jobs(
    topic: Topic,
    consumer: OptionalConsumer = None,
    *,
    status: Annotated[Status, typer.Option(help="List the jobs with this status.")] = Status.RETRYING,
    key: KeyFilter = None,
    error: ErrorFilter = None,
    count: Annotated[int, typer.Option("--max", min=1, help="List up to this many jobs.")] = 100,
    as_json: Annotated[bool, typer.Option("--json", help="Print each job as a line of JSON.")] = False,
    connection: Connection,
) -> None:
    """List a consumer's jobs with one status, by default those that wait for a retry.

    Only jobs whose outcome is kept are listed as acked.

    Examples:
        falconq job list webhooks --key acme
        falconq job list webhooks sender --status running
    """
    with connection.client() as client:
        consumer = consumer_of(client, topic, consumer)
        found = list(islice(client.jobs(topic, consumer, status.value, partition_key=key, error=error), count + 1))
    if as_json:
        for job in found[:count]:
            print_json(job_fields(job))
    else:
        is_redriven = any(job.job_id != job.id for job in found[:count])
        is_awaiting = any(job.awaits for job in found[:count])
        columns = ("id", *["job id"] * is_redriven, "key", *COLUMNS[status], *["waits for"] * is_awaiting, "message")
        rows = [[cells[name] for name in columns] for cells in map(_cells, found[:count])]
        table(columns, rows, shorten=("key", "reason", "error", "progress", "message"))
    if len(found) > count:
        warn(f"more jobs are {status.value}; raise --max to list them")


def _cells(job: ListedJob) -> dict[str, object]:
    return {
        "id": job.id,
        "job id": job.job_id,
        "key": job.partition_key,
        "priority": job.priority,
        "published at": job.published_at,
        "tries": job.tries,
        "next try": job.next_try_at,
        "due at": job.next_try_at,
        "waits for": awaited_text(job.awaits, job.question, job.reason),
        "running for": age_text(job.running_ms),
        "worker": worker_text(job.worker),
        "reason": job.reason,
        "error": job.error,
        "ended at": job.ended_at,
        "ran for": age_text(job.duration_ms),
        "progress": " ".join(filter(None, (json_text(job.raw_progress), "(cancel requested)" * job.cancel_requested))),
        "message": json_text(job.raw) if job.has_message else "(no longer stored)",
    }


app.command("show")(show_job)
app.command("answer")(answer_job)


@app.command()
@with_connection
def retry(
    topic: Topic,
    consumer: OptionalConsumer = None,
    ids: Ids = None,
    *,
    unique_key: Annotated[str | None, typer.Option(help="Retry the flow of this key's latest job.")] = None,
    status: Selection = None,
    key: KeyFilter = None,
    error: ErrorFilter = None,
    rate: Annotated[int | None, typer.Option(min=1, help="Retry up to this many jobs per second.")] = None,
    yes: Yes = False,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Deliver retrying, delayed or dead jobs now. A dead job returns to this consumer alone.

    A unique key, or the id of a flow's first job, means all dead steps of that flow. A blocked final job that you name
    by its id runs without its failed steps.
    With --rate, the command runs until it has retried the last job. If you interrupt it, the rest stay as they are.
    --status delayed leaves out jobs that wait for a flow or an answer.
    A question that you name by its id times out.

    Examples:
        falconq job retry webhooks 36.0
        falconq job retry webhooks sender --status dead --key acme
        falconq job retry webhooks --status dead --rate 50
        falconq job retry uploads --unique-key doc-7
    """
    if unique_key is not None and (consumer, status, error, rate) != (None, None, None, None):
        raise stop("--unique-key retries one flow, so pass only the topic and --key with it", EXIT_USAGE)
    with connection.client() as client:
        if unique_key is not None:
            job_id = client.unique_job(topic, unique_key, partition_key=key).id
            if flows.flow_of(client, topic, job_id) is not None:
                changed = flows.retry_flow(client, topic, job_id)
            else:
                changed = client.retry_jobs(topic, consumer_of(client, topic, None), [job_id])
        else:
            consumer, ids = consumer_and_ids(client, topic, consumer, ids)
            _check_selection(ids, status, key, error)
            consumer = consumer_of(client, topic, consumer)
            ids = ids or _selected(
                client, topic, consumer, status, key, error, verb="Retry", yes=yes, spares_awaiting=True
            )
            parts = [ids] if rate is None else _paced(ids, rate)
            changed = _retry(client, topic, consumer, parts, status, DeadJobs(client, topic, consumer, key, error))
    show(changed, as_json=as_json, text=f"retried {counted(changed.count, 'job')}")
    stop_if_failed(changed.failed, "retried")


def _retry(
    client: Client, topic: str, consumer: str, parts: Iterable[list[str]], status: Status | None, dead_jobs: DeadJobs
) -> Changed:
    from falconq_cluster.client.answers import Changed

    count, failed = 0, []
    for part in parts:
        changed = client.retry_jobs(topic, consumer, part, status=_value_of(status))
        if status in (None, Status.DEAD):
            changed = dead_jobs.retry_unknown(changed)
        if status is None:
            changed = flows.with_flows(client, topic, changed, partial(flows.retry_flow, client, topic))
        count += changed.count
        failed += changed.failed
    return Changed(count, failed)


def _paced(ids: list[str], rate: int) -> Iterator[list[str]]:
    """Yields the ids in parts, at most `rate` a second. No burst makes up for the time that a slow request has lost."""
    size, due_s = max(rate // RATE_STEPS, 1), 0.0
    for start in range(0, len(ids), size):
        time.sleep(max(due_s - time.monotonic(), 0))
        due_s = time.monotonic() + size / rate
        yield ids[start : start + size]


@app.command("give-up")
@with_connection
def give_up(
    topic: Topic,
    consumer: OptionalConsumer = None,
    ids: Ids = None,
    *,
    status: Selection = None,
    key: KeyFilter = None,
    error: ErrorFilter = None,
    reason: Annotated[str | None, typer.Option(help="The reason that the dead letters show.")] = None,
    yes: Yes = False,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Make jobs dead letters now, instead of retrying them.

    Examples:
        falconq job give-up webhooks 36.0
        falconq job give-up webhooks sender --status retrying --key acme --reason 'account closed'
    """
    with connection.client() as client:
        consumer, ids = consumer_and_ids(client, topic, consumer, ids)
        _check_selection(ids, status, key, error)
        require_name(consumer, "consumer", yes=yes and not ids)
        consumer = consumer_of(client, topic, consumer)
        ids = ids or _selected(client, topic, consumer, status, key, error, verb="Give up", yes=yes)
        changed = client.give_up_jobs(topic, consumer, ids, reason=reason, status=_value_of(status))
    show(changed, as_json=as_json, text=f"gave up {counted(changed.count, 'job')}")
    stop_if_failed(changed.failed, "given up")


@app.command()
@with_connection
def cancel(
    topic: Topic,
    consumer: OptionalConsumer = None,
    ids: Ids = None,
    *,
    unique_key: Annotated[
        str | None, typer.Option(help="Cancel this key's flow and its waiting job, for all consumers. Name none.")
    ] = None,
    steps: Annotated[
        bool, typer.Option("--steps", help="Cancel one kept job with all its steps, for all consumers. Name none.")
    ] = False,
    status: Selection = None,
    key: KeyFilter = None,
    error: ErrorFilter = None,
    yes: Yes = False,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """End jobs without a retry or a dead letter.

    The worker of a running job is told to stop, but the job may succeed if its handler does not see that. A message
    that was published with a delay, and is not due yet, is cancelled for all consumers. A unique key, or the id of a
    flow's first job, means that whole flow.

    Examples:
        falconq job cancel exports 36.0
        falconq job cancel exports exporter --status waiting --key acme
        falconq job cancel reindex --unique-key doc-7
    """
    if steps:
        if consumer is None or ids or (unique_key, status, error) != (None, None, None):
            raise stop("--steps cancels one job for all consumers, so pass only the topic and its id", EXIT_USAGE)
        with connection.client() as client:  # With --steps, the argument `consumer` holds the job's id.
            flows.cancel_and_show(client, topic, consumer, key, as_json=as_json)
        return
    if unique_key is not None:
        if (consumer, status, error) != (None, None, None):
            raise stop("--unique-key cancels for all consumers, so pass only the topic and --key with it", EXIT_USAGE)
        with connection.client() as client:
            flows.cancel_key(client, topic, unique_key, key, as_json=as_json)
        return
    with connection.client() as client:
        consumer, ids = consumer_and_ids(client, topic, consumer, ids)
        _check_selection(ids, status, key, error)
        require_name(consumer, "consumer", yes=yes and not ids)
        consumer = consumer_of(client, topic, consumer)
        ids = ids or _selected(client, topic, consumer, status, key, error, verb="Cancel", yes=yes)
        changed = client.cancel_jobs(topic, consumer, ids, status=_value_of(status))
        if status is None:
            changed = flows.with_flows(client, topic, changed, partial(flows.cancel_flow, client, topic))
    note = "; a running job ends when its worker stops" if changed.count and status in (None, Status.RUNNING) else ""
    show(changed, as_json=as_json, text=f"cancelled {counted(changed.count, 'job')}{note}")
    stop_if_failed(changed.failed, "cancelled")


@app.command()
@with_connection
def delete(
    topic: Topic,
    consumer: OptionalConsumer = None,
    ids: Ids = None,
    *,
    status: Annotated[Status | None, typer.Option(metavar="dead", help="Take all dead jobs, instead of ids.")] = None,
    key: KeyFilter = None,
    error: ErrorFilter = None,
    is_all: Annotated[
        bool, typer.Option("--all", help="Delete the dead jobs of all consumers, also of deleted ones. Name none.")
    ] = False,
    yes: Yes = False,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Delete dead jobs for good.

    Examples:
        falconq job delete webhooks 36.0
        falconq job delete webhooks sender --status dead --key acme
        falconq job delete webhooks --all
    """
    if status not in (None, Status.DEAD):
        raise stop("only dead jobs can be deleted; 'falconq job cancel' ends jobs that have not finished", EXIT_USAGE)
    if is_all and (consumer, key, error) != (None, None, None):
        raise stop("--all deletes the dead jobs of all consumers, so pass only the topic with it", EXIT_USAGE)
    if not is_all and (consumer, status) == (None, None):
        raise stop("pass the ids of dead jobs, or --status dead with its filters, or --all", EXIT_USAGE)
    with connection.client() as client:
        if is_all:
            confirm(f"Delete all dead jobs of topic {topic}?", yes=yes)
            changed = client.purge_dead_letters(topic)
        else:
            consumer, ids = consumer_and_ids(client, topic, consumer, ids)
            _check_selection(ids, status, key, error, example=Status.DEAD)
            require_name(consumer, "consumer", yes=yes and not ids)
            consumer = consumer_of(client, topic, consumer)
            dead_jobs = DeadJobs(client, topic, consumer, key, error)
            letters = dead_jobs.named(ids) if ids else dead_jobs.all()
            if letters:
                confirm(f"Delete {counted(len(letters), 'dead job')} of consumer {topic}/{consumer}?", yes=yes)
            changed = dead_jobs.delete(letters, ids)
    show(changed, as_json=as_json, text=f"deleted {counted(changed.count, 'dead job')}")
    stop_if_failed(changed.failed, "deleted")


def _check_selection(
    ids: list[str] | None,
    status: Status | None,
    key: str | None,
    error: str | None,
    *,
    example: Status = Status.RETRYING,
) -> None:
    if ids and (status, key, error) != (None, None, None):
        raise stop("pass either ids, or --status with its filters", EXIT_USAGE)
    if status is Status.ACKED:
        raise stop("jobs that are acked have succeeded, and can't be changed; select another --status", EXIT_USAGE)
    if not ids and status is None:
        raise stop(f"pass the ids of jobs, or select them with --status, such as --status {example}", EXIT_USAGE)


def _selected(
    client: Client,
    topic: str,
    consumer: str,
    status: Status | None,
    key: str | None,
    error: str | None,
    *,
    verb: str,
    yes: bool,
    spares_awaiting: bool = False,
) -> list[str]:
    """Returns the ids of all matching jobs, after asking for confirmation.

    All are listed before any is changed, because a retried job that fails again would return to the list.
    """
    listed = client.jobs(topic, consumer, _value_of(status), partition_key=key, error=error)
    jobs = [(job.id, job.awaits) for job in listed]
    ids = [job_id for job_id, awaits in jobs if not (awaits and spares_awaiting)]
    if spared_count := len(jobs) - len(ids):
        warn(f"left out {counted(spared_count, 'job')}, because each waits for an answer or for its flow")
    if ids:
        confirm(f"{verb} {counted(len(ids), f'{status} job')} of consumer {topic}/{consumer}?", yes=yes)
    return ids
