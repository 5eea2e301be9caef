"""Attempts of consumes that have had no messages yet.

Rules:
- An id is used again until an answer has messages: a request that was given up may still take some under it.
- No two calls have one id at the same time, also in threads.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from falconq_cluster.client.answers import Consumed
from falconq_cluster.client.calls.building import new_key


@dataclass(slots=True)
class OpenAttempt:
    """The attempt of one call."""

    id: str
    has_messages: bool = False

    def answered(self, consumed: Consumed) -> Consumed:
        self.has_messages = bool(consumed.messages)
        return consumed


class OpenAttempts:
    """Those of one client: for each consumer, at most as many as it ever had calls at a time."""

    def __init__(self) -> None:
        self._ids: dict[tuple[str, str], deque[str]] = {}

    @contextmanager
    def next(self, topic: str, consumer: str, own: str | None) -> Iterator[OpenAttempt]:
        """The oldest open attempt, or a new one. A caller with an id of its `own` repeats that itself."""
        ids = deque([own]) if own else self._ids.setdefault((topic, consumer), deque())
        try:
            attempt = OpenAttempt(ids.popleft())
        except IndexError:
            attempt = OpenAttempt(new_key())
        try:
            yield attempt
        finally:
            if not attempt.has_messages:
                ids.append(attempt.id)
