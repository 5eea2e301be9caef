"""`falconq worker` runs an application's workers, with logging, signals and health probes."""

from pathlib import Path
from typing import Annotated

import typer

from falconq_cluster.cli.shell.options import CLUSTER_OPTIONS, is_typed
from falconq_cluster.cli.shell.output import EXIT_USAGE, stop
from falconq_cluster.common import environment
from falconq_cluster.supervisor.command import HELP, UsageError, run


def worker(
    ctx: typer.Context,
    names: Annotated[list[str], typer.Argument(metavar="MODULE:NAME", help=HELP["names"])],
    *,
    processes: Annotated[int, typer.Option(min=1, help=HELP["processes"])] = 1,
    max_jobs: Annotated[int | None, typer.Option(min=1, help=HELP["max_jobs"])] = None,
    max_memory_mib: Annotated[int | None, typer.Option(min=1, help=HELP["max_memory_mib"])] = None,
    reload: Annotated[bool, typer.Option("--reload", help=HELP["reload"])] = False,
    health_address: Annotated[str | None, typer.Option(metavar="HOST:PORT", help=HELP["health_address"])] = None,
    app_dir: Annotated[Path | None, typer.Option(exists=True, file_okay=False, help=HELP["app_dir"])] = None,
    log_level: Annotated[str, typer.Option(metavar="LEVEL", help=HELP["log_level"])] = "info",
) -> None:
    """Run the Python workers of an application.

    Handlers use the cluster of FALCONQ_URL, and a worker that of its own client. Ctrl-C or SIGTERM lets running jobs
    finish, and a second signal ends them. A process whose job outlasts its time limit is replaced. If one worker fails,
    all stop, and the exit code is not 0.

    Examples:
        falconq worker app.jobs:handlers --reload
        falconq worker billing:handlers mail:handlers --processes 4 --health-address 0.0.0.0:8000
    """
    if any(is_typed(ctx.find_root(), name) for name in CLUSTER_OPTIONS):
        advice = f"set {environment.URL}, which Handlers and Client.from_env() read"
        raise stop(f"a worker uses the cluster of its own client, not --url or --context; {advice}", EXIT_USAGE)
    try:
        code = run(
            names,
            processes=processes,
            max_jobs=max_jobs,
            max_memory_mib=max_memory_mib,
            reload=reload,
            health_address=health_address,
            app_dir=app_dir,
            log_level=log_level,
        )
    except UsageError as error:
        raise stop(str(error), EXIT_USAGE) from error
    raise typer.Exit(code)
