"""Reports a soak run as tables and pictures.

Figures of the last third stand beside those of the first, because unbounded growth shows there.
"""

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
    """Returns the report as Markdown."""
    plan, kept = report.plan, max((each.size_bytes for each in report.kept), default=0)
    written = written_bytes(report.samples)
    verdict = "**passed**, and all stores are equal" if report.is_good else "**failed**"
    lines = [
        f"{plan.seconds:.0f} s, seed {plan.seed}: {verdict}.",
        "",
        f"The busiest journal took at least {written / MIB:.0f} MiB. A shard retained at most {kept / MIB:.1f} MiB.",
        "",
        "| MiB | peak in the first third | in the last third | limit | reason for the limit |",
        "|---|---:|---:|---:|---|",
    ]
    for bound in report.bounds:
        sizes = (bound.first_bytes, bound.last_bytes, bound.bound_bytes)
        figures = " | ".join(f"{size / MIB:.1f}" for size in sizes)
        lines.append(f"| {bound.what} | {figures} | {bound.why} |")
    lines += ["", "| feature | times | | feature | times |", "|---|---:|---|---|---:|"]
    counts = report.counts | dict.fromkeys(report.unused, 0)
    rows = [f"{what} | {counts[what]:,}" for what in sorted(counts, key=str.lower)]
    half = (len(rows) + 1) // 2
    lines += [f"| {one} | | {two} |" for one, two in zip_longest(rows[:half], rows[half:], fillvalue=" | ")]
    lines += ["", *(f"- Never ran: {feature}" for feature in report.unused)]
    lines += [f"- Over the limit: {b.what}, with {b.most_bytes / MIB:.1f} MiB" for b in report.bounds if not b.is_kept]
    lines += [f"- Failures of the check that {check}: {count}" for check, count in sorted(report.failures.items())]
    lines += [f"- Example: {example}" for example in report.examples]
    return "\n".join(lines).rstrip() + "\n"


def write_svgs(target: Path, report: Report) -> None:
    """Writes each picture to a file of its own."""
    for name, (_, value) in PICTURES.items():
        (target / f"{name}.svg").write_text(f"{picture(report.samples, value)}\n")
