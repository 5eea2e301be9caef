"""A PostgreSQL server and a PgBouncer of a test's or a benchmark's own, on loopback."""

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.cluster.support.processes import free_ports
from tests.cluster.support.waiting import wait_for
from tests.deploy.tools import leave_out


@contextmanager
def postgres(*, is_durable: bool = False) -> Iterator[int]:
    """Yields the port, at which the user `postgres` needs no password. A benchmark must make commits durable."""
    programs, [port] = _programs(), free_ports(1)
    with _server_options() as options:
        create = [programs / "initdb", "--no-sync", "-A", "trust", "-U", "postgres", "-E", "UTF8", "data"]
        subprocess.run(create, check=True, **options)
        command = [programs / "postgres", "-D", "data", "-h", "127.0.0.1", "-p", str(port), "-k", options["cwd"]]
        with _serving(
            [*command, "-c", f"fsync={is_durable}", "-c", "log_min_messages=fatal"], port, options, signal.SIGQUIT
        ):
            yield port


@contextmanager
def pgbouncer(postgres_port: int) -> Iterator[int]:
    """Yields the port of a PgBouncer in transaction mode, in which each transaction may get another session."""
    program = shutil.which("pgbouncer") or shutil.which("pgbouncer", path="/usr/sbin")
    if program is None:
        leave_out("PgBouncer is not installed (Debian: pgbouncer)")
    [port] = free_ports(1)
    with _server_options() as options:
        Path(options["cwd"], "pgbouncer.ini").write_text(
            f"[databases]\n* = host=127.0.0.1 port={postgres_port} user=postgres\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n"
            "auth_type = any\npool_mode = transaction\nserver_round_robin = 1\n"
        )
        with _serving([program, "--quiet", "pgbouncer.ini"], port, options, signal.SIGKILL):
            yield port


def database_url(port: int, name: str = "postgres") -> str:
    return f"postgresql://postgres@127.0.0.1:{port}/{name}"


@contextmanager
def _server_options() -> Iterator[dict[str, Any]]:
    """Yields the arguments of `Popen` for a server with a folder of its own."""
    with tempfile.TemporaryDirectory() as folder:
        options = {"cwd": folder, "stdout": subprocess.DEVNULL}
        if os.geteuid() == 0:  # Both servers refuse to run as root.
            shutil.chown(folder, "nobody")
            options["user"] = "nobody"
        yield options


@contextmanager
def _serving(command: list[Any], port: int, options: dict[str, Any], stop: signal.Signals) -> Iterator[None]:
    asking = [_programs() / "pg_isready", "-q", "-U", "postgres", "-h", "127.0.0.1", "-p", str(port)]
    with subprocess.Popen(command, **options) as server:
        try:
            wait_for(f"{command[0]} is ready", lambda: subprocess.run(asking, check=False).returncode == 0)
            yield
        finally:
            server.send_signal(stop)


def initdb() -> str | Path | None:
    """Returns the path of this program, or None if PostgreSQL is not installed."""
    return shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)


def _programs() -> Path:
    if (found := initdb()) is None:
        leave_out("PostgreSQL is not installed (Debian: postgresql)")
    return Path(found).resolve().parent
