"""Lets the notice of a commit travel with the leader's next entry, instead of in a frame of its own.

A client that publishes one message after the other would otherwise cost each follower two steps for an entry.

Rules:
- A notice waits only while commits follow each other closely, so an idle queue never waits.
- It waits only for entries of the leader's own clients. Another node's clients get their results from the notice.
- It waits for at most `WAIT_MS`. A read at a follower can be that much later.
"""

from collections.abc import Callable

from falconq_cluster.server.clock import Alarm, Clock

WAIT_MS = 2
BUSY_MS = 2 * WAIT_MS
"""Another entry is expected soon if the previous commit was at most this long ago."""


class CommitNotices:
    """Decides when one leader tells its followers of a new commit index."""

    def __init__(self, clock: Clock, send: Callable[[], None]) -> None:
        """`send` is called when a notice has waited in vain."""
        self._clock = clock
        self._alarm = Alarm(clock, send)
        self._committed_ms = -BUSY_MS - 1

    def hold_back(self) -> bool:
        """Notes a commit of the leader's own entries, and returns whether its notice waits."""
        previous_ms, self._committed_ms = self._committed_ms, self._clock.monotonic_ms()
        if self._committed_ms - previous_ms > BUSY_MS:
            return False
        if not self._alarm.is_set:
            self._alarm.set(WAIT_MS)
        return True

    def sent(self) -> None:
        self._alarm.cancel()
