"""The state of a topic in the retention model: its messages, its delayed messages and its idempotency keys.

The model keeps every message that was ever appended, and marks those that are gone. The checks are in `retention`,
`retention_consumers`, `retention_end` and `edits`.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from falconq_cluster.server.machine.commands.append import Appended, AppendedMany, Part
from tests.sim.clients.retention import RECORD_BYTES
from tests.sim.models.retention_consumers import Consumer, Message, Stock

UNLIMITED = 1 << 60


@dataclass(frozen=True, slots=True)
class Delayed:
    """A delayed message that has not been released yet."""

    part: Part
    due_ms: int
    record: bytes
    number: int
    """Its index within its part of the append."""
    first: int = 0
    """The index of the first message of its record batch. An edit splits a batch."""

    def is_with(self, other: Delayed) -> bool:
        return self.part is other.part and self.first == other.first


@dataclass(slots=True)
class KeptTopic(Stock):
    """The complete state of one topic."""

    name: str = ""
    is_work_queue: bool = False
    """Whether the response to its last change said so."""
    has_refused: bool = False
    """Whether it has ever refused an append for lack of room."""
    consumers: dict[str, Consumer] = field(default_factory=dict)
    waiting: dict[str, Delayed] = field(default_factory=dict)
    """The delayed messages, by id."""
    by_id: dict[str, Message] = field(default_factory=dict)
    """The latest position of each message, by id."""
    cancelled: set[str] = field(default_factory=set)
    """The ids of the cancelled messages."""
    known: dict[str, tuple[Appended | AppendedMany, int, int]] = field(default_factory=dict)
    """The result, log index and elapsed time of the last append with each idempotency key."""

    def first(self, key: str, elapsed_ms: int) -> tuple[Appended | AppendedMany, int] | None:
        """Returns the result and log index of the append with this key, or None outside its deduplication window."""
        found = self.known.get(key)
        return None if found is None or elapsed_ms - found[2] >= self.config.dedupe_window_ms else found[:2]

    def kept(self) -> Iterator[Message]:
        return (message for partition in self.partitions for message in partition if not message.is_gone)

    @property
    def kept_max(self) -> int:
        """The number of messages that the topic may keep. All have the same size, so a byte limit is a count too."""
        retention = self.config.retention
        by_bytes = retention.bytes // RECORD_BYTES if retention.bytes else UNLIMITED
        return min(retention.messages or UNLIMITED, by_bytes)

    def append(
        self, part: Part, base: int, ids: Sequence[str], now_ms: int, first: int = 0, *, had_id: bool = False
    ) -> None:
        """Appends messages of a part, starting with the one at index `first`."""
        partition = self.partitions[part.partition]
        queue = self.queues.setdefault((part.partition, part.level), [])
        for number, message_id in enumerate(ids, first):
            expires_ms = now_ms + part.ttl_ms if part.ttl_ms else 0
            position = (part.partition, len(partition))
            record = record_of(part, number)
            message = Message(position, part.level, len(queue), now_ms, expires_ms, message_id, record, [base], had_id)
            partition.append(message)
            queue.append(message)
            self.by_id[message_id] = message


def record_of(part: Part, number: int) -> bytes:
    return part.records[number * RECORD_BYTES : (number + 1) * RECORD_BYTES]
