"""The attempt ids of `consume` calls that have not received messages yet.

An attempt id is to a `consume` what an idempotency key is to a publish: a request with the same id gets the same
messages again.

Rules:
- An id is reused until a response has messages, because an abandoned request may still take messages under it.
- No two calls use the same id at the same time, whether in threads or in forked processes.
"""

import os
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from falconq_cluster.client.answers import Consumed
from falconq_cluster.client.calls.building import new_id


@dataclass(slots=True)
class OpenAttempt:
    """The attempt id of one `consume` call, and whether that call has received messages."""

    id: str
    has_messages: bool = False

    def answered(self, consumed: Consumed) -> Consumed:
        self.has_messages = bool(consumed.messages)
        return consumed


class OpenAttempts:
    """A client's attempt ids that have brought no messages yet, which its next `consume` calls reuse.

    A consumer has at most as many of them as it ever had concurrent calls.
    """

    def __init__(self) -> None:
        self._ids: dict[tuple[int, str, str], deque[str]] = {}

    @contextmanager
    def next(self, topic: str, consumer: str, own: str | None) -> Iterator[OpenAttempt]:
        """Yields the id that has waited longest for reuse, or a new one, and keeps it if the call gets no messages.

        If the caller passes its `own` id, that one is used and not kept, because the caller handles retries itself.
        """
        ids = deque([own]) if own else self._ids.setdefault((os.getpid(), topic, consumer), deque())
        try:
            attempt = OpenAttempt(ids.popleft())
        except IndexError:
            attempt = OpenAttempt(new_id())
        try:
            yield attempt
        finally:
            if not attempt.has_messages:
                ids.append(attempt.id)
