"""The two times at which an entry is applied.

What lives here: log time and elapsed time together, for models that judge by both (P11).
Rules: what people read from a clock is judged by log time, what was promised to last by elapsed time.
"""

from __future__ import annotations

from dataclasses import dataclass

from falconq_cluster.machine.format import keys
from falconq_cluster.machine.format.rows import ClusterRow, decode_row
from falconq_cluster.machine.machine import Applied, Machine
from falconq_cluster.machine.versions import FIRST_VERSION


@dataclass(frozen=True, slots=True)
class Moment:
    """Both times of one entry, in milliseconds."""

    log: int = 0
    elapsed: int = 0
    drift: int = 0
    """By how much log time was drawn or stepped against elapsed time so far, there and back counted as both."""
    version: int = FIRST_VERSION
    """Of the cluster."""

    @property
    def ahead(self) -> int:
        """Log time minus elapsed time."""
        return self.log - self.elapsed

    def after(self, applied: Applied) -> Moment:
        """The moment of a later entry; a no-op has none of its own."""
        log, elapsed = max(self.log, applied.stamp_ms), max(self.elapsed, applied.elapsed_ms)
        record = dict(applied.changes).get(keys.CLUSTER)
        version = self.version if record is None else decode_row(record, ClusterRow).version
        return Moment(log, elapsed, self.drift + abs(log - elapsed - self.ahead) if self.log else 0, version)

    @classmethod
    def of(cls, machine: Machine) -> Moment:
        """The moment of the last entry that the machine has applied."""
        return cls(machine.log_time_ms, machine.elapsed_ms)
