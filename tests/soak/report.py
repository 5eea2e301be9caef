"""Reports a soak run as tables and pictures.

Figures of the last third stand beside those of the first, because unbounded growth shows there.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import zip_longest
from pathlib import Path

from chaos.cluster.resources import MIB, Sample, picture
from tests.soak.bounds import written_bytes
from tests.soak.run import Report

PICTURES: dict[str, tuple[str, Callable[[Sample], float]]] = {
    "memory": ("Memory of each node, MiB", lambda sample: sample.resident_bytes / MIB),
    "store": ("Store of each node, MiB", lambda sample: sample.store_bytes / MIB),
    "journal": ("Journal of each node, MiB", lambda sample: sample.journal_bytes / MIB),
    "snapshots": ("Snapshots of each node, MiB", lambda sample: sample.snapshot_bytes / MIB),
}


def table_of(report: Report) -> str:
    """The run as Markdown."""
    plan, kept = report.plan, max((each.size_bytes for each in report.kept), default=0)
    answers, broken = sum(report.counts.values()), sum(report.failures.values())
    verdict = "**no promise broken**, stores equal" if not broken else f"**failed checks: {broken}**"
    kills = ", ".join(f"{what}: {count}" for what, count in sorted(report.kills.items()))
    written = written_bytes(report.samples)
    lines = [
        f"{plan.seconds:.0f} s, seed {plan.seed}: {answers:,} answers, {verdict}. Troubles: {kills}.",
        "",
        f"A journal took in {written / MIB:.0f} MiB and more, topics kept {kept / MIB:.1f} MiB at most. In MiB:",
        "",
        "| | most in the first third | in the last third | bound | which is |",
        "|---|---:|---:|---:|---|",
    ]
    for bound in report.bounds:
        sizes = (bound.first_bytes, bound.last_bytes, bound.bound_bytes)
        figures = " | ".join(f"{size / MIB:.1f}" for size in sizes)
        lines.append(f"| {bound.what} | {figures} | {bound.why} |")
        if not bound.is_kept:
            lines.append(f"| **{bound.what} beyond its bound** | {bound.most_bytes / MIB:.1f} | | | |")
    lines += ["", "| answered | times | | answered | times |", "|---|---:|---|---|---:|"]
    rows = [f"{what} | {count:,}" for what, count in sorted(report.counts.items())]
    half = (len(rows) + 1) // 2
    lines += [f"| {one} | | {two} |" for one, two in zip_longest(rows[:half], rows[half:], fillvalue=" | ")]
    lines += [
        "",
        *(f"- Failures of the check that {promise}: {count}" for promise, count in sorted(report.failures.items())),
    ]
    lines += [f"- Example: {example}" for example in report.examples]
    return "\n".join(lines).rstrip() + "\n"


def write_svgs(target: Path, report: Report) -> None:
    """One picture a file."""
    for name, (_, value) in PICTURES.items():
        (target / f"{name}.svg").write_text(f"{picture(report.samples, value)}\n")
