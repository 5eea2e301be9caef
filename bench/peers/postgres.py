"""One PostgreSQL that syncs its commits, as the server of a job queue."""

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path

import psutil
import psycopg

from bench.servers import Load, Servers
from tests.cluster.support.postgres import database_url, postgres


class Postgres(Servers):
    """It has no works of its own."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._stack = ExitStack()

    def start(self) -> None:
        self.url = database_url(self._stack.enter_context(postgres(is_durable=True)))
        with psycopg.connect(self.url) as database:
            found = database.execute("SELECT pg_read_file('postmaster.pid'), current_setting('server_version')")
            self._pid, self._release = (text.split()[0] for text in found.fetchone())

    def stop(self) -> None:
        self._stack.close()

    def release(self) -> str:
        return self._release

    def owns(self, process: psutil.Process) -> bool:
        """Each child of PostgreSQL has a session of its own."""
        return self._pid in (str(process.pid), str(process.ppid()))

    def works(self) -> Mapping[str, Callable[[float], Load]]:
        return {}

    def fail_over(self) -> None:
        """It is alone."""
