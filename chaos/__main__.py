"""The commands: `python -m chaos run FILES`, `watch`, `judge HISTORY`, `summary RUNS` and `clean`.

Rules: `watch` and `judge` run where nothing can be performed, without what performs it.
"""

from __future__ import annotations

import signal
import sys
from pathlib import Path
from typing import Annotated

import typer
from rich.console import Console

from chaos.judge.history import read_history
from chaos.judge.judge import judge as judge_events
from chaos.summary import summary as summary_of
from chaos.watch import nodes_of
from chaos.watch import watch as watch_nodes

app = typer.Typer(no_args_is_help=True, add_completion=False, help=__doc__)
console = Console()


@app.command()
def run(
    files: Annotated[list[Path], typer.Argument(help="Experiments, performed one after the other on one cluster.")],
    seconds: Annotated[float, typer.Option(help="For each of them.")] = 30.0,
    times: Annotated[int | None, typer.Option(help="Perform each so many times, and not for so long.")] = None,
    patience: Annotated[float, typer.Option(help="Seconds in which the cluster must be whole after faults.")] = 120.0,
    seed: Annotated[int | None, typer.Option(help="Who is hit, what is sent; drawn when it is not given.")] = None,
    target: Annotated[Path, typer.Option(help="Where the history and the report go.")] = Path("build/chaos/last"),
) -> None:
    """Perform experiments on a local cluster, and judge what its clients saw."""
    from chaos.run import run as run_files  # noqa: PLC0415 (needs what an image of load and judge alone has not)

    verdict = run_files(
        files, seconds=seconds, times=times, patience=patience, seed=seed, target=target, console=console
    )
    raise typer.Exit(0 if verdict.kind == "valid" else 1)


@app.command()
def watch(
    nodes: Annotated[str, typer.Option(help="Each node: n1=http://HOST:PORT,n2=...")],
    service: Annotated[str | None, typer.Option(help="What leads to any of them; asked beside them.")] = None,
    seconds: Annotated[float, typer.Option(help="So long clients ask.")] = 300.0,
    faults_min: Annotated[int, typer.Option(help="Void unless a node was seen not to be ready so often.")] = 0,
    patience: Annotated[float, typer.Option(help="Seconds in which the cluster must be whole in the end.")] = 300.0,
    seed: Annotated[int | None, typer.Option(help="What is sent; drawn when it is not given.")] = None,
    out: Annotated[Path, typer.Option(help="The run gets a directory of its own in it.")] = Path("build/chaos"),
) -> None:
    """Ask nodes that run elsewhere while somebody else breaks them, and judge what was answered."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    verdict = watch_nodes(
        nodes_of(nodes), service=service, seconds=seconds, faults_min=faults_min, patience=patience, seed=seed, out=out,
        console=console,
    )  # fmt: skip
    raise typer.Exit(0 if verdict.kind == "valid" else 1)


@app.command()
def judge(history: Path) -> None:
    """Judge a history again."""
    verdict = judge_events(read_history(history))
    for line in verdict.describe():
        console.print(line, markup=False, highlight=False)
    raise typer.Exit(0 if verdict.kind == "valid" else 1)


@app.command()
def summary(runs: Annotated[list[Path], typer.Argument(help="Directories of runs.")]) -> None:
    """What runs showed together, as Markdown."""
    for line in summary_of(runs):
        console.print(line, markup=False, highlight=False, soft_wrap=True)


@app.command()
def clean() -> None:
    """Remove what runs left that were ended together with their guardian."""
    from chaos.cluster.namespaces import clean_all  # noqa: PLC0415 (as above)

    clean_all()


if __name__ == "__main__":
    app()
