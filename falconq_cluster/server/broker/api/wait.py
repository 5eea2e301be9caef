"""Lets the gateway shorten the long poll of a request that was relayed or routed again."""

from collections.abc import Callable


class Wait:
    """The wait of one request."""

    __slots__ = ("end", "is_cut_short", "waited_ms")

    def __init__(self, waited_ms: int = 0, *, is_cut_short: bool = False) -> None:
        self.waited_ms = waited_ms
        """How long the request has already waited for messages in another shard."""
        self.is_cut_short = is_cut_short
        """Whether the node that relays the request is stopping, so that the wait must end."""
        self.end: Callable[[], None] | None = None
        """The broker sets this function, which ends the poll."""

    def left_ms(self, wait_ms: int) -> int:
        """Returns the time that is left of `wait_ms`.

        The result is at least 1 unless `wait_ms` is 0, so that the request is still treated as a long poll.
        """
        return min(wait_ms, 1 if self.is_cut_short else max(wait_ms - self.waited_ms, 1))

    def cut_short(self) -> None:
        self.is_cut_short = True
        if self.end is not None:
            self.end()
