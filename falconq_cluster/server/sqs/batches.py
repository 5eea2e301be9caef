"""What the three batch actions share: the checks of a whole batch, and the form of their results."""

from collections.abc import Sequence

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.sqs.context import Result
from falconq_cluster.server.sqs.errors import (
    EMPTY_BATCH,
    ENTRY_IDS_NOT_DISTINCT,
    INVALID_ENTRY_ID,
    TOO_MANY_ENTRIES,
    type_of,
)
from falconq_cluster.server.sqs.names import NAME
from falconq_cluster.server.sqs.protocol.errors import THROTTLED, AwsError
from falconq_cluster.server.sqs.requests import Entry

ENTRIES_MAX = 10

Outcome = Result | FalconQError


def checked_entries[E: Entry](entries: list[E] | None) -> list[E]:
    """Raises: AwsError."""
    if not entries:
        raise AwsError(EMPTY_BATCH, "There should be at least one entry in the request.")
    if len(entries) > ENTRIES_MAX:
        text = f"Maximum number of entries per request are {ENTRIES_MAX}. You have sent {len(entries)}."
        raise AwsError(TOO_MANY_ENTRIES, text)
    ids = [entry.id or "" for entry in entries]
    if not all(map(NAME.fullmatch, ids)):
        text = "A batch entry id can only contain alphanumeric characters, hyphens and underscores."
        raise AwsError(INVALID_ENTRY_ID, f"{text} It can be at most 80 letters long.")
    if len(set(ids)) < len(ids):
        raise AwsError(ENTRY_IDS_NOT_DISTINCT, f"Id {max(ids, key=ids.count)} repeated.")
    return entries


def batch_result(entries: Sequence[Entry], outcomes: Sequence[Outcome]) -> Result:
    successful, failed = [], []
    for entry, outcome in zip(entries, outcomes, strict=True):
        if isinstance(outcome, FalconQError):
            kind = type_of(outcome)
            # Throttling is not reported as the sender's fault, because clients retry only the entries that are not.
            is_senders = kind.fault == "Sender" and kind is not THROTTLED
            failed.append({"Id": entry.id, "SenderFault": is_senders, "Code": kind.code, "Message": outcome.message})
        else:
            successful.append({"Id": entry.id, **outcome})
    return {name: results for name, results in (("Successful", successful), ("Failed", failed)) if results}
