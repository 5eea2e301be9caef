"""Describes jobs and workers in words, for the commands that show them."""

from typing import TYPE_CHECKING

import msgspec
import typer

from falconq_cluster.cli.shell.output import EXIT_REFUSED, echo, stop, warn
from falconq_cluster.common.units import format_duration

if TYPE_CHECKING:
    from collections.abc import Sequence

    from falconq_cluster.client.answers import FailedJob
    from falconq_cluster.client.job_info import WorkerName

SHOWN_FAILURES_MAX = 10


def age_text(age_ms: int | None) -> str | None:
    return None if age_ms is None else format_duration(age_ms)


def worker_text(worker: WorkerName | None) -> str | None:
    """Returns what a person needs to find the worker's process."""
    if worker is None:
        return None
    place = " ".join(filter(None, (worker.host, f"pid {worker.pid}" if worker.pid else None))) or worker.id
    return f"{worker.name} ({place})" if worker.name else place


def status_text(status: str, *, abandoned: bool, cancel_requested: bool) -> str:
    """Returns a job's status, with a note if the job was abandoned or its cancellation was requested."""
    return status + (" (abandoned)" if abandoned else " (cancel requested)" if cancel_requested else "")


def awaited_text(awaits: str | None, question: str | None, reason: str | None) -> str | None:
    """Returns what a final job, an open question or a job behind a flow waits for, or None for any other job."""
    if awaits == "answer":
        return f"an answer to {question!r}" if question else "an answer"
    if awaits == "steps":
        return "a retry of its failed steps" if reason else "its steps"
    return "the flow that holds its unique key" if awaits == "flow" else None


def json_text(raw: msgspec.Raw) -> str | None:
    """Returns stored JSON on one line, or None if it is absent."""
    return msgspec.json.format(bytes(raw), indent=-1).decode() if raw else None


def print_traceback(traceback: str | None, *, err: bool = False) -> None:
    """Indents each line, so that a worker's text can't pass for the command's own."""
    if traceback:
        echo(*(f"  {line}" for line in traceback.split("\n")), err=err)


def stop_if_failed(failed: Sequence[FailedJob], verb: str) -> None:
    """If an action has failed for some jobs, prints the reasons and ends the command."""
    for each in failed[:SHOWN_FAILURES_MAX]:
        warn(f"{each.id} was not {verb}: {each.detail}")
    if len(failed) > SHOWN_FAILURES_MAX:
        raise stop(f"{len(failed) - SHOWN_FAILURES_MAX} more were not {verb}; --json lists them", EXIT_REFUSED)
    if failed:
        raise typer.Exit(EXIT_REFUSED)
