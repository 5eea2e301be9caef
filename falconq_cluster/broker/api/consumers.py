"""Requests and answers about consumers."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from falconq_cluster.machine.commands.consumers import ConsumerSettings, Start
from falconq_cluster.machine.views.consumers import ConsumerView


class ConsumerRequest(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Some settings of a consumer; it keeps the others, or takes their defaults when it is created."""

    topic: str
    consumer: str
    given: ConsumerSettings
    is_change: bool = False
    """Whether the consumer must exist."""
    deadline_ms: int


class SeekRequest(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A new position for a consumer."""

    topic: str
    consumer: str
    to: Start
    deadline_ms: int


class ConsumerInfo(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The answer to requests about a consumer."""

    topic: str
    levels: Sequence[str]
    view: ConsumerView
    log_time_ms: int
    index: int
    """Log index of the state shown."""
    is_new: bool = False
