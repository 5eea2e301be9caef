"""Requests and answers about dead letters."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec


class DeadLettersRequest(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """One page of a topic's dead letters."""

    topic: str
    after: tuple[int, int]
    """(offset, partition) of the last message on the page before; (0, -1) to begin."""
    limit: int


class RedriveRequest(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Dead letters that are to move back."""

    topic: str
    count_max: int | None
    """None for all; 0 ends a redrive in progress."""
    rate: int
    """Messages a second at most; 0 for no limit."""
    deadline_ms: int


class RedriveInfo(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Dead letters are being moved back to their topic."""

    topic: str
    dead_letter_topic: str
    count: int
    index: int


class DeadLetter(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A message in a dead-letter topic. What is None is unknown: the message was published there."""

    id: str
    message: bytes
    priority: str
    partition_key: str | None
    headers: bytes | None
    """Those that the message had in its topic."""
    died_ms: int
    reason: str | None
    consumer: str | None
    delivery_count: int | None
    topic: str | None
    partition: int | None
    offset: int | None
    original_id: str | None


class DeadLetterPage(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Dead letters, the oldest first."""

    topic: str
    dead_letter_topic: str
    letters: Sequence[DeadLetter]
    following: tuple[int, int] | None
    """`after` of the next page; None on the last one."""
    index: int
    """Log index of the state shown."""
