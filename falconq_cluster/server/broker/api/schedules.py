"""Requests and responses about schedules."""

from collections.abc import Sequence
from typing import Literal

import msgspec

from falconq_cluster.server.broker.api.publish import Priority
from falconq_cluster.server.machine.commands.schedules import ScheduleOptions, ScheduleOwner, Timing
from falconq_cluster.server.machine.format.records import ON_FAILURE
from falconq_cluster.server.machine.format.topic_rows import ScheduleRow
from falconq_cluster.server.machine.stored_settings import Quotas

SCHEDULED_AT = "falconq-scheduled-at"
"""The header of each run's message, with the time for which the run was planned."""
SKIPS_MIN = 3
"""A schedule needs attention once it has skipped this many runs in a row."""

AwaitedReason = Literal["running", "retrying", "waiting", "delayed", "paused", "no_consumer", "steps", "unknown"]


def keeps_skipping(row: ScheduleRow) -> bool:
    return row.skipped_in_row >= SKIPS_MIN and row.options.skips_while_unsettled and not row.is_paused


class AwaitedJob(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The unsettled job of an earlier run, because of which a schedule skips its runs."""

    job_id: str | None = None
    consumer: str | None = None
    reason: AwaitedReason
    running_ms: int | None = None
    due_ms: int | None = None


class OwnerQuotas(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The token's own quotas at the time when it set a schedule. They are stored with the schedule's message."""

    quotas: Quotas
    topics: tuple[str, ...]
    """The patterns of the topics to which the token may publish. Its quota of stored bytes covers these topics."""

    @classmethod
    def of(cls, quotas: Quotas, roles: Sequence[str]) -> OwnerQuotas:
        granted = (role.partition(":") for role in roles)
        return cls(quotas, tuple(pattern or "*" for role, _, pattern in granted if role in ("publish", "admin")))


class ScheduleAccount(msgspec.Struct, frozen=True, gc=False):
    """The token that sets a schedule."""

    owner: ScheduleOwner
    quotas: OwnerQuotas | None
    """This is None for the admin token, to which not even the default quotas apply."""
    is_limited: bool
    """Whether the token has any quota, of its own or by default."""


class MessageTemplate(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What each run publishes. It is stored in MessagePack, so fields can only be added at the end, with defaults."""

    message: bytes
    """This is JSON text, which is kept byte for byte."""
    priority: Priority = None
    partition_key: str | None = None
    partition: int | None = None
    headers: tuple[tuple[str, str], ...] = ()
    """These are sorted, so that equal messages have equal bytes."""
    ttl_ms: int = 0
    quotas: OwnerQuotas | None = None

    @property
    def on_failure(self) -> str | None:
        return dict(self.headers).get(ON_FAILURE)


class ScheduleSettings(msgspec.Struct, frozen=True, gc=False):
    """Everything that defines a schedule."""

    timing: Timing
    options: ScheduleOptions
    message: MessageTemplate
    keep_ms: int = 0
    keeps_outcome: bool = False
    """Whether outcomes are kept for `KEEP_OUTCOME_MS` if neither `keep_ms` nor the topic names a time."""
    wants_work_queue: bool | None = None
    """What a missing topic is created as, as in a `PublishBatch`. This is not stored with the schedule."""


class ScheduleInfo(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A schedule with its runs."""

    topic: str
    name: str
    row: ScheduleRow
    message: MessageTemplate
    index: int
    """The log index of the state that is shown."""
    is_new: bool = False
    unchanged: str | None = None
    """Why a pause or a resume had nothing to do."""
    awaited: AwaitedJob | None = None
