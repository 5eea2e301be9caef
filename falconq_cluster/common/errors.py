"""The exceptions of FalconQ, and the error codes that clients see.

A code is part of the API and is never renamed or reused. A message names what was refused, the value, and what to do.
There are three kinds of failure. A refusal is a value that the state machine returns. A missing leader or a passed
deadline is an error that says whether the outcome is known. A bug stops the process with exit code 70.
"""

from dataclasses import dataclass

EXIT_BUG = 70
"""A bug, or a replica that diverged; the process must not start again by itself."""
EXIT_DISK = 74
"""The disk failed or is full; starting again may help."""
EXIT_CONFIGURATION = 78
"""The settings or the data directory are wrong, and an operator has to fix them."""
TEXT_CHARS_MAX = 8000
"""How many characters the text of an error keeps."""
QUOTED_CHARS_MAX = 80
"""How many characters of a refused value an error repeats."""


@dataclass(frozen=True, slots=True)
class ErrorCode:
    """One error code, with its HTTP status and whether a retry may help."""

    code: str
    status: int
    title: str
    is_retryable: bool = False
    cause: str = ""
    """What the title leaves unsaid. The table in docs/reference/errors.md is generated from these fields."""
    remedy: str = ""
    """What the caller should do."""
    guide: str = ""
    """The page that explains the remedy, if there is one."""
    is_of_node: bool = False
    """Whether another node may do better. The response then closes its connection, which a balancer would keep."""


def _codes(*rows: ErrorCode) -> dict[str, ErrorCode]:
    return {row.code: row for row in rows}


