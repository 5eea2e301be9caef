"""The client's errors, with one class for each error code.

Rules:
- Every error is a `FalconQError`. Its `code` says whether a retry may help, and its `message` says what to do.
- `UnknownOutcome` and `BatchError` are the only errors after which the request may have taken effect.
- A code that this version does not know becomes a plain `ProblemError`.
"""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar

from falconq_cluster.client.reserve import current_sender
from falconq_cluster.common import min_release
from falconq_cluster.common.errors import ERROR_CODES, ErrorCode, FalconQError

if TYPE_CHECKING:
    from falconq_cluster.client.answers import Published

UNREACHABLE = ErrorCode("unreachable", 0, "No node responds", is_retryable=True)
PROXY_ERROR = ErrorCode("proxy_error", 0, "The response does not come from a node")
BATCH_FAILED = ErrorCode("batch_failed", 0, "Some messages of a batch failed")
CODES = ERROR_CODES | {each.code: each for each in (UNREACHABLE, PROXY_ERROR, BATCH_FAILED)}
"""The codes of nodes, and those that only the client uses."""
NO_ROOM = frozenset(("topic_full", "quota_exceeded", "disk_low", "dedupe_full", "delayed_full"))
"""The codes with which a limit refuses a publish."""


class ProblemError(FalconQError):
    """A request failed. The message comes from a node or from the client itself.

    `message` says what was refused and what to do, and `details` has further facts by name. `code.code` is the error
    code, such as `topic_full`, `code.status` its HTTP status, and `code.is_retryable` whether a retry may help.
    """

    kind: ClassVar[str] = "internal"

    def __init__(
        self, message: str, *, code: ErrorCode | None = None, details: Mapping[str, Any] | None = None
    ) -> None:
        super().__init__("internal", message, details=dict(details or {}))
        self.code = code or CODES.get(self.kind, UNREACHABLE)
        self._sender = current_sender()


class Unreachable(ProblemError):
    """No node could be reached before the deadline. The request had no effect."""

    kind = UNREACHABLE.code


class ProxyError(ProblemError):
    """A proxy or another service responded in place of a node, with the status in `details`. Nothing was done.

    If a 404, a redirect or a page comes from an address at which a node has responded before, `code.is_retryable` is
    true, and workers wait for the nodes to return.
    """

    kind = PROXY_ERROR.code


class BatchError(ProblemError):
    """Some messages of a batch have failed, and the others are stored. Its cause is the first of the errors.

    Sending the same batch again with `details["idempotencyKey"]` stores only the missing messages.
    """

    kind = BATCH_FAILED.code
    results: "Sequence[Published | ProblemError]" = ()  # noqa: UP037 (the name is missing at run time)
    """The result of each message, in the order of the batch."""

    @property
    def errors(self) -> list[ProblemError]:
        """The errors among the results."""
        return [each for each in self.results if isinstance(each, ProblemError)]


class BadRequest(ProblemError):
    kind = "bad_request"


class UnknownField(ProblemError):
    kind = "unknown_field"


class UnknownPriority(ProblemError):
    kind = "unknown_priority"


class Unauthenticated(ProblemError):
    kind = "unauthenticated"


class Forbidden(ProblemError):
    kind = "forbidden"


class ForeignPage(ProblemError):
    kind = "foreign_page"


class UnknownHost(ProblemError):
    kind = "unknown_host"


class UnknownPartition(ProblemError):
    kind = "unknown_partition"


class TopicNotFound(ProblemError):
    kind = "topic_not_found"


class ConsumerNotFound(ProblemError):
    kind = "consumer_not_found"


class ScheduleNotFound(ProblemError):
    kind = "schedule_not_found"


class MessageNotFound(ProblemError):
    kind = "message_not_found"


class TokenNotFound(ProblemError):
    kind = "token_not_found"


class MemberNotFound(ProblemError):
    kind = "member_not_found"


class RouteNotFound(ProblemError):
    kind = "route_not_found"


class MethodNotAllowed(ProblemError):
    kind = "method_not_allowed"


class RequestTimeout(ProblemError):
    kind = "request_timeout"


class SequenceGap(ProblemError):
    kind = "sequence_gap"


class LeaseLost(ProblemError):
    kind = "lease_lost"


class AttemptOver(ProblemError):
    kind = "attempt_over"


class AlreadyDelivered(ProblemError):
    kind = "already_delivered"


class AmbiguousKey(ProblemError):
    kind = "ambiguous_key"


class AlreadyExists(ProblemError):
    kind = "already_exists"


class SecretRevoked(ProblemError):
    kind = "secret_revoked"


class MessagesInFlight(ProblemError):
    kind = "messages_in_flight"


class OffsetGone(ProblemError):
    kind = "offset_gone"


class OffsetConflict(ProblemError):
    kind = "offset_conflict"


class PreconditionFailed(ProblemError):
    kind = "precondition_failed"


class BodyTooLarge(ProblemError):
    kind = "body_too_large"


class UnsupportedMediaType(ProblemError):
    kind = "unsupported_media_type"


class UnsupportedTransferCoding(ProblemError):
    kind = "unsupported_transfer_coding"


class KeyReused(ProblemError):
    kind = "key_reused"


class DedupeFull(ProblemError):
    kind = "dedupe_full"


class DelayedFull(ProblemError):
    kind = "delayed_full"


class LeasesFull(ProblemError):
    kind = "leases_full"


class AttemptsFull(ProblemError):
    kind = "attempts_full"


class TopicFull(ProblemError):
    kind = "topic_full"


class DiskLow(ProblemError):
    kind = "disk_low"


class QuotaExceeded(ProblemError):
    kind = "quota_exceeded"


class Overloaded(ProblemError):
    kind = "overloaded"


class OperationUnknown(ProblemError):
    kind = "operation_unknown"


class Expired(ProblemError):
    kind = "expired"


class PartitionsChanged(ProblemError):
    kind = "partitions_changed"


class NoLeader(ProblemError):
    kind = "no_leader"


class TooManyConnections(ProblemError):
    kind = "too_many_connections"


class NotReady(ProblemError):
    kind = "not_ready"


class LeaderNotMoved(ProblemError):
    kind = "leader_not_moved"


class IndexNotReached(ProblemError):
    kind = "index_not_reached"


class ShardNotFound(ProblemError):
    kind = "shard_not_found"


class OtherShard(ProblemError):
    kind = "other_shard"


class WrongShard(ProblemError):
    kind = "wrong_shard"


class FamilyMoving(ProblemError):
    kind = "family_moving"


class ShardUnavailable(ProblemError):
    kind = "shard_unavailable"


class UnknownOutcome(ProblemError):
    """The request may have taken effect, or may still take effect."""

    kind = "unknown_outcome"


class InternalError(ProblemError):
    kind = "internal"


CLASSES: Mapping[str, type[ProblemError]] = {each.kind: each for each in ProblemError.__subclasses__()}
"""The class of each error code."""


def problem_of(problem: Mapping[str, Any], *, status: int) -> ProblemError:
    """Returns the error that a problem document describes."""
    details = problem.get("details")
    refuses_header = isinstance(details, Mapping) and str(details.get("field")).lower() == min_release.HEADER.lower()
    if refuses_header or str(problem.get("detail")).startswith(min_release.UNKNOWN_ROUTE):
        return OperationUnknown(min_release.TOO_OLD)
    name = str(problem.get("code", "internal"))
    code = ErrorCode(name, status, str(problem.get("title", "")), is_retryable=bool(problem.get("retryable")))
    text = str(problem.get("detail") or f"a node responded with status {status}")
    return CLASSES.get(name, ProblemError)(text, code=code, details=details)
