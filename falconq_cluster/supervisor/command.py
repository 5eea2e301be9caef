"""`falconq worker`: its options, their checks, and the supervisor with its probes.

The whole `falconq` command reads these options with Typer. The client's distribution has no Typer, and uses `main`.
"""

import argparse
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from pathlib import Path

from falconq_cluster.common.children import check_main_guard
from falconq_cluster.common.single_options import Once
from falconq_cluster.supervisor.console import log_to_console
from falconq_cluster.supervisor.program import Program, Script

LEVELS = ("debug", "info", "warning", "error")
HELP: Mapping[str, str] = {
    "names": "Handlers, a worker, a list of those, or a function that returns one of these.",
    "processes": "Run all the workers in each of so many processes.",
    "max_jobs": "Replace a process after it has taken so many jobs.",
    "max_memory_mib": "Replace a process that uses more than so many MiB of memory.",
    "reload": "Restart when a Python file below --app-dir changes.",
    "health_address": "Serve /livez and /readyz at this address.",
    "app_dir": "Import the modules from here. Defaults to this directory.",
    "log_level": f"One of {', '.join(LEVELS)}, unless the modules set up logging.",
}


class UsageError(Exception):
    """An option is wrong, and nothing was started. The text says why."""


def check_log_level(log_level: str) -> None:
    """Raises: UsageError."""
    if log_level.lower() not in LEVELS:
        raise UsageError(f"--log-level must be one of {', '.join(LEVELS)}, not {log_level!r}")


@contextmanager
def probes_at(
    address: str | None,
    is_live: Callable[[], bool],
    is_ready: Callable[[], bool],
    metrics: Callable[[], str | None] | None = None,
) -> Iterator[None]:
    """Serves the probes if `--health-address` was given. Raises: UsageError."""
    from falconq_cluster.supervisor.probes import serving_probes  # noqa: PLC0415 (the help does not need it)

    with ExitStack() as stack:
        if address is not None:
            try:
                stack.enter_context(serving_probes(address, is_live, is_ready, metrics))
            except (OSError, ValueError) as error:
                raise UsageError(f"can't serve probes at --health-address {address}: {error}") from error
        yield


def run(
    names: Sequence[str],
    *,
    processes: int = 1,
    max_jobs: int | None = None,
    max_memory_mib: int | None = None,
    reload: bool = False,
    health_address: str | None = None,
    app_dir: Path | None = None,
    log_level: str = "info",
    script: Script | None = None,
) -> int:
    """Runs the workers of these names until a signal, and returns the exit code. Raises: UsageError.

    The children get this process's environment and module path, so a framework's own command can call this too.
    Such a command passes itself as `script`. Each child then runs it again, and it must call `startup.resume` there.
    """
    from falconq_cluster.supervisor.supervisor import Supervisor  # noqa: PLC0415 (the help does not need it)

    check_main_guard()
    check_log_level(log_level)
    for name in names:
        if not all(part.isidentifier() for side in name.partition(":")[::2] for part in side.split(".")):
            raise UsageError(f"{name!r} is not MODULE:NAME; for `billing` in shop/app.py, write shop.app:billing")
    for flag, value in (("--processes", processes), ("--max-jobs", max_jobs), ("--max-memory-mib", max_memory_mib)):
        if value is not None and value < 1:
            raise UsageError(f"{flag} must be at least 1, not {value}")
    if max_memory_mib is not None and sys.platform == "win32":
        raise UsageError("--max-memory-mib does not work on Windows; use --max-jobs")
    if not (directory := (app_dir or Path()).resolve()).is_dir():
        raise UsageError(f"--app-dir must be a directory, and {app_dir} is none")
    if reload and find_spec("watchfiles") is None:
        raise UsageError("--reload needs watchfiles; install it with 'pip install watchfiles'")
    memory_bytes_max = max_memory_mib and max_memory_mib * 2**20
    names = tuple(dict.fromkeys(names))
    program = Program(names, str(directory), log_level.upper(), max_jobs, memory_bytes_max, script)
    supervisor = Supervisor(program, processes, reloads=reload)
    with probes_at(health_address, supervisor.is_live, supervisor.is_ready):
        log_to_console(program.log_level)
        return supervisor.run()


def parser() -> argparse.ArgumentParser:
    """Returns a parser whose results are the arguments of `run`."""
    made = argparse.ArgumentParser(
        "falconq worker",
        description="Run the Python workers of an application.",
        allow_abbrev=False,
    )
    made.add_argument("names", nargs="+", metavar="MODULE:NAME", help=HELP["names"])
    add_options(made)
    return made


def add_options(to: argparse.ArgumentParser) -> None:
    """Adds the keyword arguments of `run`. Those that are not given are absent from the parser's result."""
    to.add_argument("--reload", action="store_true", default=argparse.SUPPRESS, help=HELP["reload"])
    for name, kind, metavar in (
        ("processes", int, "N"),
        ("max_jobs", int, "N"),
        ("max_memory_mib", int, "N"),
        ("health_address", str, "HOST:PORT"),
        ("app_dir", Path, "DIR"),
        ("log_level", str, "LEVEL"),
    ):
        flag = f"--{name.replace('_', '-')}"
        to.add_argument(flag, action=Once, type=kind, metavar=metavar, default=argparse.SUPPRESS, help=HELP[name])


def main(arguments: Sequence[str]) -> int:
    """Runs the command with the arguments that follow `worker`."""
    reader = parser()
    try:
        return run(**vars(reader.parse_intermixed_args(arguments)))
    except UsageError as error:
        reader.error(str(error))