ERROR_CODES: dict[str, ErrorCode] = _codes(
    ErrorCode(
        "bad_request",
        400,
        "The request is not valid",
        remedy="Correct the field, parameter, header or body that `detail` names.",
    ),
    ErrorCode(
        "unknown_field",
        400,
        "A field or parameter is not known",
        remedy="Leave it out, or correct its name. This also applies to headers.",
    ),
    ErrorCode(
        "unknown_priority", 400, "The topic has no such level", remedy="Use one of the names or numbers in `detail`."
    ),
    ErrorCode(
        "unauthenticated",
        401,
        "The request has no valid token",
        cause="It is missing, unknown, revoked or expired.",
        remedy="Send `Authorization: Bearer <token>`.",
        guide="docs/operate/security.md#tokens",
    ),
    ErrorCode(
        "forbidden",
        403,
        "The token does not allow this",
        remedy="Ask for a token with the `role` for the `topic` in `details`.",
    ),
    ErrorCode(
        "foreign_page",
        403,
        "Requests from this origin are not allowed",
        cause="A browser sent this for a page of another site, or without naming the page.",
        remedy="Name the origin in `cors_origins`. A program leaves `Origin` and `Sec-Fetch-Site` out.",
        guide="docs/reference/configuration.md#browsers",
    ),
    ErrorCode(
        "unknown_host",
        403,
        "The host name is not allowed",
        remedy="Put the node's address, localhost or a member's name in `Host`, or add the name to `http_hosts`.",
        guide="docs/reference/configuration.md#browsers",
    ),
    ErrorCode(
        "unknown_partition", 404, "The topic has no such partition", remedy="See `GET /topics/{topic}/partitions`."
    ),
    ErrorCode(
        "topic_not_found",
        404,
        "There is no such topic",
        remedy="Publish to it first. If `auto_create` is off, create it with PUT.",
    ),
    ErrorCode(
        "consumer_not_found",
        404,
        "The topic has no such consumer",
        cause="It was never created, was deleted, or has expired.",
        remedy="Create it with PUT, or with a pull if the topic's `autoCreateConsumers` allows that.",
    ),
    ErrorCode(
        "schedule_not_found", 404, "The schedule does not exist", remedy="Check the name, or create it with PUT."
    ),
    ErrorCode(
        "message_not_found",
        404,
        "The topic has no such message",
        cause="It was cancelled, or is no longer kept.",
        remedy="Publish with `keepOutcomeMs` to look a job up after its end.",
    ),
    ErrorCode("token_not_found", 404, "There is no such token", remedy="See `falconq token list`."),
    ErrorCode("member_not_found", 404, "There is no such member", remedy="See `falconq cluster status`."),
    ErrorCode("shard_not_found", 404, "There is no such shard", remedy="See `falconq shard list`."),
    ErrorCode(
        "route_not_found",
        404,
        "There is no such route",
        remedy="`detail` names the nearest ones, and `/v1/docs` shows all.",
    ),
    ErrorCode("method_not_allowed", 405, "The route does not allow this method", remedy="Use one of those in `Allow`."),
    ErrorCode(
        "request_timeout",
        408,
        "The request did not arrive in time",
        is_retryable=True,
        remedy="Send the body faster, or a smaller one.",
    ),
    ErrorCode(
        "sequence_gap",
        409,
        "An earlier sequence of the producer is missing",
        cause="It was not appended, or the producer is no longer remembered.",
        remedy="Publish the sequence that `detail` names, or start a new producer `id` at 1.",
    ),
    ErrorCode(
        "lease_lost",
        409,
        "The lease has ended",
        cause="It was settled or has run out, and another worker may have the message.",
        remedy="Stop working on the message. Use a longer `leaseMs`, or extend earlier.",
    ),
    ErrorCode(
        "messages_in_flight",
        409,
        "The consumer has messages in flight",
        cause="`consume` would skip those that are leased or wait for redelivery.",
        remedy="Settle them, continue with `pull`, or seek.",
    ),
    ErrorCode(
        "attempt_over",
        409,
        "The worker has started a later attempt",
        remedy="Unless you have given up this request, continue above the `attempt` that `detail` names.",
    ),
    ErrorCode(
        "already_delivered",
        409,
        "The message was already delivered",
        cause="It can no longer be changed or cancelled.",
        remedy="`GET` the message to see which consumer has received it.",
    ),
    ErrorCode(
        "ambiguous_key",
        409,
        "The unique key could mean several jobs",
        cause="Several partition keys have it, or an answer repeats one that the key's previous flow has just had.",
        remedy="Send `partitionKey` too, or name the job by its id.",
    ),
    ErrorCode(
        "already_exists",
        409,
        "The resource exists and differs from the request",
        cause="The consumer has another `start`, or a different token has this name.",
        remedy="Move the consumer with `seek`, or leave `start` out. For a token, send `replace`.",
    ),
    ErrorCode(
        "secret_revoked",
        409,
        "The secret was revoked",
        remedy="Give the new token another `secret`, or send `reinstate` if this one has not leaked.",
    ),
    ErrorCode(
        "other_shard",
        409,
        "The topics live in different shards",
        cause="The request needs them in one, and neither can move.",
        remedy="Move one family, or use a new topic.",
        guide="docs/operate/shards.md#move-families",
    ),
    ErrorCode(
        "offset_gone",
        410,
        "The requested offset is no longer retained",
        remedy="Start at `firstOffset` or `resumeOffset` in `details`, or keep more.",
        guide="docs/guides/retention.md",
    ),
    ErrorCode(
        "offset_conflict",
        412,
        "The partition's last offset is not the expected one",
        cause="It is `lastOffset` in `details`.",
        remedy="Read the messages since `expectedLastOffset`, and decide again.",
    ),
    ErrorCode(
        "precondition_failed",
        412,
        "The resource does not meet the condition",
        cause="It lacks the version that `If-Match` or `If-None-Match` requires, or its state does not allow the "
        "request, as when a flow has no kept outcome.",
        remedy="Do what the error's text says. After a changed version, get the resource again, and decide again.",
    ),
    ErrorCode(
        "body_too_large",
        413,
        "The body is larger than the limit",
        cause="That is `body_bytes_max`, `batch_bytes_max`, the topic's `retention.bytes`, or one log entry for an "
        "atomic batch.",
        remedy="Send smaller messages, or fewer at once.",
    ),
    ErrorCode(
        "unsupported_media_type",
        415,
        "The body has an unsupported type",
        remedy="Send `Content-Type: application/json`. Only a topic's stream takes a compressed body, with gzip.",
    ),
    ErrorCode(
        "key_reused",
        422,
        "The key was used for another message",
        remedy="Use a new `Idempotency-Key` or producer sequence for each message.",
    ),
    ErrorCode(
        "dedupe_full",
        429,
        "Too many keys are remembered",
        is_retryable=True,
        cause="The topic has reached `dedupe_per_topic_max`, or its share of `dedupe_max`.",
        remedy="Retry later. Use producers with sequences, or a shorter `dedupeWindowMs`.",
    ),
    ErrorCode(
        "delayed_full",
        429,
        "Too many messages are delayed",
        is_retryable=True,
        cause="`delayed_per_topic_max` or `delayed_max` is reached.",
        remedy="Retry when some of them are due.",
    ),
    ErrorCode(
        "leases_full",
        429,
        "The consumer has too many messages in flight",
        is_retryable=True,
        cause="`held_per_consumer_max` or `held_max` is reached.",
        remedy="Settle leases, then pull again.",
    ),
    ErrorCode(
        "attempts_full",
        429,
        "Too many attempts are remembered",
        is_retryable=True,
        cause="`attempts_per_consumer_max` or `attempts_max` is reached.",
        remedy="Use a `worker` name, which needs only one attempt, or retry later with the same `attempt`.",
    ),
    ErrorCode(
        "topic_full",
        429,
        "The topic is full",
        is_retryable=True,
        cause="Its `overflow` lets no stored message be removed.",
        remedy="Raise the limit, or retry once its consumers have finished some messages. Dead letters and kept "
        "outcomes count too. If a forward gets this, keep its lease and send it again.",
        guide="docs/guides/retention.md#full-topics",
    ),
    ErrorCode(
        "disk_low",
        429,
        "The cluster has no room for new messages",
        is_retryable=True,
        cause="No connected majority has `disk_low_bytes` free, and `detail` names the members and the largest topics.",
        remedy="Keep less, or enlarge the disks.",
        guide="docs/operate/recovery.md#a-full-disk",
    ),
    ErrorCode(
        "quota_exceeded",
        429,
        "A quota is used up",
        is_retryable=True,
        cause="`details` names it with its limit.",
        remedy="Retry later, use less, or ask an administrator for a larger quota.",
        guide="docs/operate/quotas.md",
    ),
    ErrorCode(
        "overloaded",
        429,
        "The node is overloaded",
        is_retryable=True,
        cause="Too much work waits, or there are too many topics or consumers. `detail` names the limit.",
        remedy="Retry later, and send less.",
    ),
    ErrorCode(
        "internal", 500, "The node had an internal error", remedy="Report it, with the details from the node's log."
    ),
    ErrorCode(
        "unsupported_transfer_coding",
        501,
        "The body has an unsupported transfer coding",
        remedy="Send it without compression. `Transfer-Encoding` may only be `chunked`.",
    ),
    ErrorCode(
        "operation_unknown",
        501,
        "The cluster does not support the operation yet",
        cause="A member has an older release.",
        remedy="Upgrade all nodes, then retry.",
        guide="docs/operate/upgrade.md",
    ),
    ErrorCode(
        "expired",
        503,
        "The operation was not applied before its deadline",
        is_retryable=True,
        is_of_node=True,
        remedy="Retry.",
    ),
    ErrorCode(
        "partitions_changed",
        503,
        "The topic's partitions changed during the request",
        is_retryable=True,
        remedy="Retry.",
    ),
    ErrorCode(
        "no_leader",
        503,
        "There is no leader with a quorum",
        is_retryable=True,
        is_of_node=True,
        cause="This node may also be cut off from the majority.",
        remedy="Retry, also through another node.",
    ),
    ErrorCode(
        "too_many_connections",
        503,
        "The node has too many connections",
        is_retryable=True,
        cause="Beyond `connections_max` it serves only probes, and closes the connection.",
        remedy="Close unused connections, or use another node.",
    ),
    ErrorCode(
        "not_ready",
        503,
        "The node is starting, catching up or stopping",
        is_retryable=True,
        is_of_node=True,
        cause="It may also be under repair, or much slower than the others.",
        remedy="Use another node.",
    ),
    ErrorCode(
        "leader_not_moved",
        503,
        "The member did not take over the leadership",
        is_retryable=True,
        remedy="Retry when `/v1/cluster` shows that it is connected and has the whole log.",
    ),
    ErrorCode(
        "index_not_reached",
        503,
        "The node has not applied the requested index yet",
        is_retryable=True,
        is_of_node=True,
        remedy="Retry with the same `FalconQ-Min-Index`, or use another node.",
    ),
    ErrorCode(
        "shard_unavailable",
        503,
        "The shard is not reachable or not in service",
        is_retryable=True,
        remedy="Retry. `falconq shard list` shows which shard is down.",
    ),
    ErrorCode(
        "family_moving",
        503,
        "The topic is moving to another shard",
        is_retryable=True,
        cause="A move pauses it for a moment.",
        remedy="Retry.",
        guide="docs/operate/shards.md#move-families",
    ),
    ErrorCode("wrong_shard", 503, "The topic's shard changed during the request", is_retryable=True, remedy="Retry."),
    ErrorCode(
        "unknown_outcome",
        504,
        "It is not known whether the operation was applied",
        is_of_node=True,
        cause="The deadline passed, or the node could no longer serve. It may still be applied until "
        "`request_timeout_ms` is over.",
        remedy="Retry with the same idempotency key, or read to see what happened.",
        guide="docs/guides/exactly-once.md",
    ),
)


