"""A PostgreSQL server of the test's own, on loopback."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.cluster.support.processes import free_ports
from tests.cluster.support.waiting import wait_for
from tests.deploy.tools import leave_out


@contextmanager
def postgres() -> Iterator[int]:
    """Yields the port, at which the user `postgres` needs no password."""
    found = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    if found is None:
        leave_out("PostgreSQL is not installed (Debian: postgresql)")
    programs, [port] = Path(found).resolve().parent, free_ports(1)
    with tempfile.TemporaryDirectory() as folder:
        options = {"cwd": folder, "stdout": subprocess.DEVNULL}
        if os.geteuid() == 0:  # It refuses to run as root.
            shutil.chown(folder, "nobody")
            options["user"] = "nobody"
        subprocess.run(
            [programs / "initdb", "--no-sync", "-A", "trust", "-U", "postgres", "data"], check=True, **options
        )
        command = [programs / "postgres", "-D", "data", "-F", "-h", "127.0.0.1", "-p", str(port), "-k", folder]
        with subprocess.Popen(command, **options) as server:
            try:
                asking = [programs / "pg_isready", "-q", "-U", "postgres", "-h", "127.0.0.1", "-p", str(port)]
                wait_for("PostgreSQL is ready", lambda: subprocess.run(asking, check=False).returncode == 0)
                yield port
            finally:
                server.send_signal(signal.SIGQUIT)
