"""The two clocks of the state machine, as the models see them (rule P11 of docs/protocol.md).

Log time follows the wall clock, and is used for timestamps and due times. Elapsed time measures durations, such as the
length of a lease. A model needs both to check an entry.
"""

from __future__ import annotations

from dataclasses import dataclass

from falconq_cluster.machine.format import keys
from falconq_cluster.machine.format.rows import ClusterRow, decode_row
from falconq_cluster.machine.machine import Applied, Machine
from falconq_cluster.machine.versions import FIRST_VERSION


@dataclass(frozen=True, slots=True)
class Moment:
    """The log time and the elapsed time of one entry, in milliseconds."""

    log: int = 0
    elapsed: int = 0
    drift: int = 0
    """The sum of all adjustments of log time relative to elapsed time so far, in either direction."""
    version: int = FIRST_VERSION
    """The cluster version."""

    @property
    def ahead(self) -> int:
        """Log time minus elapsed time."""
        return self.log - self.elapsed

    def after(self, applied: Applied) -> Moment:
        """Returns the moment after a later entry. A no-op entry has no timestamp and leaves both times unchanged."""
        log, elapsed = max(self.log, applied.stamp_ms), max(self.elapsed, applied.elapsed_ms)
        record = dict(applied.changes).get(keys.CLUSTER)
        version = self.version if record is None else decode_row(record, ClusterRow).version
        return Moment(log, elapsed, self.drift + abs(log - elapsed - self.ahead) if self.log else 0, version)

    @classmethod
    def of(cls, machine: Machine) -> Moment:
        """Returns the moment of the last entry that the machine has applied."""
        return cls(machine.log_time_ms, machine.elapsed_ms)
