"""`make stress`: publishes and handles 1.5 million messages a minute while leaders are killed."""

import tempfile
from pathlib import Path
from typing import Annotated

import typer
import uvloop
from rich.console import Console

from chaos.cluster.resources import write_samples
from tests.stress.report import failures, page_of, table_of, write_svgs
from tests.stress.run import Plan, run

TARGET = Path(__file__).parents[2] / "build" / "stress"
console = Console()


def main(
    seconds: Annotated[float, typer.Option(min=1, help="How long the rate is held.")] = 600.0,
    rate: Annotated[int, typer.Option(min=100, help="Messages a second.")] = 25_000,
    kills: Annotated[int, typer.Option(min=0, help="How often the leader is killed.")] = 5,
    target: Annotated[Path, typer.Option(help="The folder for the report and its pictures.")] = TARGET,
    *,
    timed: Annotated[bool, typer.Option(help="Fail if the rate is missed, or a message is late.")] = True,
) -> None:
    """Run the stress test. The exit code is 1 if a promise was broken or a goal was missed."""
    target.mkdir(parents=True, exist_ok=True)
    plan = Plan(seconds, rate, kills, timed)
    with tempfile.TemporaryDirectory(prefix="falconq-stress-") as directory:
        report = uvloop.run(run(Path(directory) / "data", target, plan, console))
    write_samples(target / "resources.csv", report.samples)
    write_svgs(target, report)
    (target / "report.md").write_text(page_of(report))
    console.print(table_of(report), markup=False, highlight=False, soft_wrap=True)
    console.print(f"The report with its pictures is {target / 'report.md'}.", markup=False, highlight=False)
    raise typer.Exit(1 if failures(report) else 0)


if __name__ == "__main__":
    typer.run(main)
