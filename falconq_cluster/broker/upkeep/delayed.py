"""The leader proposes ReleaseDelayed when a delayed message is due.

Rules:
- Due times are log time (P11).
- Normally one ReleaseDelayed is outstanding at a time. While due messages remain, up to `OUTSTANDING_MAX` are. One at a
  time would be too slow, because each spends most of its time waiting for disks (P12).
- This module keeps no state that matters: the next due time is in the machine's state, where the next leader finds it.
  A ReleaseDelayed that finds nothing due changes nothing.
"""

from __future__ import annotations

from collections.abc import Callable

from falconq_cluster.clock import Clock, Timer
from falconq_cluster.machine.commands.append import ReleaseDelayed
from falconq_cluster.machine.commands.codec import Command, encode_command
from falconq_cluster.machine.state.state import State
from falconq_cluster.raft.ports import RaftView

WAIT_MS_MAX = 10_000
"""A distant due time is checked again after this long, because log time and the node's clock may drift (P11)."""
OUTSTANDING_MAX = 8
"""At most this many `ReleaseDelayed` are outstanding. Each takes about 3 ms to apply, and delays other entries."""


class DelayedRelease:
    """Proposes ReleaseDelayed on the leader, and is idle elsewhere."""

    def __init__(self, *, raft: RaftView, state: Callable[[], State], clock: Clock) -> None:
        self._raft = raft
        self._state = state
        self._clock = clock
        self._term = 0
        """The Raft term for which `_outstanding_count` and `_outstanding_max` are valid."""
        self._outstanding_count = 0
        self._outstanding_max = 1
        """How many commands may be outstanding now. It doubles with each entry that leaves due messages unreleased."""
        self._timer: Timer | None = None
        self._timer_ms = 0
        """Log time for which the timer is set."""

    def take(self) -> list[bytes]:
        """Returns the commands that the leader should append now, if a message is due."""
        if self._term != self._raft.term:
            self._term, self._outstanding_count, self._outstanding_max = self._raft.term, 0, 1
        if not self._is_due():
            return []
        # `_outstanding_max` falls back to 1 when a backlog ends, so the difference can be negative.
        count = max(0, self._outstanding_max - self._outstanding_count)
        self._outstanding_count += count
        return [encode_command(Command("", 0, 0, [ReleaseDelayed()]))] * count

    def applied(self) -> None:
        """Notes an applied `ReleaseDelayed`. If due messages remain, twice as many commands may be outstanding."""
        self._outstanding_count = max(0, self._outstanding_count - 1)
        self._outstanding_max = min(2 * self._outstanding_max, OUTSTANDING_MAX) if self._is_due() else 1
        self.consider()

    def _is_due(self) -> bool:
        next_ms = self._state().next_release_ms
        return next_ms is not None and next_ms <= self._raft.log_time_ms()

    def consider(self) -> None:
        """On the leader, proposes a release if a message is due, or else sets a timer for the next due time."""
        next_ms = self._state().next_release_ms
        if next_ms is None or not self._raft.is_leader:
            return
        wait_ms = min(next_ms - self._raft.log_time_ms(), WAIT_MS_MAX)
        if wait_ms <= 0:
            self._raft.request_step()
        elif self._timer is None or next_ms < self._timer_ms:
            self.stop()
            self._timer_ms = next_ms
            self._timer = self._clock.call_later(wait_ms, self._timer_fired)

    def stop(self) -> None:
        """Stops the timer."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _timer_fired(self) -> None:
        self._timer = None
        self.consider()
