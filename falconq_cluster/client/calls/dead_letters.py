"""Calls about messages that could not be processed."""

from __future__ import annotations

import msgspec

from falconq_cluster.client.answers import Answer, DeadLetter, Redriven
from falconq_cluster.client.calls.building import JSON, body, path, reads
from falconq_cluster.client.connections.exchange import Call


class DeadLetterPage(Answer, frozen=True):
    """Dead letters, the oldest first."""

    dead_letters: list[DeadLetter]
    following: str | None = msgspec.field(name="next", default=None)
    """`after` of the next page; None on the last one."""


def dead_letters(topic: str, *, after: str | None = None, count: int = 100, fresh: bool = True) -> Call[DeadLetterPage]:
    """A page of the topic's dead letters, with their reasons."""
    consistency = "linearizable" if fresh else None
    target = path("v1", "topics", topic, "dead-letters", after=after, max=count, consistency=consistency)
    return Call("GET", target, reads(DeadLetterPage))


def redrive(topic: str, *, count: int | None = None, rate: int | None = None) -> Call[Redriven]:
    """Moves dead letters back to their topic: all or `count`, at most `rate` a second; `count=0` ends a redrive."""
    target = path("v1", "topics", topic, "dead-letters:redrive")
    # A repeat would move another `count` messages.
    return Call("POST", target, reads(Redriven), body(max=count, rate=rate), JSON, is_repeatable=not count)