class FalconQError(Exception):
    """An error with a code of `ERROR_CODES`, for one caller."""

    def __init__(self, code: str, message: str, *, details: dict[str, object] | None = None) -> None:
        self.message = abridged(message)
        super().__init__(self.message)
        self.code = ERROR_CODES[code]
        self.details = details or {}

    def at_place(self, place: int) -> FalconQError:
        """The refusal of a whole batch because of its message at this position."""
        message = f"message {place}: {self.message}; nothing was stored"
        return FalconQError(self.code.code, message, details=self.details | {"place": place})


def detached[ErrorT: FalconQError](error: ErrorT) -> ErrorT:
    """Drops the tracebacks of an error and its causes, and returns it. Call this to keep or pass on a caught error.

    A traceback refers to frames, whose variables may refer to the error. A node never frees such a cycle once it has
    frozen a part of it, and the cycle holds the whole request.
    """
    chained: BaseException | None = error
    while chained is not None:
        cause = chained.__cause__ or chained.__context__
        chained.__traceback__ = chained.__cause__ = chained.__context__ = None
        chained = cause
    return error


def copied[ErrorT: FalconQError](error: ErrorT) -> ErrorT:
    """Returns an equal error to raise in place of one that is kept, so that the kept one gets no traceback."""
    copy = type(error).__new__(type(error), *error.args)
    copy.__dict__.update(error.__dict__)
    return copy


