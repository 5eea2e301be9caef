"""Operations that change or cancel one stored message."""

from typing import ClassVar

import msgspec

from falconq_cluster.server.machine.commands.base import KeysWritten, Refused, TopicRequest
from falconq_cluster.server.machine.commands.consumers import Redriven
from falconq_cluster.server.machine.versions import (
    JOB_FACTS_VERSION,
    JOBS_VERSION,
    PARTIAL_MOVES_VERSION,
    SINGLE_REDRIVE_VERSION,
)

EDIT_KEYS_MAX = 15
"""Changing or cancelling one message writes at most this many keys to the store (P12).

11 are for cutting its record batch into up to four, with the keys that locate their ids and the partition's row. One
counts the removed message in its topic, and 3 store the message in its new place.
"""


class ChangeMessage(TopicRequest, frozen=True, tag=42):
    """Change the priority level or the due time of a message that was never delivered."""

    keys_max: ClassVar[int] = EDIT_KEYS_MAX
    log_index: int
    number: int
    """The message's id is "<log_index>.<number>"."""
    partition: int = -1
    offset: int = -1
    """The message's partition and offset as the proposing node found them, or -1 while it is delayed."""
    level: int = -1
    """The new level, or -1 to keep the present one."""
    due_ms: int = -1
    """Log time from which it is delivered; -1 leaves it. A time in the past counts as now."""
    delay_ms: int = -1
    """Like `due_ms`, but as a delay from the command's log time. At most one of the two is set."""

    def size_bytes(self) -> int:
        return len(self.topic) + 96


class CancelMessage(TopicRequest, frozen=True, tag=43):
    """Remove a message that was never delivered."""

    keys_max: ClassVar[int] = EDIT_KEYS_MAX
    log_index: int
    number: int
    partition: int = -1
    offset: int = -1
    """The message has the id "<log_index>.<number>".

    `partition` and `offset` are where the proposing node found it, or -1 while it is delayed.
    """

    def size_bytes(self) -> int:
        return len(self.topic) + 96


class RedriveMessage(TopicRequest, frozen=True, tag=45):
    """Move one dead letter of a topic back."""

    keys_max: ClassVar[int] = EDIT_KEYS_MAX
    since: ClassVar[int] = SINGLE_REDRIVE_VERSION
    adds_messages: ClassVar[bool] = True
    log_index: int
    number: int
    partition: int
    offset: int
    """The id and the position are those in the topic's dead-letter topic."""

    def size_bytes(self) -> int:
        return len(self.topic) + 96


class RedriveMessageToFailed(RedriveMessage, frozen=True, tag=157):
    """Move one dead letter back, only for the consumer that failed to process it."""

    since: ClassVar[int] = JOBS_VERSION


class RedriveFromQueue(RedriveMessage, frozen=True, tag=118):
    """Return one message of an SQS dead-letter queue to its source. `topic` is that of the dead-letter queue."""

    since: ClassVar[int] = PARTIAL_MOVES_VERSION

    def keys_written(self, partitions: int) -> KeysWritten:
        """Adds a key for each partition, because dropping the consumer's per-key queues rewrites all its cursors."""
        return KeysWritten(partitions + EDIT_KEYS_MAX)


class RedriveInOrder(TopicRequest, frozen=True, tag=184):
    """Redrive single dead letters of one topic in order, until the log entry reaches its limit of work."""

    since: ClassVar[int] = JOB_FACTS_VERSION
    adds_messages: ClassVar[bool] = True
    redrives: list[RedriveMessage | RedriveMessageToFailed | RedriveFromQueue]

    def size_bytes(self) -> int:
        return len(self.topic) + 64 + sum(each.size_bytes() for each in self.redrives)

    def keys_written(self, partitions: int) -> KeysWritten:
        return KeysWritten(partitions + EDIT_KEYS_MAX * len(self.redrives))


class RedrivenInOrder(msgspec.Struct, frozen=True, tag=True):
    """The results of the first redrives. The others are left for another entry."""

    results: list[Redriven | Refused]


class MessageChanged(msgspec.Struct, frozen=True, tag=True):
    """The result of an edit, which says where the message is now."""

    topic: str
    partition: int
    level: int
    offset: int
    """-1 while it is delayed."""
    due_ms: int
    """The log time at which it becomes due, or 0 if it is not delayed."""


EditOperation = ChangeMessage | CancelMessage | RedriveMessage | RedriveMessageToFailed | RedriveFromQueue
