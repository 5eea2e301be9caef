"""Requests that read messages without moving a consumer: peek and replay."""

import msgspec

ORDER_OFFSET = "offset"
ORDER_DELIVERY = "delivery"


class PeekRequest(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Reads stored messages without changing anything."""

    topic: str
    batch: int = 1
    partition: int | None = None
    """None reads all partitions, one after the other in offset order."""
    offset: int | None = None
    """Lowest offset to show; None starts at the oldest stored message."""
    at_ms: int | None = None
    """Show only messages published at this time (ms since 1970) or later; combines with `offset`."""
    order: str = ORDER_OFFSET
    """ORDER_OFFSET, or ORDER_DELIVERY: the order in which a new consumer would receive them."""


class ReplayRequest(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Reads a partition's messages from an offset or a time on."""

    topic: str
    partition: int | None
    """None for a topic with a single partition."""
    offset: int | None = None
    at_ms: int | None = None
    """Start at messages published then or later. Without `offset` and `at_ms`: at the oldest retained message."""
    limit: int
    is_of_retained: bool = False
    """Whether `offset` only continues a replay that began at the oldest retained message."""

    @property
    def is_of_history(self) -> bool:
        """Whether the caller has chosen a position, and so expects every message that was published after it."""
        return (self.offset is not None or self.at_ms is not None) and not self.is_of_retained
