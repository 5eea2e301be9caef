"""The memory that one node allows for responses that its clients have not read yet (`unread_bytes_max`)."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from falconq_cluster.common.errors import FalconQError


@dataclass(slots=True)
class ResponseBudget:
    """Counts the bytes of responses that are built, and of those that proposed pulls may still produce.

    A read checks the budget right before it builds its response. A pull learns its size only when its messages are
    already taken, so it reserves its largest possible size before it is proposed.
    """

    bytes_max: int
    unread_bytes: int = 0
    """Responses that are built and wait to be sent or read."""
    reserved_bytes: int = 0
    """The bytes that are reserved for the responses of proposed pulls, until those pulls are applied."""

    @property
    def has_room(self) -> bool:
        return self.unread_bytes + self.reserved_bytes < self.bytes_max

    @property
    def is_nearly_full(self) -> bool:
        """Whether unread responses fill three quarters of the budget. Stalled clients are then disconnected sooner."""
        return self.unread_bytes >= self.bytes_max - self.bytes_max // 4

    @property
    def is_overdrawn(self) -> bool:
        """Whether unread responses exceed the budget by an eighth, in which case further responses are cut off."""
        return self.unread_bytes >= self.bytes_max + self.bytes_max // 8

    def check(self) -> None:
        """Raises: overloaded if unread responses use up the budget."""
        if self.unread_bytes >= self.bytes_max:
            raise self.refusal()

    def refusal(self) -> FalconQError:
        text = f"clients have not read {self.unread_bytes} bytes of responses from this node (unread_bytes_max)"
        return FalconQError("overloaded", f"{text}; retry shortly, or use another node")

    def release(self, size: int) -> None:
        self.unread_bytes -= size

    @contextmanager
    def holding(self, size: int) -> Iterator[None]:
        """Counts a response as unread during the block."""
        self.unread_bytes += size
        try:
            yield
        finally:
            self.release(size)
