"""Break a cluster on purpose, and judge what its clients saw. Only the verdict 'valid' exits with 0."""

import asyncio
import random
import signal
import sys
from pathlib import Path
from typing import Annotated

import typer
from rich.console import Console

from chaos import watch as watching
from chaos.discovery import AccessError, Credentials, parse_nodes
from chaos.judge.coverage import Requirements
from chaos.judge.history import read_history
from chaos.judge.judge import judge as judge_events
from chaos.labeller import label_forever
from chaos.pipeline.cases import CASES

app = typer.Typer(no_args_is_help=True, add_completion=False, help=__doc__, pretty_exceptions_show_locals=False)
console = Console(markup=False, highlight=False, soft_wrap=True)

CredentialsOption = Annotated[
    Path | None,
    typer.Option(
        exists=True,
        file_okay=False,
        help="Directory with an admin token in the file 'token', and the CA in 'ca.crt'. Either may be missing. "
        "With ca.crt, an address without a scheme uses https.",
    ),
]
ALL = "all"
SECONDS = 30.0
FAULTS_MIN_HELP = "The verdict is void with fewer faults."
PatienceOption = Annotated[
    float, typer.Option(help="Seconds that the cluster has to recover, and a pipeline to make progress.")
]
SeedOption = Annotated[int | None, typer.Option(help="Seed of all random choices. By default it is random.")]


@app.command()
def run(
    files: Annotated[list[Path] | None, typer.Argument(help="Experiments, which run in turn on one cluster.")] = None,
    seconds: Annotated[
        float | None,
        typer.Option(help="Duration of each experiment. The default is 30, or its own with --failover or --against."),
    ] = None,
    times: Annotated[int | None, typer.Option(help="Repeat each experiment this often, ignoring --seconds.")] = None,
    *,
    members: Annotated[int, typer.Option(min=3, max=7, help="Size of the cluster.")] = 3,
    clients: Annotated[bool, typer.Option(help="Also measure the Python and the TypeScript client.")] = False,
    role: Annotated[
        list[str] | None, typer.Option(help="Aim each fault at one leader or follower. Repeat the option for both.")
    ] = None,
    failover: Annotated[
        bool, typer.Option(help="Measure the pauses of publishers and workers that begin at the faulty node.")
    ] = False,
    pause_max: Annotated[
        float, typer.Option(help="Seconds that --failover allows a pause. Behind the balancer, it allows twice that.")
    ] = 1.5,
    against: Annotated[
        str | None,
        typer.Option(metavar="REVISION", help="Compare elections, errors and rate with those of this git revision."),
    ] = None,
    pipeline: Annotated[
        list[str] | None,
        typer.Option(
            metavar="CASE",
            help="Make the load a pipeline of workers that is filled up to a limit, and judge whether its jobs get "
            f"done. Repeat the option for several cases: {', '.join(CASES)}, or {ALL}.",
        ),
    ] = None,
    scale: Annotated[int, typer.Option(min=1, help="Multiply the pipeline's limits, and so its jobs.")] = 1,
    stall: Annotated[
        float, typer.Option(min=1, help="Seconds for which a stage of the pipeline, or its full disks, stand still.")
    ] = 4.0,
    patience: PatienceOption = 120.0,
    seed: SeedOption = None,
    target: Annotated[Path, typer.Option(help="Directory for the history and the report.")] = Path("build/chaos/last"),
) -> None:
    """Run experiments on a local cluster, and judge what its clients saw."""
    from chaos.clients.meters import NoTypeScriptError  # noqa: PLC0415
    from chaos.comparison import run as comparisons  # noqa: PLC0415
    from chaos.experiment import ROLES, load_all  # noqa: PLC0415
    from chaos.failover import run as failovers  # noqa: PLC0415
    from chaos.pipeline import run as pipelines  # noqa: PLC0415 (The image lacks its dependencies.)
    from chaos.run import run as run_files  # noqa: PLC0415

    if sum(map(bool, (clients, pipeline, failover, against))) > 1:
        raise typer.BadParameter("choose one of --clients, --pipeline, --failover and --against: each has its own load")
    if not files and not pipeline:
        raise typer.BadParameter("name an experiment's file, or a case with --pipeline")
    if set(role or ()) - set(ROLES):
        raise typer.BadParameter(f"--role is {' or '.join(ROLES)}")
    try:
        experiments = load_all(files or [], list(dict.fromkeys(role or ())))
        for experiment in experiments if failover or against else ():
            experiment.only_fault(seconds)
    except ValueError as error:
        raise typer.BadParameter(str(error)) from error
    if against:
        turns = comparisons.Options(against, seconds, times, members, patience, _seed(seed), target)
        raise typer.Exit(0 if comparisons.run(experiments, turns, console) else 1)
    if failover:
        limits = failovers.Options(seconds, times or 1, members, pause_max, patience, _seed(seed), target)
        try:
            is_valid = failovers.run(experiments, limits, console)
        except NoTypeScriptError as error:
            console.print(f"void: {error}")
            raise typer.Exit(1) from error
        raise typer.Exit(0 if is_valid else 1)
    seconds = SECONDS if seconds is None else seconds
    if pipeline:
        names = list(CASES) if ALL in pipeline else list(dict.fromkeys(pipeline))
        if unknown := [name for name in names if name not in CASES]:
            raise typer.BadParameter(f"{unknown[0]!r} is not a case of --pipeline; choose from {', '.join(CASES)}")
        options = pipelines.Options(seconds, times, members, scale, stall, patience, _seed(seed), target)
        try:
            verdicts = pipelines.run(names, experiments, options, console)
        except NoTypeScriptError as error:
            console.print(f"void: {error}")
            raise typer.Exit(1) from error
        raise typer.Exit(0 if all(verdict.kind == "valid" for verdict in verdicts) else 1)
    verdict = run_files(
        experiments,
        seconds=seconds,
        times=times,
        members=members,
        has_libraries=clients,
        patience=patience,
        seed=_seed(seed),
        target=target,
        console=console,
    )
    raise typer.Exit(0 if verdict.kind == "valid" else 1)


