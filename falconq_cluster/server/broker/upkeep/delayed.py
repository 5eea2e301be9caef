"""The leader proposes ReleaseDelayed when a delayed message is due.

Rules:
- Due times are log time (P11).
- Normally one ReleaseDelayed is outstanding at a time. While due messages remain, up to `OUTSTANDING_MAX` are. One at a
  time would be too slow, because each spends most of its time waiting for disks (P12).
- A ReleaseDelayed that finds nothing due changes nothing.
"""

from collections.abc import Callable

from falconq_cluster.server.broker.upkeep.duty import Duty
from falconq_cluster.server.clock import Clock
from falconq_cluster.server.machine.commands.append import ReleaseDelayed
from falconq_cluster.server.machine.state.state import State
from falconq_cluster.server.raft.ports import RaftView

WAIT_MS_MAX = 10_000
"""A distant due time is checked again after this long, because log time and the node's clock may drift (P11)."""
OUTSTANDING_MAX = 8
"""At most this many `ReleaseDelayed` are outstanding. Each takes about 3 ms to apply, and delays other entries."""


class DelayedRelease(Duty):
    """Proposes `ReleaseDelayed`."""

    def __init__(self, *, raft: RaftView, state: Callable[[], State], clock: Clock) -> None:
        super().__init__(raft, clock)
        self._state = state
        self._alarm = self._new_alarm(self.consider)

    def _next_operations(self) -> list[ReleaseDelayed]:
        return [ReleaseDelayed()] if self._has_due_message() else []

    def _begin_term(self) -> None:
        super()._begin_term()
        self._outstanding_max = 1

    def applied(self) -> None:
        """If due messages remain, twice as many commands may be outstanding from now on."""
        self._outstanding_max = min(2 * self._outstanding_max, OUTSTANDING_MAX) if self._has_due_message() else 1
        super().applied()

    def _has_due_message(self) -> bool:
        next_ms = self._state().next_release_ms
        return next_ms is not None and next_ms <= self._raft.log_time_ms()

    def consider(self) -> None:
        next_ms = self._state().next_release_ms
        if next_ms is None or not self._raft.is_leader:
            return
        if (wait_ms := min(next_ms - self._raft.log_time_ms(), WAIT_MS_MAX)) > 0:
            self._alarm.set_within(wait_ms)
        else:
            self._wake()
