"""The memory that one node allows for requests, over all its connections (`request_buffer_bytes_max`).

A request counts from its first byte to its response. The budget acts in three steps as it fills:

1. Large bodies of a known size take turns: one that does not fit beside those being read waits before it is read.
2. Requests that have been arriving for a long time are refused, so that stalled clients can't keep others out.
3. The request that needs more room is refused. Large ones are refused first, which leaves room for acknowledgements.
"""

from collections.abc import Callable
from typing import Protocol

UNCOUNTED_BYTES = 4096
"""A request up to this size is part of its connection's own memory, and is never refused."""
SMALL_BYTES = 65_536
"""Only requests up to this size may use the last eighth of the budget."""
SLOW_MS = 1000
"""When memory runs short, a request that has been arriving for this long is refused to make room for others."""


class Holder(Protocol):
    """A connection that holds bytes of requests."""

    @property
    def has_whole_request(self) -> bool:
        """Whether the current request has arrived in full. Refusing it would then free no memory."""

    def refuse(self) -> None:
        """Drops the request that is arriving, and reports the bytes that it still holds to `RequestBudget.hold`."""

    def take_turn(self) -> None:
        """Resumes reading a body that had to wait because `RequestBudget.expect` returned False."""


class RequestBudget:
    """Counts the request bytes that each connection holds, and tells connections when to wait or to refuse."""

    def __init__(self, bytes_max: int, now_ms: Callable[[], int]) -> None:
        self.bytes_max = bytes_max
        self.held_bytes = 0
        self._now_ms = now_ms
        self._held: dict[Holder, int] = {}
        self._arriving: dict[Holder, int] = {}
        """When each connection's request began to count toward the budget, oldest first.

        Some of these requests may have arrived in full by now.
        """
        self._expected: dict[Holder, int] = {}
        """The announced size of each request that `expect` has allowed to be read."""
        self._expected_bytes = 0
        self._waiting: dict[Holder, int] = {}
        """The announced size of each request whose body may not be read yet for lack of room, oldest first."""
        self._kept_bytes = 0
        """The part of `held_bytes` that stays with its connections between requests."""

    @property
    def is_overdrawn(self) -> bool:
        """Whether the budget is exceeded by more than an eighth. Refusing is then not enough: connections close."""
        return self.held_bytes > self.bytes_max + self.bytes_max // 8

    def hold(self, holder: Holder, size: int) -> None:
        """Records the total number of bytes that the connection holds now."""
        self.held_bytes += size - self._held.pop(holder, 0)
        if size:
            self._held[holder] = size

    def make_room(self, holder: Holder, request_bytes: int) -> bool:
        """Refuses slow requests while the budget is exceeded, and returns whether this one may go on."""
        limit = self.bytes_max if request_bytes <= SMALL_BYTES else self.bytes_max - self.bytes_max // 8
        now_ms = self._now_ms()
        self._arriving.setdefault(holder, now_ms)
        # A single request may exceed a small budget, because it could never be served otherwise.
        while self.held_bytes > limit and self.held_bytes - self._kept_bytes > self._held.get(holder, 0):
            oldest, since_ms = next(iter(self._arriving.items()))
            if oldest is holder or now_ms - since_ms < SLOW_MS:
                return False
            del self._arriving[oldest]
            if not oldest.has_whole_request:
                oldest.refuse()
        return True

    def expect(self, holder: Holder, size: int) -> bool:
        """Returns whether a request of this size may be read now. If not, `Holder.take_turn` is called later."""
        if size > SMALL_BYTES and (self._waiting or not self._fits(size)):
            self._waiting[holder] = size
            return False
        self._begin_turn(holder, size)
        return True

    def end(self, holder: Holder) -> None:
        """Forgets a request that was answered or refused."""
        self._arriving.pop(holder, None)
        self.end_turn(holder)

    def end_turn(self, holder: Holder) -> None:
        """Frees the room that `expect` reserved for the request, and lets waiting requests be read.

        The bytes that the connection has already received still count.
        """
        if self._waiting.pop(holder, None) is not None:
            self._arriving.pop(holder, None)  # Its wait for room must not make the client count as slow.
        self._expected_bytes -= self._expected.pop(holder, 0)
        while self._waiting:
            first, size = next(iter(self._waiting.items()))
            if not self._fits(size):
                break
            del self._waiting[first]
            self._arriving.pop(first, None)
            self._begin_turn(first, size)
            first.take_turn()

    def keep(self, more_bytes: int) -> bool:
        """Returns whether a connection may keep more bytes between its requests. A negative number gives bytes back."""
        if more_bytes > 0 and self._kept_bytes + more_bytes > self.bytes_max // 3:
            return False
        self._kept_bytes += more_bytes
        return True

    def _fits(self, size: int) -> bool:
        """Returns whether room can be reserved now for reading a request of this size.

        Reservations use at most half of the budget, unless there is only one. The other half is for the first bytes of
        waiting requests, and for all other requests.
        """
        return not self._expected or self._expected_bytes + size <= self.bytes_max // 2

    def _begin_turn(self, holder: Holder, size: int) -> None:
        self._expected_bytes += size - self._expected.get(holder, 0)
        self._expected[holder] = size
