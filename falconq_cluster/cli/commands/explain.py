"""`falconq explain` looks up one message by its id."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
import typer

from falconq_cluster.cli.connection import Connection, Topic, with_connection
from falconq_cluster.cli.job_texts import age_text, print_traceback, worker_text
from falconq_cluster.cli.options import AsJson
from falconq_cluster.cli.output import counted, echo, print_json, warn
from falconq_cluster.cli.responses import with_stored_message
from falconq_cluster.cli.tables import fields, table

_TOLD_FOR_EACH_CONSUMER = frozenset(
    {"tries", "nextTryAt", "error", "traceback", "reason", "leaseExpired", "startedAt", "runningMs", "worker"}
    | {"redrives", "currentId", "deadLetter", "result", "resultError", "endedAt"}
)


@with_connection
def explain(
    topic: Topic,
    message_id: Annotated[str, typer.Argument(metavar="ID", help="Id of the message, such as 36.0.")],
    *,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Show one job, and for each consumer its status, tries, last error, worker and result.

    Examples:
        falconq explain orders 36.0
    """
    from falconq_cluster.client.calls import messages

    with connection.client() as client:
        found = client.ask(with_stored_message(messages.message(topic, message_id)))
    if as_json:
        print_json(found)
        return
    consumers, following = found.pop("consumers"), found.pop("next")
    hidden = {"ended", "resultCount", *(_TOLD_FOR_EACH_CONSUMER if consumers else ())}
    if "status" in found:  # Nodes before 0.4.0 have only the state, which calls a retry delayed.
        hidden.add("state")
    if bytes(found["message"]) == b"null" and (not consumers or found["priority"] is None):
        found["message"] = "none is shown: the token lacks the role consume, it is no longer stored, or it is null"
    fields({name: value for name, value in found.items() if value is not None and name not in hidden})
    if consumers:
        echo("")
        rows = [
            (
                each["consumer"],
                each.get("status", each["state"]),
                each.get("tries", each["deliveries"]),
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


def _details(job: dict[str, Any]) -> dict[str, object]:
    """Returns what the table has no room for. The error comes last, because its traceback follows."""
    from falconq_cluster.client.job_info import WorkerName

    letter, count = job.get("deadLetter"), job.get("redrives")
    details = {
        "worker": worker_text(msgspec.convert(job.get("worker"), WorkerName | None)),
        "running for": age_text(job.get("runningMs")),
        "lease": "expired before its worker settled it" if job.get("leaseExpired") else None,
        "redriven": f"{counted(count, 'time')}, last as {job.get('currentId')}" if count else None,
        "ended at": job.get("endedAt"),
        "result": job.get("result"),
        "no result": job.get("resultError"),
        "dead letter": letter and f"{letter['id']} in topic {letter['topic']}",
        "reason": job.get("reason"),
        "earlier error" if job.get("leaseExpired") else "error": job.get("error"),
    }
    return {name: value for name, value in details.items() if value is not None}
