"""A row's publish or cancellation, and what its errors mean for the row, for its topic and for the relay."""

from contextlib import suppress
from datetime import datetime
from http import HTTPStatus

import msgspec

from falconq_cluster.client import ProblemError, errors
from falconq_cluster.client.calls.building import JSON, key_header, path
from falconq_cluster.client.calls.jobs import flow_path
from falconq_cluster.client.connections.exchange import NODE, Call, Reply
from falconq_cluster.common.addresses import NAME_PATTERN, NAME_RULE
from falconq_cluster.common.errors import quoted
from falconq_cluster.common.times import rfc3339
from falconq_cluster.common.units import DAY_MS
from falconq_cluster.outbox.table import BODY_BYTES_MAX, Row

BAD_MESSAGE = (
    errors.AmbiguousKey,
    errors.BadRequest,
    errors.BodyTooLarge,
    errors.KeyReused,
    errors.OffsetConflict,
    errors.PreconditionFailed,
    errors.SequenceGap,
    errors.UnknownField,
    errors.UnknownPartition,
    errors.UnknownPriority,
)
"""With these errors, the cluster refuses the message itself."""
OF_ONE_TOPIC = (
    errors.DedupeFull,
    errors.DelayedFull,
    errors.FamilyMoving,
    errors.Forbidden,
    errors.OtherShard,
    errors.PartitionsChanged,
    errors.QuotaExceeded,
    errors.ShardUnavailable,
    errors.TopicFull,
    errors.TopicNotFound,
    errors.WrongShard,
)
"""With these errors, a working cluster refuses one topic's messages for the present."""
DELAY_MS_MAX = 365 * DAY_MS
"""A node refuses a longer delay."""
_ONLY_FROM_NODES = frozenset(each.kind for each in (*BAD_MESSAGE, *OF_ONE_TOPIC))


class _Due(msgspec.Struct, rename="camel"):
    due_at: str | None = None
    delay_ms: float | None = None


class Cancellation(msgspec.Struct, rename="camel", forbid_unknown_fields=True):
    """The body of a row that cancels a flow. Applications write it, so every later relay must read it."""

    cancel_flow: bool
    unique_key: str
    partition_key: str | None = None


def cancellation_of(row: Row) -> Cancellation | None:
    """Returns None for any other row. A node refuses one that is neither a cancellation nor a message."""
    if row.body is not None and "cancelFlow" in row.body:
        with suppress(ValueError, RecursionError):
            found = msgspec.json.decode(row.body, type=Cancellation)
            return found if found.cancel_flow else None
    return None


def publish(row: Row) -> Call[None]:
    """Returns the row's request. It does not wait for room, since that would hold up the whole round.

    Raises: one of `BAD_MESSAGE` if no node could accept the row. A proxy might not let a node say so.
    """
    if NAME_PATTERN.fullmatch(row.topic) is None:
        raise errors.BadRequest(f"{quoted(row.topic)} is not a valid name; {NAME_RULE}")
    if row.body is None:
        raise errors.BodyTooLarge(f"the body has more than {BODY_BYTES_MAX} bytes, which no node accepts")
    if (flow := cancellation_of(row)) is not None:
        target = flow_path(row.topic, None, flow.unique_key, "cancel", partitionKey=flow.partition_key)
        codes = _ONLY_FROM_NODES | {errors.MessageNotFound.kind}
        return Call("POST", target, _read_cancelled, may_pause=False, result_codes=codes)
    target, headers = path("v1", "topics", row.topic, "messages"), {**JSON, **key_header(row.key)}
    body = _body(row.body, row.created_s)
    return Call("POST", target, _read, body, headers, may_pause=False, result_codes=_ONLY_FROM_NODES, may_share=True)


def _body(written: str, created_s: float) -> bytes:
    """Turns a delay into a due time, so that it counts from when the row was written, however long that has waited."""
    body = written.encode()
    if b"delayMs" not in body:
        return body
    with suppress(ValueError, RecursionError):  # The node will say what is wrong with the row.
        due = msgspec.json.decode(body, type=_Due)
        if due.due_at is None and due.delay_ms and 0 < due.delay_ms <= DELAY_MS_MAX and due.delay_ms % 1 == 0:
            fields: dict[str, object] = {**msgspec.json.decode(body, type=dict[str, msgspec.Raw])}
            del fields["delayMs"]
            fields["dueAt"] = rfc3339(round(created_s * 1000 + due.delay_ms))
            return msgspec.json.encode(fields)
    return body


def due_ms(row: Row) -> int:
    """Returns when the row's message is due, in ms since 1970. It is 0 without a delay, or with an unreadable one."""
    try:
        due = msgspec.json.decode(row.body or "", type=_Due)
        if due.delay_ms:
            return round(row.created_s * 1000 + due.delay_ms)
        return round(datetime.fromisoformat(due.due_at.upper()).timestamp() * 1000) if due.due_at else 0
    except ValueError, OverflowError, RecursionError:
        return 0


def _read(reply: Reply) -> None:
    """Raises a node's refusal. A proxy's error may have the same code, but only its 413 is about the row itself."""
    if reply.is_success:
        return
    if NODE in reply.headers:
        raise errors.problem_of(msgspec.json.decode(reply.body), status=reply.status)
    if reply.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
        raise errors.BodyTooLarge("a proxy refused the publish with status 413; raise its limit for bodies")
    raise errors.ProxyError(f"a proxy refused a publish with status {reply.status}", details={"status": reply.status})


def _read_cancelled(reply: Reply) -> None:
    with suppress(errors.MessageNotFound, errors.TopicNotFound):  # Such a flow has nothing left to cancel.
        _read(reply)


def is_of_one_topic(error: ProblemError) -> bool:
    """Whether the error leaves the relay ready. After any other one, it may be unable to publish anything."""
    return isinstance(error, OF_ONE_TOPIC) or "shard" in error.details


def has_merely_expired(row: Row, refusal: ProblemError) -> bool:
    """Whether the cluster's clock has passed the message's expiry. To expire before one is due is a mistake instead."""
    expires_ms = refusal.details.get("expiresAtMs")
    return isinstance(expires_ms, int) and due_ms(row) < expires_ms
