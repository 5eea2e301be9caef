"""What the three batch actions share: the checks of a whole batch, and the form of their results."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeVar

from falconq_cluster.aws.errors import THROTTLED, AwsError
from falconq_cluster.errors import FalconQError, quoted
from falconq_cluster.sqs.call import Result
from falconq_cluster.sqs.errors import EMPTY_BATCH, ENTRY_IDS_NOT_DISTINCT, INVALID_ENTRY_ID, TOO_MANY_ENTRIES, type_of
from falconq_cluster.sqs.names import NAME
from falconq_cluster.sqs.requests import Entry

ENTRIES_MAX = 10

E = TypeVar("E", bound=Entry)
Outcome = Result | FalconQError


def checked_entries(entries: list[E] | None) -> list[E]:
    """Raises: AwsError."""
    if not entries:
        raise AwsError(EMPTY_BATCH, "a batch needs at least one entry")
    if len(entries) > ENTRIES_MAX:
        raise AwsError(TOO_MANY_ENTRIES, f"a batch has at most {ENTRIES_MAX} entries, not {len(entries)}")
    ids = [entry.id or "" for entry in entries]
    for each in ids:
        if not NAME.fullmatch(each):
            text = f"the id {quoted(each)} does not have 1 to 80 letters, digits, hyphens and underscores"
            raise AwsError(INVALID_ENTRY_ID, text)
    if len(set(ids)) < len(ids):
        raise AwsError(ENTRY_IDS_NOT_DISTINCT, f"several entries have the id {quoted(max(ids, key=ids.count))}")
    return entries


def batch_result(entries: Sequence[Entry], outcomes: Sequence[Outcome]) -> Result:
    successful, failed = [], []
    for entry, outcome in zip(entries, outcomes, strict=True):
        if isinstance(outcome, FalconQError):
            kind = type_of(outcome)
            is_senders = kind.fault == "Sender" and kind is not THROTTLED  # Clients retry the others.
            failed.append({"Id": entry.id, "SenderFault": is_senders, "Code": kind.code, "Message": outcome.message})
        else:
            successful.append({"Id": entry.id, **outcome})
    return {"Successful": successful, "Failed": failed}
