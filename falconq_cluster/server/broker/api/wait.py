"""Lets the gateway shorten the long poll of a request that was relayed or routed again, or whose token expires."""

from collections.abc import Callable


class Wait:
    """The wait of one request."""

    __slots__ = ("end", "is_cut_short", "limit_ms", "waited_ms")

    def __init__(self, waited_ms: int = 0, *, is_cut_short: bool = False) -> None:
        self.waited_ms = waited_ms
        """How long the request has already waited for messages in another shard."""
        self.is_cut_short = is_cut_short
        """Whether the node that relays the request is stopping, so that the wait must end."""
        self.limit_ms: int | None = None
        """The request may wait at most this much longer, or as long as it asks if this is None."""
        self.end: Callable[[], None] | None = None
        """The broker sets this function, which ends the poll."""

    def left_ms(self, wait_ms: int) -> int:
        """Returns the time that is left of `wait_ms`.

        The result is at least 1 unless `wait_ms` is 0, so that the request is still treated as a long poll.
        """
        left_ms = 0 if self.is_cut_short else wait_ms - self.waited_ms
        if self.limit_ms is not None:
            left_ms = min(left_ms, self.limit_ms)
        return min(wait_ms, max(left_ms, 1))

    def cut_short(self) -> None:
        self.is_cut_short = True
        if self.end is not None:
            self.end()