@app.command()
def watch(
    nodes: Annotated[
        str | None, typer.Option(help="The nodes, as NAME=URL,NAME=URL. By default they are found through --service.")
    ] = None,
    service: Annotated[str | None, typer.Option(help="A load balancer, or any node. It gets requests too.")] = None,
    credentials: CredentialsOption = None,
    seconds: Annotated[float, typer.Option(help="Duration of the load.")] = 300.0,
    faults_min: Annotated[
        int | None, typer.Option(min=0, help=f"{FAULTS_MIN_HELP} By default, a run without any only gets a warning.")
    ] = None,
    outage_seconds_min: Annotated[
        float, typer.Option(min=0, help="A node that is not ready for less time, and does not restart, has no fault.")
    ] = 0.0,
    patience: PatienceOption = 300.0,
    seed: SeedOption = None,
    out: Annotated[Path, typer.Option(help="Directory in which each run gets its own.")] = Path("build/chaos"),
    load_file: Annotated[
        Path | None, typer.Option(help="A file that exists while the load runs. Delete it to get the verdict early.")
    ] = None,
) -> None:
    """Load a cluster that runs elsewhere while another tool breaks it, and judge what the clients saw."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    if not nodes and not service:
        raise typer.BadParameter("name the cluster with --service or --nodes")
    access = Credentials.from_directory(credentials)
    try:
        urls = parse_nodes(nodes, access) if nodes else {}
        service = access.url(service) if service else None
    except ValueError as error:
        raise typer.BadParameter(str(error)) from error
    options = watching.Options(
        urls, service, access, seconds, faults_min, outage_seconds_min, patience, _seed(seed), load_file
    )
    try:
        kind = watching.watch(options, out, console)
    except (AccessError, TimeoutError) as error:
        console.print(f"void: the load could not start: {error}")
        raise typer.Exit(1) from error
    raise typer.Exit(0 if kind == "valid" else 1)


@app.command()
def judge(history: Path, faults_min: Annotated[int, typer.Option(min=0, help=FAULTS_MIN_HELP)] = 1) -> None:
    """Judge a recorded history again."""
    verdict = judge_events(read_history(history), Requirements(faults_min=faults_min))
    for line in verdict.describe():
        console.print(line)
    raise typer.Exit(0 if verdict.kind == "valid" else 1)


@app.command()
def label(
    service: Annotated[str, typer.Option(help="The clients' Service.")],
    credentials: CredentialsOption = None,
    ready_file: Annotated[Path | None, typer.Option(help="A file to create once the leaders are labelled.")] = None,
) -> None:
    """Keep the pods labelled as leaders and followers. This runs in a pod."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    access = Credentials.from_directory(credentials)
    asyncio.run(label_forever(access.url(service), access, console.print, ready_file))


@app.command()
def summary(runs: Annotated[list[Path], typer.Argument(help="Directories of runs.")]) -> None:
    """Summarise several runs as Markdown."""
    from chaos import summary as summaries  # noqa: PLC0415 (The image lacks its dependencies.)

    for line in summaries.summary(runs):
        console.print(line)


@app.command()
def clean() -> None:
    """Remove the namespaces and mounts of runs that were killed together with their guardian."""
    from chaos.cluster.namespaces import clean_all  # noqa: PLC0415 (Only local runs need it.)

    clean_all()


def _seed(given: int | None) -> int:
    return random.SystemRandom().getrandbits(32) if given is None else given


if __name__ == "__main__":
    app()
