"""The two clocks of the state machine, as the models see them (rule P11 of docs/internals/protocol.md).

Log time follows the wall clock, and is used for timestamps and due times. Elapsed time measures durations, such as the
length of a lease. A model needs both to check an entry.
"""

from dataclasses import dataclass

from falconq_cluster.server.machine.machine import Applied, Machine
from falconq_cluster.server.machine.operations.clock import JUMP_MS_MIN


@dataclass(frozen=True, slots=True)
class Moment:
    """The log time and the elapsed time of one entry, in milliseconds."""

    log: int = 0
    elapsed: int = 0
    drift: int = 0
    """The sum of all adjustments of log time relative to elapsed time so far, in either direction."""
    jumps: tuple[tuple[int, int], ...] = ()
    """The log time after each large jump, and its size."""
    set_back: int = 0
    """The log time after the last step back."""

    @property
    def ahead(self) -> int:
        """Log time minus elapsed time."""
        return self.log - self.elapsed

    def age_of(self, stamp_ms: int) -> int:
        """Returns the age of a message for retention."""
        return self.log - stamp_ms - sum(size for end, size in self.jumps if end > stamp_ms)

    def after(self, applied: Applied) -> Moment:
        """Returns the moment after a later entry. A no-op entry has no timestamp and leaves both times unchanged."""
        log, elapsed = applied.stamp_ms or self.log, max(self.elapsed, applied.elapsed_ms)
        step = log - elapsed - self.ahead if self.log else 0
        jumps = (*self.jumps, (log, step)) if step >= JUMP_MS_MIN else self.jumps
        return Moment(log, elapsed, self.drift + abs(step), jumps, log if log < self.log else self.set_back)

    @classmethod
    def of(cls, machine: Machine) -> Moment:
        """Returns the moment of the last entry that the machine has applied."""
        jumps = tuple((end, end - start) for start, end in machine.state.clock.jumps)
        return cls(machine.log_time_ms, machine.elapsed_ms, jumps=jumps)
