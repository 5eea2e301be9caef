"""Requests and responses about schedules."""

from __future__ import annotations

import msgspec

from falconq_cluster.broker.api.publish import Priority
from falconq_cluster.machine.commands.schedules import ScheduleOptions, Timing
from falconq_cluster.machine.format.rows import ScheduleRow

SCHEDULED_AT = "falconq-scheduled-at"
"""The header of each run's message, with the time for which the run was planned."""


class ScheduledMessage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What each run publishes. It is stored in MessagePack, so fields can only be added at the end, with defaults."""

    message: bytes
    """This is JSON text, which is kept byte for byte."""
    priority: Priority = None
    partition_key: str | None = None
    partition: int | None = None
    headers: tuple[tuple[str, str], ...] = ()
    """These are sorted, so that equal messages have equal bytes."""
    ttl_ms: int = 0


class ScheduleSettings(msgspec.Struct, frozen=True, gc=False):
    """Everything that defines a schedule."""

    timing: Timing
    options: ScheduleOptions
    message: ScheduledMessage


class ScheduleInfo(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A schedule with its runs."""

    topic: str
    name: str
    row: ScheduleRow
    message: ScheduledMessage
    index: int
    """The log index of the state that is shown."""
    is_new: bool = False
