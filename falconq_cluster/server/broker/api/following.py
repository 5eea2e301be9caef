"""The positions and pages of readers that follow a whole topic without a consumer."""

import msgspec

from falconq_cluster.server.broker.api.deliveries import Deliveries
from falconq_cluster.server.machine.commands.consumers import Start


class StreamPosition(msgspec.Struct, frozen=True, gc=False):
    """A place in all partitions of a topic. It means the same on every node, and in every shard."""

    creation: tuple[int, int]
    """The time and the index of the topic's creation, which tell it from another topic that had or gets its name."""
    offsets: tuple[int, ...]
    """The next offset of each partition, without trailing zeros. A partition that is not listed starts at 0."""
    skips_removed: bool = False
    """Whether the reader began at the oldest message, and has not yet passed everything that was removed."""
    restored_index: int = 0
    """The topic's last restore when the reader got this position, or 0."""

    def offset_in(self, partition: int) -> int:
        return self.offsets[partition] if partition < len(self.offsets) else 0

    @property
    def text(self) -> str:
        """The position as clients see it. gateway/parsing/stream_offsets.py describes and reads this form."""
        created_ms, created_index = self.creation
        offsets = ".".join(map(str, self.offsets)) or "0"
        mark = "_r" if self.skips_removed else ""
        restore = f"-{self.restored_index:x}" if self.restored_index else ""
        return f"{sum(self.offsets):019}_{created_ms:x}-{created_index:x}{restore}_{offsets}{mark}"


type StreamStart = StreamPosition | Start
"""A reader starts at a position that it has received, or else at the earliest message, at the latest, or at a time."""


class StreamPage(msgspec.Struct, frozen=True, kw_only=True, eq=False, gc=False):
    """The next messages of a stream. Readers at the same position get the same object, which hashes by identity."""

    deliveries: Deliveries
    position: StreamPosition
    """Where the next page begins."""
    is_up_to_date: bool
    """Whether that position is the end of the topic on this node, or the end that the reader has asked for."""

    __hash__ = object.__hash__
