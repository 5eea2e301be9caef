"""Gets more out of a response than the client's methods return by default."""

from collections.abc import Callable
from dataclasses import replace
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from falconq_cluster.cli.shell.output import show, warn

if TYPE_CHECKING:
    from falconq_cluster.client import DeadLetter, JobInfo, JobSteps, ListedJob, Message, Schedule
    from falconq_cluster.client.connections.exchange import Call
    from falconq_cluster.client.job_info import ConsumerJob


def as_stored[M: "Message | DeadLetter | Schedule"](message: M) -> M:
    """Returns the message with its stored JSON, on one line, as its value. Decoding it would turn 19.90 into 19.9."""
    return msgspec.structs.replace(message, message=msgspec.Raw(msgspec.json.format(message.raw, indent=-1)))


def on_one_line(raw: msgspec.Raw) -> msgspec.Raw:
    """Returns JSON text without its white space, and null for a value that is absent."""
    return msgspec.Raw(msgspec.json.format(raw, indent=-1) if raw else b"null")


def job_fields(job: ListedJob | JobInfo | ConsumerJob) -> dict[str, Any]:
    """Returns a job as a node sends it: with the stored JSON, and without a `result` or `progress` that it lacks."""
    found = dict(zip(job.__struct_encode_fields__, msgspec.structs.astuple(job), strict=True))
    if "consumers" in found:
        found["consumers"] = list(map(job_fields, found["consumers"]))
    for name in ("result", "progress"):
        if not found.get(name):
            found.pop(name, None)
    return {name: on_one_line(value) if isinstance(value, msgspec.Raw) else value for name, value in found.items()}


def steps_fields(found: JobSteps) -> dict[str, Any]:
    """Returns a job's steps as JSON fields, each without the fields that a node sends only for a single job."""
    absent = {
        "hasMessage",
        "message",
        "headers",
        "priority",
        "keepOutcomeMs",
        "uniqueKey",
        "resultCount",
        "consumers",
        "forwardedBy",
        "firstJob",
    }
    steps = [{name: value for name, value in job_fields(each).items() if name not in absent} for each in found.steps]
    whole = {"status": found.status, "ended": found.ended, "truncated": found.truncated, "next": found.following}
    return whole | {"steps": steps}


def stored_job(target: str) -> Call[dict[str, Any]]:
    """Returns a call that looks up a job and gives all its fields. Its message and results stay undecoded JSON."""
    from falconq_cluster.client.connections.exchange import Call

    def decoded(found: dict[str, msgspec.Raw]) -> dict[str, Any]:
        return {name: readers.get(name, msgspec.json.decode)(value) for name, value in found.items()}

    readers: dict[str, Callable[[msgspec.Raw], Any]] = {
        "message": on_one_line,
        "result": on_one_line,
        "progress": on_one_line,
        "consumers": lambda raw: list(map(decoded, msgspec.json.decode(raw, type=list[dict[str, msgspec.Raw]]))),
    }

    def read(response: Any) -> dict[str, Any]:
        return decoded(msgspec.json.decode(response.body, type=dict[str, msgspec.Raw]))

    return Call("GET", target, read)


class Outcome[T](NamedTuple):
    """The result of an action, and why the node had nothing to do, or None if it has changed something."""

    result: T
    unchanged: str | None


def with_outcome[T](call: Call[T]) -> Call[Outcome[T]]:
    def read(response: Any) -> Outcome[T]:
        return Outcome(call.read(response), response.headers.get("falconq-unchanged"))

    return replace(call, read=read)  # type: ignore[arg-type,return-value]  # `replace` can't change the type.


def show_outcome(outcome: Outcome[Any], *, as_json: bool, text: str) -> None:
    """Prints `text` only if the action has changed something. Beside JSON, the reason for no change goes to stderr."""
    if outcome.unchanged is not None:
        text = f"nothing was changed, because {outcome.unchanged}"
        if as_json:
            warn(text)
    show(outcome.result, as_json=as_json, text=text)


def with_verb[T](call: Call[T]) -> Call[tuple[T, str]]:
    """Adds to the result of a PUT whether the resource was "created" or "updated"."""

    def read(response: Any) -> tuple[T, str]:
        return call.read(response), "created" if response.status == HTTPStatus.CREATED else "updated"

    return replace(call, read=read)  # type: ignore[arg-type,return-value]  # `replace` can't change the type.
