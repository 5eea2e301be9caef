"""Runs a mixed load on a sharded cluster whose nodes are killed again and again: `python -m tests.soak`."""

import asyncio
import logging
import random
import shutil
import tempfile
from pathlib import Path
from typing import Annotated

import typer
from rich.console import Console

from chaos.cluster.resources import write_samples
from tests.soak.report import table_of, write_svgs
from tests.soak.run import Plan, run

console = Console()


def main(
    seconds: Annotated[float, typer.Option(min=1, help="Duration of the load.")] = 600.0,
    kill_every: Annotated[
        float | None,
        typer.Option(help="Mean seconds between two faults of a shard. Defaults to 20, or less in a short run."),
    ] = None,
    seed: Annotated[int | None, typer.Option(help="Seed for the faults and the clients. Random by default.")] = None,
    only: Annotated[list[str] | None, typer.Option(help="Run only the clients of this name. May be repeated.")] = None,
    shards: Annotated[bool, typer.Option(help="Use several shards, or a single group of three nodes.")] = True,
    target: Annotated[Path, typer.Option(help="Directory for the report.")] = Path("build/soak"),
) -> None:
    """Run the soak. It exits with 1 if a check failed, a node exceeded a limit, or a feature never ran."""
    seed = random.SystemRandom().getrandbits(32) if seed is None else seed
    console.print(f"seed {seed}")
    target.mkdir(parents=True, exist_ok=True)
    logging.basicConfig(filename=target / "client.log", filemode="w", format="%(asctime)s %(name)s %(message)s")
    with tempfile.TemporaryDirectory(prefix="falconq-soak-") as directory:
        plan = Plan(seconds, kill_every or min(20.0, seconds / 12), seed, only or (), shards)
        report = asyncio.run(run(Path(directory) / "data", plan, console))
        if not report.is_good:
            kept = Path(tempfile.mkdtemp(prefix=f"seed-{seed}-", dir=target))
            console.print(f"The nodes' data and logs are kept in {shutil.move(Path(directory) / 'data', kept)}.")
    write_samples(target / "resources.csv", report.samples)
    write_svgs(target, report)
    (target / "report.md").write_text(table_of(report))
    console.print(table_of(report), markup=False, highlight=False, soft_wrap=True)
    raise typer.Exit(0 if report.is_good else 1)


if __name__ == "__main__":
    typer.run(main)
