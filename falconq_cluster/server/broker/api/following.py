"""The positions and pages of readers that follow a whole topic without a consumer."""

import msgspec


class StreamPosition(msgspec.Struct, frozen=True, gc=False):
    """A place in all partitions of a topic. It means the same on every node, and in every shard."""

    creation: tuple[int, int]
    """The time and the index of the topic's creation, which tell it from another topic that had or gets its name."""
    offsets: tuple[int, ...]
    """The next offset of each partition, without trailing zeros. A partition that is not listed starts at 0."""
    skips_removed: bool = False
    """Whether the reader began at the oldest message, and has not yet passed everything that was removed."""

    def offset_in(self, partition: int) -> int:
        return self.offsets[partition] if partition < len(self.offsets) else 0
