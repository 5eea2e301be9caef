"""The attempt ids of `consume` calls that have not received messages yet.

Rules:
- An id is reused until a response has messages, because an abandoned request may still take messages under it.
- No two calls use the same id at the same time, whether in threads or in forked processes.
"""

from __future__ import annotations

import os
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
    """The open attempts of one client. A consumer has at most as many as it ever had concurrent calls."""

    def __init__(self) -> None:
        self._ids: dict[tuple[int, str, str], deque[str]] = {}

    @contextmanager
    def next(self, topic: str, consumer: str, own: str | None) -> Iterator[OpenAttempt]:
        """Yields the oldest open attempt or a new one. A caller that passes its `own` id handles retries itself."""
        ids = deque([own]) if own else self._ids.setdefault((os.getpid(), topic, consumer), deque())
        try:
            attempt = OpenAttempt(ids.popleft())
        except IndexError:
            attempt = OpenAttempt(new_key())
        try:
            yield attempt
        finally:
            if not attempt.has_messages:
                ids.append(attempt.id)
