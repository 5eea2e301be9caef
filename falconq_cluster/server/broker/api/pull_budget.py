"""The limits of a pull that takes from several topics or shards, one after the other."""


class PullBudget:
    """The messages and bytes that still fit into one response."""

    __slots__ = ("bytes_left", "count_left")

    def __init__(self, count: int, bytes_max: int | None, *, node_bytes_max: int) -> None:
        """A request can lower the node's limit on bytes, but not raise it."""
        self.count_left = count
        self.bytes_left = min(bytes_max or node_bytes_max, node_bytes_max)

    @property
    def has_room(self) -> bool:
        return self.count_left > 0 and self.bytes_left > 0

    def take(self, count: int, size: int) -> None:
        """Counts messages whose bodies, keys and headers have `size` bytes."""
        self.count_left -= count
        self.bytes_left -= size
