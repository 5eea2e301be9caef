"""Calls that settle and extend leases, and the entries that they send."""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Literal

import msgspec
from msgspec.structs import force_setattr, replace

from falconq_cluster.client.answers import Settled
from falconq_cluster.client.calls.building import JSON, body, listed, path, reads, reads_field
from falconq_cluster.client.calls.pulls import LEASES_MAX
from falconq_cluster.client.calls.results import encode_result
from falconq_cluster.client.calls.values import Duration, delay_in_ms, milliseconds
from falconq_cluster.client.connections.exchange import Call, Division, Reply
from falconq_cluster.client.errors import CLASSES, BadRequest, BodyTooLarge, ProblemError
from falconq_cluster.client.tracebacks import TRACEBACK_BYTES_MAX, describe, traceback_of
from falconq_cluster.client.typed.encoding import checked, encode_json

OK = 200
LEASE_LOST = frozenset({"lease_lost"})
ERROR_BYTES_MAX = 500
"""Nodes keep this much of an error."""
_ENTRY_FIELD = re.compile(r"(ack|nack|reject|extend|release|postpone|complete|progress)\[")
"""Matches the `field` of an error about a malformed entry, such as `nack[3]`. Errors about results never match."""
Groups = Mapping[str, Sequence[Any]]
"""The entries of a settlement, by their action."""
_CONTROL_CHARACTERS = re.compile(r"[\x00-\x08\x0b-\x1f]")
"""These characters are replaced in error texts. Each takes six bytes in JSON, which could make a request too large."""


