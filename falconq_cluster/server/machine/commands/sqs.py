"""The operations on SQS queues.

A queue is a topic with a queue row and the consumer `sqs`. The machine understands only the settings that affect
delivery. It keeps attributes and tags as text, and replaces them only if the proposer has seen their latest version, so
concurrent changes through several nodes lose no update.
"""

from typing import ClassVar

import msgspec

from falconq_cluster.server.machine.commands.base import KeysWritten, TopicRequest
from falconq_cluster.server.machine.commands.deliver import LEASE_BYTES
from falconq_cluster.server.machine.times import DurationMs
from falconq_cluster.server.machine.versions import PARTIAL_MOVES_VERSION, SQS_VERSION

NO_QUEUE = 0
"""The version of a queue that does not exist."""
DELETE = -1
"""A receipt with this visibility timeout deletes its message."""
FOREIGN_RECEIPT, EXPIRED_RECEIPT, MESSAGE_GONE, HIDDEN_TOO_LONG = "foreign", "expired", "gone", "too_long"
"""The reasons for which a receipt fails."""


class QueueConfig(msgspec.Struct, frozen=True, array_like=True):
    """The settings of a queue."""

    visibility_ms: DurationMs
    delay_ms: DurationMs
    retention_ms: DurationMs
    dead_letter_topic: str
    """The topic of the dead-letter queue, or "" if messages are redelivered without end."""
    receives_max: int
    attributes: dict[str, str]
    """All attributes as clients see them. The fields above are derived from these."""
    tags: dict[str, str]


class QueueCommand(TopicRequest, frozen=True):
    """The base of the operations on one queue."""

    since: ClassVar[int] = SQS_VERSION

    def size_bytes(self) -> int:
        return len(self.topic) + 256

    def keys_written(self, partitions: int) -> KeysWritten:
        """Counts the keys of a purge, which writes most: all partitions and cursors, the consumer, and deletions."""
        return KeysWritten(2 * partitions + 16)


class SetQueue(QueueCommand, frozen=True, tag=110):
    """Create or change a queue, if it still has this version. An existing topic becomes a queue."""

    travels_alone: ClassVar[bool] = True
    if_version: int
    config: QueueConfig

    @property
    def creates_topic(self) -> bool:
        return self.if_version == NO_QUEUE

    @property
    def linked_topic(self) -> str:
        return self.config.dead_letter_topic

    def size_bytes(self) -> int:
        pairs = (*self.config.attributes.items(), *self.config.tags.items())
        return len(self.topic) + 512 + sum(len(name.encode()) + len(value.encode()) + 8 for name, value in pairs)


class DeleteQueue(QueueCommand, frozen=True, tag=111):
    """Delete a queue. Its topic stays if it was there before the queue."""

    travels_alone: ClassVar[bool] = True
    deletes_topic: ClassVar[bool] = True


class PurgeQueue(QueueCommand, frozen=True, tag=112):
    """Remove all messages, also hidden and delayed ones, and forget their deduplication ids."""

    writes_all_cursors: ClassVar[bool] = True
    travels_alone: ClassVar[bool] = True


class UseGroups(QueueCommand, frozen=True, tag=116):
    """Let the message groups of a standard queue take turns. This is off until a queue gets a group, to save work."""


class Receipt(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A received message, and what to do with it."""

    topic_number: int
    """A queue that is created again under the same name reuses offsets, but has another number."""
    partition: int
    offset: int
    nonce: bytes
    visibility_ms: int
    """The time from now for which the message stays hidden, or `DELETE`."""


class SettleReceipts(QueueCommand, frozen=True, tag=113):
    """Delete messages or change their visibility. Each receipt succeeds or fails alone."""

    is_of_worker: ClassVar[bool] = True
    receipts: list[Receipt]

    def size_bytes(self) -> int:
        return len(self.topic) + 64 + len(self.receipts) * LEASE_BYTES

    def keys_written(self, partitions: int) -> KeysWritten:
        """Counts two keys for each receipt: its lease, and a row shared with other leases or the consumer's cursors."""
        del partitions
        return KeysWritten(2 * len(self.receipts) + 1)


class StartMove(QueueCommand, frozen=True, tag=114):
    """Start a task that moves the visible messages of a dead-letter queue."""

    task_id: str
    destination: str
    """The topic of the destination queue, or "" to return each message to its source."""
    rate: int
    """The most messages to move per second, or 0 for no limit."""

    @property
    def linked_topic(self) -> str:
        return self.destination


class StartLimitedMove(StartMove, frozen=True, tag=117):
    """Start a move task that ends after this many messages."""

    since: ClassVar[int] = PARTIAL_MOVES_VERSION
    count_max: int


class CancelMove(QueueCommand, frozen=True, tag=115):
    """Cancel a running move task."""

    task_id: str


SqsOperation = (
    SetQueue | DeleteQueue | PurgeQueue | UseGroups | SettleReceipts | StartMove | StartLimitedMove | CancelMove
)
