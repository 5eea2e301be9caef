"""Publishes held at a part of the highest rate while leaders are killed: `python -m tests.stress`."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Annotated

import typer
import uvloop
from rich.console import Console

from chaos.cluster.resources import write_samples
from tests.stress.report import page_of, table_of, write_svgs
from tests.stress.run import CONNECTIONS, Plan, run

TARGET = Path(__file__).parents[2] / "build" / "stress"
KILLS, KILL_EVERY_MIN = 20, 5.0
MEASURE_SHARE, MEASURE_MAX = 0.1, 30.0
console = Console()


def main(
    seconds: Annotated[float, typer.Option(help="How long the rate is held.")] = 3600.0,
    share: Annotated[float, typer.Option(help="Part of the highest rate that is held.")] = 0.8,
    target: Annotated[Path, typer.Option(help="Where figures and pictures go.")] = TARGET,
    connections: Annotated[int, typer.Option(help="Publishers, each with one request at a time.")] = CONNECTIONS,
) -> None:
    """Run the stress, and say what was found; exits with 1 when a promise was broken."""
    target.mkdir(parents=True, exist_ok=True)
    plan = Plan(
        seconds,
        share,
        kill_every=max(KILL_EVERY_MIN, seconds / KILLS),
        measure_seconds=min(MEASURE_MAX, MEASURE_SHARE * seconds),
        connections=connections,
    )
    with tempfile.TemporaryDirectory(prefix="falconq-stress-") as directory:
        report = uvloop.run(run(Path(directory) / "data", plan, console))
    write_samples(target / "resources.csv", report.samples)
    write_svgs(target, report)
    (target / "report.md").write_text(page_of(report))
    console.print(table_of(report), markup=False, highlight=False)
    console.print(f"The report with its pictures is {target / 'report.md'}.", markup=False, highlight=False)
    raise typer.Exit(1 if report.broken else 0)


if __name__ == "__main__":
    typer.run(main)