class Nack(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """A message that failed and is to be delivered again."""

    id: str
    """The id of the lease, from the message's `lease.id`."""
    delay_ms: Duration | None = None
    """If this is None, the topic's `retry` setting decides."""
    priority: str | int | None = None
    """The priority at which the message returns. None keeps the one that it has."""
    error: str | BaseException | None = None
    """What went wrong. The consumer lists its last errors, and a dead letter shows its own."""
    traceback: str | None = None
    """Where it went wrong, of which the last 1,000 bytes are kept. By default it is taken from an exception."""

    def __post_init__(self) -> None:
        force_setattr(self, "delay_ms", delay_in_ms(self.delay_ms))
        error, traceback = self.error, self.traceback
        if isinstance(error, BaseException):
            traceback = traceback or traceback_of(error)
            error = describe(error)
        force_setattr(self, "error", _error_text(error))
        force_setattr(self, "traceback", _traceback_text(traceback))


class Completion(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """A message that was processed, with its result. The result is stored only if the message `keeps_outcome`."""

    id: str
    """The id of the lease, from the message's `lease.id`."""
    result: Any = msgspec.UNSET
    """Whatever can be published, except bytes. A value that JSON can't hold is replaced by a `result_error`."""
    result_error: str | None = None
    """Why there is no result."""

    def __post_init__(self) -> None:
        result, error = self.result, self.result_error
        if error is None:
            try:
                result = encode_result(None if result is msgspec.UNSET else result)
            except Exception as refusal:  # noqa: BLE001 (the work is done, whatever a serializer raises)
                error = f"the result could not be sent: {describe(refusal)}"
        force_setattr(self, "result", result if error is None else msgspec.UNSET)
        force_setattr(self, "result_error", None if error is None else _error_text(error) or "there is no result")

    @property
    def size(self) -> int:
        """The number of bytes of the encoded result."""
        return 0 if self.result is msgspec.UNSET else len(self.result)


PauseScope = Literal["key", "consumer"]
_POSTPONED_FOR_CHARS_MAX = 200


def checked_scope(pause: PauseScope | None) -> PauseScope | None:
    if pause not in (None, "key", "consumer"):
        raise ValueError(f"pause must be 'key', 'consumer' or None, not {pause!r}")
    return pause


class Postponement(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """A message that is to be delivered again after `delay_ms`, without counting as a failed delivery."""

    id: str
    """The id of the lease, from the message's `lease.id`."""
    delay_ms: Duration
    """How long the message waits, up to a year."""
    pause: PauseScope | None = None
    """With `key` or `consumer`, the other messages of its key or of its consumer wait for as long."""
    reason: str | None = None
    """Why the message is postponed. Lookups show the first 200 characters."""

    def __post_init__(self) -> None:
        force_setattr(self, "delay_ms", delay_in_ms(self.delay_ms))
        checked_scope(self.pause)
        if self.reason is not None:
            force_setattr(self, "reason", str(self.reason)[:_POSTPONED_FOR_CHARS_MAX].encode(errors="replace").decode())


class Reject(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """A message that can't be processed and goes to the dead letters."""

    id: str
    """The id of the lease, from the message's `lease.id`."""
    reason: str | None = None
    """Why it can't be processed. The dead letter shows this."""
    traceback: str | None = None
    """The traceback of the rejection, of which the last 1,000 bytes are kept."""

    def __post_init__(self) -> None:
        force_setattr(self, "traceback", _traceback_text(self.traceback))


class Extend(msgspec.Struct, frozen=True, rename="camel"):
    """A lease that is to end `lease_ms` from now."""

    id: str
    """The id of the lease, from the message's `lease.id`."""
    lease_ms: Duration
    """How long from now the lease is to last."""

    def __post_init__(self) -> None:
        force_setattr(self, "lease_ms", milliseconds(self.lease_ms))


class Progress(msgspec.Struct, frozen=True):
    """How far a running job is. Lookups show it, and the job's next delivery has it as its `progress`."""

    id: str
    """The id of the lease, from the message's `lease.id`."""
    progress: Any
    """Whatever can be published, except bytes, in up to 1 KiB (the nodes' `progress_bytes_max`)."""

    def __post_init__(self) -> None:
        force_setattr(self, "progress", msgspec.Raw(encode_json(checked(self.progress, is_message=True))))


_read_settled, _read_details = reads(Settled), reads_field("details", Settled)


def _error_text(text: str | None) -> str | None:
    return (text and _valid(text[:ERROR_BYTES_MAX])[:ERROR_BYTES_MAX].decode(errors="ignore")) or None


def _traceback_text(text: str | None) -> str | None:
    return (text and _valid(text[-TRACEBACK_BYTES_MAX:])[-TRACEBACK_BYTES_MAX:].decode(errors="ignore")) or None


def _valid(text: str) -> bytes:
    return _CONTROL_CHARACTERS.sub(" ", text).encode(errors="replace")


def settle(
    topic: str,
    consumer: str,
    *,
    ack: Iterable[str] = (),
    nack: Iterable[Nack] = (),
    reject: Iterable[Reject] = (),
    extend: Iterable[Extend] = (),
    release: Iterable[str] = (),
    postpone: Iterable[Postponement] = (),
    complete: Iterable[Completion] = (),
    progress: Iterable[Progress] = (),
) -> Call[Settled]:
    """Settles or extends up to 400 leases. `complete` acknowledges messages with their results.

    `progress` extends no lease. Like `extend`, it lists the leases of cancelled jobs in the result's `cancelled`.

    Each lease succeeds or fails alone. Those that failed are unchanged, and are listed in the result's `failed`.
    Results that don't fit into one request are sent in several, and one that is refused becomes a `result_error`.
    """
    groups: Groups = {
        "ack": listed(ack, "ack"),
        "nack": listed(nack, "nack"),
        "reject": listed(reject, "reject"),
        "extend": listed(extend, "extend"),
        "release": listed(release, "release"),
        "postpone": listed(postpone, "postpone"),
        "complete": listed(complete, "complete"),
        "progress": listed(progress, "progress"),
    }
    return settle_groups(topic, consumer, groups)


def settle_groups(topic: str, consumer: str, groups: Groups, ran_ms: Mapping[str, int] | None = None) -> Call[Settled]:
    """Works like `settle`, with three more groups by which the cluster finds jobs that crash their workers.

    `alone` has the leases of jobs that run with no other job, and `stopping` those of such jobs whose worker is
    stopping. `crash` has a `Nack` for each job whose process has died. `ran_ms` has the run times of handlers, by
    lease id.
    """

    def divide(refusal: ProblemError) -> Division[Settled]:
        return Division([settle_groups(topic, consumer, part) for part in after_refusal(groups, refusal)], _joined)

    return Call(
        "POST",
        path("v1", "topics", topic, "consumers", consumer, "ack"),
        _settled,
        _encode_groups({**groups, "ranMs": ran_ms or {}}),
        JSON,
        result_codes=LEASE_LOST,
        divide=divide,
        has_leases=True,
    )


def after_refusal(groups: Groups, refusal: Exception) -> list[Groups]:
    """Returns what to send in place of a settlement that was refused for its results or tracebacks, or else nothing.

    The entries are halved until the one at fault is alone. It is then sent without its result or traceback, so that its
    lease is still settled.
    """
    if not isinstance(refusal, BodyTooLarge | BadRequest) or _ENTRY_FIELD.match(str(refusal.details.get("field"))):
        return []
    names = sorted(groups, key=lambda name: (name != "progress", name != "complete"))  # A node processes these first.
    entries = [(name, each) for name in names for each in groups[name]]
    has_details = any(getattr(each, "size", 0) or getattr(each, "traceback", None) for _, each in entries)
    if not has_details or len(entries) > LEASES_MAX:
        return []
    if middle := len(entries) // 2:
        halves = entries[:middle], entries[middle:]
        return [{name: [each for its, each in half if its == name] for name in names} for half in halves]
    [(name, entry)] = entries
    if name == "complete":
        return [{name: [Completion(entry.id, result_error=f"the result was refused: {refusal.message}")]}]
    return [{name: [replace(entry, traceback=None) if isinstance(entry, Nack | Reject) else entry]}]


def _joined(parts: Sequence[Settled]) -> Settled:
    failed = [each for part in parts for each in part.failed]
    return Settled(
        sum(part.ok for part in parts),
        failed,
        [each for part in parts for each in part.cancelled],
        [each for part in parts for each in part.unpaused],
    )


def settle_one(topic: str, consumer: str, action: str, entry: object) -> Call[None]:
    """Ends one lease with one of the actions of `settle`, and raises if that fails."""
    target = path("v1", "topics", topic, "consumers", consumer, "ack")

    def divide(refusal: ProblemError) -> Division[None]:
        parts = after_refusal({action: [entry]}, refusal)
        return Division([settle_one(topic, consumer, action, *part[action]) for part in parts], lambda _: None)

    return Call(
        "POST",
        target,
        _raise_failed,
        body(**{action: [entry]}),
        JSON,
        result_codes=LEASE_LOST,
        ambiguous_codes=LEASE_LOST,  # A retry finds the lease gone if the first request has settled it.
        divide=divide,
        has_leases=True,
    )


def keep_one(topic: str, consumer: str, action: str, entry: Extend | Progress) -> Call[bool]:
    """Extends one lease or reports its progress, and raises if that fails. Returns whether the job was cancelled."""

    def read(reply: Reply) -> bool:
        _raise_failed(reply)
        return bool(_settled(reply).cancelled)

    target = path("v1", "topics", topic, "consumers", consumer, "ack")
    return Call("POST", target, read, body(**{action: [entry]}), JSON, result_codes=LEASE_LOST, has_leases=True)


def _encode_groups(groups: Mapping[str, object]) -> bytes:
    return msgspec.json.encode({name: group for name, group in groups.items() if group})


def _raise_failed(reply: Reply) -> None:
    for failed in _settled(reply).failed:
        raise CLASSES.get(failed.code, ProblemError)(failed.detail)


def _settled(reply: Reply) -> Settled:
    """If no lease was settled, the response is a problem document whose details have the same fields."""
    return _read_settled(reply) if reply.status == OK else _read_details(reply)
