"""Requests that settle or extend leases, and their results."""

from collections.abc import Sequence
from enum import IntEnum

import msgspec

AS_RETRIED = -1


class ActionKind(IntEnum):
    """What to do with a lease; the values are those of `machine.commands.deliver.SettleKind`."""

    ACK = 1
    NACK = 2
    EXTEND = 3
    RELEASE = 4
    REJECT = 5
    PROGRESS = 6
    ALONE = 7
    CRASH = 8
    STOPPING = 9
    PAUSE_KEY = 10
    PAUSE_CONSUMER = 11


class LeaseAction(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """One action on one lease."""

    kind: ActionKind
    lease_id: str
    ms: int = 0
    """A duration, whose meaning depends on `kind`.

    For NACK, it is the delay before redelivery, or `AS_RETRIED` for the topic's setting. For EXTEND, it is the lease's
    new duration from now. For RELEASE, it is how long the message is postponed.
    """
    priority: str | int | None = None
    """NACK: the level in which it is redelivered; None keeps its level."""
    reason: str = ""
    """REJECT: the reason, stored with the dead letter; NACK and CRASH: the worker's error."""
    result: bytes = b""
    """ACK: the job's result, as JSON."""
    result_error: str = ""
    """ACK: why the job has no result."""
    traceback: str = ""
    """NACK, REJECT and CRASH: where the error happened."""
    progress: bytes = b""
    """PROGRESS: how far the job is, as JSON."""

    @property
    def has_details(self) -> bool:
        return bool(self.result or self.result_error or self.traceback or self.progress)


class SettleRequest(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Actions on leases of one consumer, applied in order."""

    topic: str
    consumer: str
    actions: list[LeaseAction]
    deadline_ms: int
    has_details: bool = False
    """Whether any action has a result, a `result_error`, a traceback or progress."""
    has_later_kinds: bool = False
    """Whether any action is `ALONE` or a later kind, or a `RELEASE` with a reason, which need `SettleCrashes`."""


class FailedAction(msgspec.Struct, frozen=True, gc=False):
    """An action that was refused and changed nothing."""

    lease_id: str
    code: str
    detail: str


class Settled(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The result of a `SettleRequest`."""

    ok_count: int
    failed: list[FailedAction]
    """In the order of the request's actions."""
    index: int
    cancelled: Sequence[str] = ()
    """The ids of the leases that are still valid, although their jobs were cancelled."""
    unpaused: Sequence[str] = ()
    """The leases that asked to pause their partition key in vain. Their jobs were postponed all the same."""
