"""`falconq wait` waits for a job's end, and prints its result."""

from typing import TYPE_CHECKING, Annotated

import typer

from falconq_cluster.cli.jobs.job_texts import print_traceback
from falconq_cluster.cli.shell.connection import Connection, Topic, with_connection
from falconq_cluster.cli.shell.output import (
    EXIT_JOB_FAILED,
    EXIT_NO_RESULT,
    EXIT_NOTHING,
    EXIT_UNKNOWN,
    print_json,
    warn,
)
from falconq_cluster.cli.shell.responses import job_fields, on_one_line, steps_fields

if TYPE_CHECKING:
    from collections.abc import Sequence

    from falconq_cluster.client import Client, JobInfo


@with_connection
def wait(
    topic: Topic,
    job_id: Annotated[str, typer.Argument(metavar="ID", help="Id of the job, such as 36.0.")],
    *,
    consumer: Annotated[str | None, typer.Option(metavar="NAME", help="Wait only for this consumer.")] = None,
    steps: Annotated[
        bool,
        typer.Option("--steps", help="Also wait for the steps that it forwards, and print the last ones' results."),
    ] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print the whole job, however it has ended.")] = False,
    connection: Connection,
) -> None:
    """Wait for a job to end, for up to --timeout, and print its result.

    Publish the job with --keep-outcome. The exit code is 1 if the job has not ended in time, 3 if it has failed, 4 if
    it has succeeded but its result is lost or ambiguous, and 75 if its outcome is not known.

    Examples:
        falconq wait exports 36.0 --timeout 10m
        falconq wait uploads 36.0 --steps
    """
    with connection.client() as client:
        print_result(client, topic, job_id, consumer=consumer, steps=steps, as_json=as_json)


def print_result(
    client: Client,
    topic: str,
    job_id: str,
    *,
    consumer: str | None = None,
    steps: bool,
    as_json: bool,
    seen: JobInfo | None = None,
) -> None:
    """Waits for the job, up to the client's timeout, and prints its result. Without one, ends the command.

    It does not wait if the job was `seen` to have succeeded.
    """
    from falconq_cluster.client import JobError, JobFailed, WaitTimeout
    from falconq_cluster.client.calls.waiting import ONE_CONSUMER

    last: Sequence[JobInfo]
    try:
        if steps:
            found = client.wait_for_steps(topic, job_id, consumer=consumer)
            whole, last = steps_fields(found), found.last_steps
        else:
            job = seen if seen and seen.status == "acked" else client.wait(topic, job_id, consumer=consumer)
            whole, last = job_fields(job), [job]
    except JobError as error:
        if as_json and error.job is not None:
            print_json(steps_fields(error.steps) if error.steps else job_fields(error.job))
        warn(str(error).replace(ONE_CONSUMER, ONE_CONSUMER.replace("consumer=", "--consumer ")))
        if isinstance(error, JobFailed):
            print_traceback(error.traceback, err=True)
            raise typer.Exit(EXIT_JOB_FAILED) from error
        raise typer.Exit(EXIT_NOTHING if isinstance(error, WaitTimeout) else EXIT_UNKNOWN) from error
    if as_json:
        print_json(whole)
    else:
        _print_results(last)


def _print_results(jobs: Sequence[JobInfo]) -> None:
    """Prints one line for each result."""
    from falconq_cluster.client.job_info import SHARED, job_name, why_no_result

    is_lost = False
    for job in jobs:
        if getattr(job, "shared", False):
            warn(f"{job_name(job)} {SHARED}")
            is_lost = True
        elif job.has_result:
            print_json(on_one_line(job.raw_result))
        else:
            warn(f"{job_name(job)} {why_no_result(job).replace('wait for its steps', '--steps waits for it')}")
            is_lost = is_lost or bool(job.result_count) or any(each.result_error for each in (job, *job.consumers))
    if is_lost:
        raise typer.Exit(EXIT_NO_RESULT)
