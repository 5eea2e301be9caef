"""The figures of one run, the bounds that they must keep, and its picture."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from bench.overload.clients import Slice

SLICE_SECONDS = 0.5
FACTOR_MAX = 5
RECOVERY_SECONDS_MAX = 3
MEMORY_MB_MAX = 512
"""What a pod of the manifests requests."""
HEAD = (
    "| `publishes_max` | p99 unloaded | p99 overloaded | factor | accepted/s | refused/s | unsent/s | elections "
    "| memory | recovered after |\n" + "|---:" * 10 + "|"
)
LEFT, WIDTH, PANEL = 60, 860, 130
COLOURS = ("#e4572e", "#2e86ab")


def p99_ms(slices: Sequence[Slice]) -> float:
    """Of accepted publishes; infinite if there are none."""
    took = sorted(ms for part in slices for ms in part.accepted_ms)
    return took[len(took) * 99 // 100] if took else math.inf


@dataclass(frozen=True, slots=True)
class Run:
    """A cluster before slow clients come, while they do, under overload, and after it."""

    publishes_max: int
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

    def row(self) -> str:
        counts = [(len(part.accepted_ms), part.refused_count, part.unsent_count) for part in self.overload]
        rates = " | ".join(f"{sum(each) / len(each) / SLICE_SECONDS:,.0f}" for each in zip(*counts, strict=True))
        return (
            f"| {self.publishes_max} | {p99_ms(self.calm):.1f} ms | {p99_ms(self.overload):,.1f} ms "
            f"| {self.factor:.1f} | {rates} | {self.elections_count} "
            f"| {self.memory_mb:.0f} MB | {self.recovery_s:g} s |"
        )


def picture(title: str, runs: Sequence[Run]) -> str:
    """Latency, rate and memory over time as SVG, with one curve for each run."""
    parts = [
        '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 940 610" font-family="sans-serif" font-size="12">',
        f'<rect width="940" height="610" fill="#fff"/><text x="{LEFT}" y="24" font-size="16">{title}</text>',
    ]
    for place, publishes_max in enumerate(sorted({run.publishes_max for run in runs})):
        words = f"publishes_max = {publishes_max}"
        parts.append(f'<text x="{LEFT + 190 * place}" y="46" fill="{COLOURS[publishes_max > 0]}">{words}</text>')
    parts += _panel("p99 of accepted requests, ms", 210, runs, lambda part: p99_ms([part]), is_logarithmic=True)
    parts += _panel("accepted requests a second", 395, runs, lambda part: len(part.accepted_ms) / SLICE_SECONDS)
    parts += _panel("memory of the largest node, MB", 580, runs, lambda part: part.memory_mb)
    return "\n".join([*parts, "</svg>", ""])


def _panel(
    name: str, bottom: int, runs: Sequence[Run], value: Callable[[Slice], float], *, is_logarithmic: bool = False
) -> list[str]:
    first = runs[0]
    step = WIDTH / len(first.slices)
    curves = [[(n, value(part)) for n, part in enumerate(run.slices) if math.isfinite(value(part))] for run in runs]
    most = max(each for curve in curves for _, each in curve)
    unit = 10 ** int(math.log10(most))
    top = 10 * unit if is_logarithmic else math.ceil(most / unit) * unit

    def y(each: float) -> float:
        return bottom - PANEL * (math.log(max(each, 1), top) if is_logarithmic else each / top)

    slow_x, load_x = LEFT + step * len(first.calm), LEFT + step * (len(first.calm) + len(first.joining))
    parts = [
        f'<rect x="{load_x:.0f}" y="{y(top)}" width="{step * len(first.overload):.0f}" height="{PANEL}" fill="#fed"/>',
        f'<path d="M{slow_x:.0f} {bottom} v-{PANEL}" stroke="#888" stroke-dasharray="4 3"/>',
        f'<text x="{LEFT}" y="{y(top) - 8}" font-weight="bold">{name}</text>',
        f'<text x="{slow_x + 4:.0f}" y="{y(top) + 13}">slow clients join</text>',
        f'<text x="{load_x + 4:.0f}" y="{y(top) + 13}">four times the saturating load</text>',
    ]
    for mark in [10**power for power in range(len(str(top)))] if is_logarithmic else [0, top // 2, top]:
        parts.append(f'<path d="M{LEFT} {y(mark):.1f} h{WIDTH}" stroke="#ddd"/>')
        parts.append(f'<text x="{LEFT - 6}" y="{y(mark) + 4:.1f}" text-anchor="end">{mark:,}</text>')
    parts += [
        f'<text x="{LEFT + step * number:.0f}" y="{bottom + 16}">{number * SLICE_SECONDS:g} s</text>'
        for number in range(0, len(first.slices), 10)
    ]
    for run, curve in zip(runs, curves, strict=True):
        points = " ".join(f"{LEFT + step * (number + 0.5):.0f},{y(each):.1f}" for number, each in curve)
        parts.append(f'<polyline points="{points}" fill="none" stroke="{COLOURS[run.publishes_max > 0]}"/>')
    return parts
