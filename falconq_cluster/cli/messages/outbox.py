"""`falconq outbox` publishes the rows that applications have committed to an outbox in PostgreSQL."""

from typing import Annotated

import typer

from falconq_cluster.cli.shell.options import CLUSTER_OPTIONS, is_typed
from falconq_cluster.cli.shell.output import EXIT_USAGE, stop
from falconq_cluster.common import environment
from falconq_cluster.outbox.command import CONCURRENCY, HELP, POLL_MS, TIMEOUT_S, run
from falconq_cluster.supervisor.command import UsageError


def outbox(
    ctx: typer.Context,
    *,
    poll_ms: Annotated[int, typer.Option(help=HELP["poll_ms"])] = POLL_MS,
    concurrency: Annotated[int, typer.Option(help=HELP["concurrency"])] = CONCURRENCY,
    timeout_s: Annotated[float, typer.Option(metavar="N", help=HELP["timeout_s"])] = TIMEOUT_S,
    health_address: Annotated[str | None, typer.Option(metavar="HOST:PORT", help=HELP["health_address"])] = None,
    log_level: Annotated[str, typer.Option(metavar="LEVEL", help=HELP["log_level"])] = "info",
) -> None:
    """Publish the rows of an outbox in PostgreSQL.

    DATABASE_URL names the database, and FALCONQ_URL the cluster. Several relays may run, and they take turns. Ctrl-C or
    SIGTERM lets the publishes in progress finish.

    Examples:
        falconq outbox --health-address 0.0.0.0:8000
    """
    if any(is_typed(ctx.find_root(), name) for name in CLUSTER_OPTIONS):
        raise stop(f"the relay uses the cluster in {environment.URL}, not --url or --context", EXIT_USAGE)
    try:
        run(
            poll_ms=poll_ms,
            concurrency=concurrency,
            timeout_s=timeout_s,
            health_address=health_address,
            log_level=log_level,
        )
    except UsageError as error:
        raise stop(str(error), EXIT_USAGE) from error
