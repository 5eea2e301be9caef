"""`falconq outbox`: its options, their checks, and the relay with its signals, probes and metrics.

The whole `falconq` command reads these options with Typer. The client's distribution has no Typer, and uses `main`.
"""

import argparse
import asyncio
import os
import signal
import threading
from collections.abc import Coroutine, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

from falconq_cluster.client import AsyncClient
from falconq_cluster.client.workers.engine.signals import StopSignals, handling
from falconq_cluster.common import environment, exit_codes
from falconq_cluster.common.single_options import Once
from falconq_cluster.supervisor.command import LEVELS, UsageError, check_log_level, probes_at
from falconq_cluster.supervisor.console import log_to_console

DATABASE_URL = "DATABASE_URL"
POLL_MS, CONCURRENCY, TIMEOUT_S = 100, 64, 2.0
TIMEOUT_S_MAX = 3600
HELP: Mapping[str, str] = {
    "poll_ms": "Look for new rows this often while there are none.",
    "concurrency": "Publish up to so many rows at a time.",
    "timeout_s": "Pause a topic if a publish to it takes so many seconds.",
    "health_address": "Serve /livez, /readyz and /metrics at this address.",
    "log_level": f"One of {', '.join(LEVELS)}.",
}
METRICS = """\
# HELP falconq_outbox_waiting_rows Committed rows that are not published yet.
# TYPE falconq_outbox_waiting_rows gauge
falconq_outbox_waiting_rows {0.waiting_count}
# HELP falconq_outbox_refused_rows Rows that have an error.
# TYPE falconq_outbox_refused_rows gauge
falconq_outbox_refused_rows {0.refused_count}
# HELP falconq_outbox_oldest_age_seconds The age of the oldest waiting row, or 0.
# TYPE falconq_outbox_oldest_age_seconds gauge
falconq_outbox_oldest_age_seconds {0.oldest_age_s}
"""


def run(
    *,
    poll_ms: int = POLL_MS,
    concurrency: int = CONCURRENCY,
    timeout_s: float = TIMEOUT_S,
    health_address: str | None = None,
    log_level: str = "info",
) -> None:
    """Relays rows until a signal. Raises: UsageError."""
    try:
        from falconq_cluster.outbox import address, relay, table  # noqa: PLC0415 (psycopg is an extra)
    except ImportError as error:
        raise UsageError("the relay needs psycopg; install it with \"pip install 'psycopg[binary]'\"") from error

    check_log_level(log_level)
    for flag, value in (("--poll-ms", poll_ms), ("--concurrency", concurrency)):
        if value < 1:
            raise UsageError(f"{flag} must be at least 1, not {value}")
    if not 0 < timeout_s <= TIMEOUT_S_MAX:
        raise UsageError(f"--timeout-s must be above 0 and at most {TIMEOUT_S_MAX}, not {timeout_s:g}")
    try:
        database = address.connection_string(environment.variable(DATABASE_URL))
        client = AsyncClient.from_env(timeout_s=timeout_s, max_connections=concurrency)
    except ValueError as error:
        raise UsageError(str(error)) from error
    running = relay.OutboxRelay(
        database, client.ask, poll_s=poll_ms / 1000, concurrency=concurrency, timeout_s=timeout_s
    )
    counting = threading.Lock()

    def metrics() -> str | None:
        try:
            with counting:  # However many scrapes there are, they take one connection of the database.
                backlog = run_loop(table.read_backlog(database))
        except table.DatabaseError:
            return None
        return None if backlog is None else METRICS.format(backlog)

    with ExitStack() as stack:
        stack.enter_context(probes_at(health_address, running.is_live, running.is_ready, metrics))
        log_to_console(log_level.upper())
        # A second signal ends the process at once, which is as safe as any crash.
        signals = StopSignals(running.stop, partial(os._exit, exit_codes.FAILED))
        stack.enter_context(handling((signal.SIGINT, signal.SIGTERM), signals))
        run_loop(running.run())


def run_loop[T](work: Coroutine[Any, Any, T]) -> T:
    """Works like `asyncio.run`, whose default loop on Windows psycopg can't use."""
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        return runner.run(work)


def main(arguments: Sequence[str]) -> int:
    """Runs the command with the arguments that follow `outbox`."""
    about = f"Publish the rows of the outbox in the database {DATABASE_URL} to the cluster {environment.URL}."
    parser = argparse.ArgumentParser("falconq outbox", description=about, allow_abbrev=False)
    for name, kind, metavar in (
        ("poll_ms", int, "N"),
        ("concurrency", int, "N"),
        ("timeout_s", float, "N"),
        ("health_address", str, "HOST:PORT"),
        ("log_level", str, "LEVEL"),
    ):
        flag = f"--{name.replace('_', '-')}"
        parser.add_argument(flag, action=Once, type=kind, metavar=metavar, default=argparse.SUPPRESS, help=HELP[name])
    try:
        run(**vars(parser.parse_args(arguments)))
    except UsageError as error:
        parser.error(str(error))
    return 0
