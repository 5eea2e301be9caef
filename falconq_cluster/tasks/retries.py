"""Handles the retry of a task whose own queue is full.

A library retries a task by publishing it again, with a counter and perhaps a traceback. If all tasks of a full queue do
that, they use up the nodes' reserve for accepted work, and all workers would wait for space that only they can free. So
a broker postpones the original message instead, which takes no space.

The original lacks the new counter. This process remembers the retry, and runs it if it gets the message again. Another
process would run the original, so a task may be tried more often than its library allows.
"""

import threading

from falconq_cluster.client import Message, Postpone, ProblemError
from falconq_cluster.client.errors import DiskLow, QuotaExceeded, TopicFull
from falconq_cluster.tasks.queues import task_of

DELAY_S_MIN = 1.0
"""A postponed message keeps its place, so without a delay it would hold up the tasks behind it."""
BYTES_MAX = 64 << 20
"""Beyond this size, the oldest retries are forgotten."""


def lacks_space(error: ProblemError) -> bool:
    """Returns whether the refusal may last until tasks have finished. The other limits pass with time."""
    return isinstance(error, TopicFull | DiskLow) or (
        isinstance(error, QuotaExceeded) and "storedBytes" in error.details
    )


class PostponedRetries:
    """The retries that one broker could not send. Threads may share it."""

    def __init__(self) -> None:
        self._retries: dict[tuple[str, str], bytes] = {}
        self._size = 0
        self._lock = threading.Lock()

    def postpone(self, topic: str, message_id: str, retry: bytes, delay_s: float) -> Postpone:
        """Remembers the retry of a message, and returns the outcome for that message."""
        with self._lock:
            self._size += len(retry) - len(self._retries.get((topic, message_id), b""))
            self._retries[topic, message_id] = retry
            while self._size > BYTES_MAX:
                self._size -= len(self._retries.pop(next(iter(self._retries))))
        return Postpone(max(delay_s, DELAY_S_MIN))

    def task_in(self, topic: str, message: Message) -> bytes:
        """Returns the task to run for a pulled message. Raises `ValueError` if there is none."""
        with self._lock:
            retry = self._retries.pop((topic, message.id), b"")
            self._size -= len(retry)
        return retry or task_of(message.message)
