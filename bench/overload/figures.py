"""The figures of one run and the bounds that they should keep."""

import math
from collections.abc import Sequence
from dataclasses import dataclass

from bench.overload.clients import Slice
from bench.tables import Row

SLICE_SECONDS = 0.5
FACTOR_MAX = 5
RECOVERY_SECONDS_MAX = 3
MEMORY_MB_MAX = 512
"""What a pod of the manifests requests."""
HEADING = (
    *("load", "p99 unloaded", "p99 overloaded", "factor", "accepted/s", "refused/s", "unsent/s", "elections"),
    *("memory", "recovered after", "missed"),
)


def p99_ms(slices: Sequence[Slice]) -> float:
    """Of accepted publishes; infinite if there are none."""
    took = sorted(ms for part in slices for ms in part.accepted_ms)
    return took[len(took) * 99 // 100] if took else math.inf


@dataclass(frozen=True, slots=True)
class Run:
    """A cluster before slow clients come, while they do, under overload, and after it."""

    title: str
    calm: list[Slice]
    joining: list[Slice]
    overload: list[Slice]
    after: list[Slice]
    elections_count: int

    @property
    def slices(self) -> list[Slice]:
        return [*self.calm, *self.joining, *self.overload, *self.after]

    @property
    def factor(self) -> float:
        return p99_ms(self.overload) / p99_ms(self.calm)

    @property
    def memory_mb(self) -> float:
        return max(part.memory_mb for part in self.slices)

    @property
    def recovery_s(self) -> float:
        """Until the end of the first slice in which 99 % of the publishes are accepted, with a p99 within the bound."""
        for number, part in enumerate(self.after, 1):
            is_served = 99 * (part.refused_count + part.unsent_count) <= len(part.accepted_ms)
            if is_served and p99_ms([part]) <= FACTOR_MAX * p99_ms(self.calm):
                return number * SLICE_SECONDS
        return math.inf

    def missed(self) -> list[str]:
        """Names of the bounds that it does not keep."""
        kept = {
            "latency": self.factor <= FACTOR_MAX,
            "elections": not self.elections_count,
            "memory": self.memory_mb <= MEMORY_MB_MAX,
            "recovery": self.recovery_s <= RECOVERY_SECONDS_MAX,
            "errors": not any(part.failed_count for part in self.slices),
        }
        return [name for name, is_kept in kept.items() if not is_kept]

    def row(self) -> Row:
        counts = [(len(part.accepted_ms), part.refused_count, part.unsent_count) for part in self.overload]
        rates = (f"{sum(each) / len(each) / SLICE_SECONDS:,.0f}" for each in zip(*counts, strict=True))
        return (
            self.title,
            f"{p99_ms(self.calm):.1f} ms",
            f"{p99_ms(self.overload):,.1f} ms",
            f"{self.factor:.1f}",
            *rates,
            self.elections_count,
            f"{self.memory_mb:.0f} MB",
            f"{self.recovery_s:g} s",
            ", ".join(self.missed()),
        )