def bad_field(field: str, text: str, *, code: str = "bad_request") -> FalconQError:
    """Returns an error whose details name the refused field."""
    return FalconQError(code, text, details={"field": field})


def quoted(value: str) -> str:
    """Returns the value in quotes, safe to repeat in an error: printable, on one line, and of limited length."""
    text = value if len(value) <= QUOTED_CHARS_MAX else value[:QUOTED_CHARS_MAX] + "…"
    return "'" + "".join(char if char.isprintable() else "�" for char in text) + "'"


def abridged(text: str) -> str:
    """Returns an error's text without its middle if it is very long, as when it repeats a huge value of the request."""
    half = TEXT_CHARS_MAX // 2
    return text if len(text) <= TEXT_CHARS_MAX else f"{text[:half]}…{text[-half:]}"


class ConfigurationError(FalconQError):
    """The node can't start as it was asked to; the message says what to change (exit code 78)."""

    def __init__(self, message: str) -> None:
        super().__init__("bad_request", message)


REPLACE_DATA = (
    "if all other members serve, empty this node's data directory, and it copies everything from them. Otherwise keep "
    "it, because it may be the last copy, and see docs/operate/recovery.md"
)
"""The advice for damaged data. It offers no earlier copy of the directory, which has forgotten votes and messages."""
REPAIR_STORE = (
    "keep the data directory, start the node, and run 'falconq cluster check'. The node repairs its store from the "
    "other members, or says why it can't"
)
"""The advice for a damaged store that the node itself has not met yet."""


class CorruptionError(Exception):
    """Stored bytes are damaged in a way that no crash explains; the message names file and position."""


class StopProcess(BaseException):
    """Stops the node after a failed sync, a divergence or a bug.

    It is not an `Exception`, so that no handler of ordinary errors catches it. `exit_code` is 70 for a bug or
    divergence, and 74 for a disk error.
    """

    def __init__(self, reason: str, exit_code: int = 70) -> None:
        super().__init__(reason)
        self.reason = reason
        self.exit_code = exit_code
