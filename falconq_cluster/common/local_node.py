"""Runs a node as a child process, for `falconq dev up` and for the pytest plugin.

The node is an ordinary `falconq serve` that is configured by flags and ignores this process's `FALCONQ_…` variables.
Its data stays when it stops. A node counts as ready only after its own log says that it listens, because another
cluster might respond on the same port.
"""

import json
import os
import shlex
import signal
import subprocess
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass, field
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from falconq_cluster.common.environment import PREFIX

READY_SECONDS = 30.0
POLL_SECONDS = 0.05
LOG_TAIL_LINES = 10
REQUEST_SECONDS = 15.0
EXIT_EVENTS = frozenset({"start_refused", "start_failed", "process_ended"})
"""These log events say why a node exited."""


@dataclass(slots=True)
class LocalNode:
    """One node on this machine."""

    name: str
    http_port: int
    raft_port: int
    directory: Path
    shard: str | None = None
    """This is None in a cluster without shards."""
    shard_port: int | None = None
    sqs_port: int | None = None
    command: list[str] = field(default_factory=list, repr=False)
    settings: Mapping[str, str] = field(default_factory=dict, repr=False)
    """The environment variables that it gets, beside those of this process that are no settings."""
    process: subprocess.Popen[bytes] | None = field(default=None, repr=False)
    log_start: int = 0
    """The size of the log when the process started. Everything before it belongs to earlier runs."""

    @property
    def label(self) -> str:
        """The node's name, with its shard if there are several."""
        return self.name if self.shard is None else f"{self.shard}/{self.name}"

    @property
    def log_file(self) -> Path:
        return self.directory.parent / f"{self.name}.log"

    @property
    def pid(self) -> int | None:
        return None if self.process is None else self.process.pid

    @property
    def exit_code(self) -> int | None:
        """The exit code, or None while the process runs."""
        return None if self.process is None else self.process.poll()

    @property
    def shell_line(self) -> str:
        """The shell command that restarts this node. It works from any directory."""
        return shlex.join(self.command)

    def start(self) -> None:
        """Starts the process; it is not ready yet."""
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        environment = {name: value for name, value in os.environ.items() if not name.startswith(PREFIX)}
        environment.update(self.settings)
        with self.log_file.open("ab") as log:
            self.log_start = log.tell()
            # In its own session, Ctrl-C reaches only this process, which then stops the nodes.
            self.process = subprocess.Popen(  # noqa: S603 (our own program)  # nosec B603
                self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment, start_new_session=True
            )

    def kill(self) -> None:
        """Kills the process, as a crash would."""
        assert self.process is not None
        self.process.kill()

    def started_event(self) -> dict[str, object] | None:
        """Returns the log event that names the node's addresses, or None until it listens."""
        return next((event for event in self._events() if event.get("event") == "node_started"), None)

    def is_ready(self) -> bool:
        if self.exit_code is not None or self.started_event() is None:
            return False
        return is_ready(self.http_port)

    def why_ended(self) -> str:
        """Returns why the process exited: the reason that it logged, the signal, or the end of its log."""
        reasons = [str(event.get("reason")) for event in self._events() if event.get("event") in EXIT_EVENTS]
        if reasons:
            return reasons[-1]
        code = self.exit_code
        if code is not None and code < 0:
            return f"killed by {signal.Signals(-code).name}"
        return "\n".join([f"exit code {code}; its log ends with:", *self._log_lines()[-LOG_TAIL_LINES:]])

    def why_not_ready(self) -> str:
        """Returns what the running node is waiting for."""
        try:
            reasons = json.loads(_readiness(self.http_port)[1])["reasons"]
        except OSError, HTTPException, ValueError:
            return "it does not respond"
        return "; ".join(reasons) or "it became ready too late"

    def _log_lines(self) -> list[str]:
        if not self.log_file.exists():
            return []
        with self.log_file.open("rb") as log:
            log.seek(self.log_start)
            return log.read().decode(errors="replace").splitlines()

    def _events(self) -> list[dict[str, object]]:
        events = []
        for line in self._log_lines():
            try:
                event = json.loads(line)
            except ValueError:
                continue  # The line belongs to a traceback, or is still being written.
            if isinstance(event, dict):
                events.append(event)
        return events


def is_ready(port: int) -> bool:
    try:
        return _readiness(port)[0] == HTTPStatus.OK
    except OSError, HTTPException:
        return False


def _readiness(port: int) -> tuple[int, bytes]:
    """Returns the status and the body of `/readyz`. Raises: OSError, HTTPException."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=REQUEST_SECONDS)) as connection:
        connection.request("GET", "/readyz")
        response = connection.getresponse()
        return response.status, response.read()
