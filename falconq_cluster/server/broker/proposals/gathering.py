"""Holds pulls and acknowledgements back for a moment, so that those of busy workers share one log entry.

In a cluster of three nodes, the overhead of one entry equals the cost of a dozen pulls. Busy workers send their next
request as soon as they have a response, but the next entry is made sooner than that, so they would split into small
groups with an entry each. So after an entry has served several workers, the next entry waits for the same number of
requests, as long as requests keep arriving.

A lone worker never waits, and any other operation, such as a publish, ends the wait.
"""

from collections.abc import Callable

from falconq_cluster.server.clock import Alarm, Clock

PAUSE_MS = 2
"""The wait ends when no request has arrived for this long."""
PAUSES_MAX = 4
SERVED_MIN = 4
"""The next command waits only if the last entry has served at least this many workers."""


class Gathering:
    """Decides whether one node's next command waits for more pulls and acknowledgements."""

    def __init__(self, clock: Clock, resume: Callable[[], None]) -> None:
        """`resume` is called when a wait has ended."""
        self._resume = resume
        self._missing_count = 0
        self._has_grown = False
        self._pauses_left = 0
        self.pause = Alarm(clock, self._paused)
        """The next command waits for as long as this alarm is set."""

    def served(self, count: int) -> None:
        """Starts or extends a wait for `count` requests, because an entry has just served that many workers."""
        if self.pause.is_set:
            self._missing_count += count
        elif count >= SERVED_MIN:
            self._missing_count, self._has_grown, self._pauses_left = count, False, PAUSES_MAX
            self.pause.set(PAUSE_MS)

    def submitted(self, *, is_of_worker: bool) -> None:
        if self.pause.is_set:
            self._missing_count -= 1
            self._has_grown = True
            if not is_of_worker or self._missing_count <= 0:
                self.pause.cancel()
                self._resume()

    def _paused(self) -> None:
        # Keep waiting if requests have arrived. Also do so after the first pause, which this node may have spent on
        # writing the responses.
        goes_on = (self._has_grown or self._pauses_left == PAUSES_MAX) and self._pauses_left > 1
        self._has_grown, self._pauses_left = False, self._pauses_left - 1
        if goes_on:
            self.pause.set(PAUSE_MS)
        else:
            self._resume()
