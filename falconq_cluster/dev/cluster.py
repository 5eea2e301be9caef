"""Local cluster: nodes as child processes.

Rules:
- Each node is an ordinary `falconq serve`, configured by flags only and not by this process's environment.
- Nodes are signalled by their own pid only. Their data stays when they stop.
- A node is ready only when its own log says that it listens: another cluster may answer on the same port.
"""

from __future__ import annotations

import json
import os
import shlex
import signal
import socket
import subprocess
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path

from falconq_cluster.config.sources import ENVIRONMENT_PREFIX
from falconq_cluster.dev.http import call

HTTP_PORT_BASE = 8081
RAFT_PORT_BASE = 7001
READY_SECONDS = 30.0
STOP_SECONDS = 15.0
"""A stopping node transfers leadership (2 s) and drains (5 s)."""
POLL_SECONDS = 0.05
LOG_TAIL_LINES = 10
OK = 200
LAST_WORDS = frozenset({"start_refused", "start_failed", "process_ended"})
"""Events that say why a node ended."""


@dataclass(slots=True)
class LocalNode:
    """One node of the cluster."""

    name: str
    http_port: int
    raft_port: int
    directory: Path
    command: list[str] = field(default_factory=list, repr=False)
    process: subprocess.Popen[bytes] | None = field(default=None, repr=False)
    log_start: int = 0
    """Size of the log when the process was started: what comes before is of earlier runs."""

    @property
    def log_file(self) -> Path:
        return self.directory.parent / f"{self.name}.log"

    @property
    def pid(self) -> int | None:
        return None if self.process is None else self.process.pid

    @property
    def exit_code(self) -> int | None:
        """None while it runs."""
        return None if self.process is None else self.process.poll()

    @property
    def shell_line(self) -> str:
        """The command that starts this node again, for a shell."""
        return shlex.join(self.command)

    def start(self) -> None:
        """Starts the process; it is not ready yet."""
        self.directory.mkdir(parents=True, exist_ok=True)
        environment = {name: value for name, value in os.environ.items() if not name.startswith(ENVIRONMENT_PREFIX)}
        with self.log_file.open("ab") as log:
            self.log_start = log.tell()
            # In its own session, Ctrl-C reaches only this process, which then stops the nodes.
            self.process = subprocess.Popen(  # noqa: S603 (our own program)  # nosec B603
                self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment, start_new_session=True
            )

    def kill(self) -> None:
        """Ends the process at once, as a crash does."""
        assert self.process is not None
        self.process.kill()

    def is_ready(self) -> bool:
        if self.exit_code is not None or not any(event.get("event") == "node_started" for event in self._events()):
            return False
        return call("GET", self.http_port, "/readyz").status == OK

    def why_ended(self) -> str:
        """Why the process ended, as a sentence: its own last word, the signal, or the end of its log."""
        reasons = [str(event.get("reason")) for event in self._events() if event.get("event") in LAST_WORDS]
        if reasons:
            return reasons[-1]
        code = self.exit_code
        if code is not None and code < 0:
            return f"killed by {signal.Signals(-code).name}"
        return "\n".join([f"exit code {code}; its log ends with:", *self._log_lines()[-LOG_TAIL_LINES:]])

    def why_not_ready(self) -> str:
        """What the running node waits for."""
        reasons = call("GET", self.http_port, "/readyz").body.get("reasons")
        return "; ".join(map(str, reasons)) if isinstance(reasons, list) and reasons else "it does not answer"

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
                continue  # A traceback, or a line that is still being written.
            if isinstance(event, dict):
                events.append(event)
        return events


class LocalCluster:
    """Nodes n1, n2, … on consecutive ports."""

    def __init__(self, *, count: int, data_dir: Path, http_port: int, raft_port: int) -> None:
        self.nodes = [
            LocalNode(f"n{number + 1}", http_port + number, raft_port + number, data_dir / f"n{number + 1}")
            for number in range(count)
        ]
        peers = ",".join(f"{node.name}=127.0.0.1:{node.raft_port}" for node in self.nodes)
        for node in self.nodes:
            node.command = [sys.executable, "-m", "falconq_cluster", "serve", "--node-id", node.name]
            node.command += ["--data-dir", str(node.directory), "--http-address", f"127.0.0.1:{node.http_port}"]
            node.command += ["--raft-address", f"127.0.0.1:{node.raft_port}", "--peers", peers]

    def taken_port(self) -> str | None:
        """Says which port is taken and by whom; None when all are free."""
        for node in self.nodes:
            for port, flag in ((node.http_port, "--http-port"), (node.raft_port, "--raft-port")):
                if _is_free(port):
                    continue
                other = call("GET", port, "/v1/cluster").body.get("node") if port == node.http_port else None
                if other is None:
                    return f"port {port} is taken by another program: end it, or choose other ports with {flag}"
                return (
                    f"port {port} is taken by {other} of a cluster that already runs: use that one, or start this one "
                    f"with other --http-port, --raft-port and --data-dir"
                )
        return None

    def start(self) -> None:
        """Starts all nodes; they are not ready yet."""
        for node in self.nodes:
            node.start()

    def wait_ready(self) -> LocalNode | None:
        """Waits until all are ready; returns None, or the first node that ended or is not ready in time."""
        deadline = time.monotonic() + READY_SECONDS
        for node in self.nodes:
            while not node.is_ready():
                ended = next((other for other in self.nodes if other.exit_code is not None), None)
                if ended is not None or time.monotonic() > deadline:
                    return ended or node
                time.sleep(POLL_SECONDS)
        return None

    def leader(self) -> str | None:
        """The leader, according to the first node that answers."""
        for node in self.nodes:
            reply = call("GET", node.http_port, "/v1/cluster")
            if reply.status == OK:
                leader = reply.body.get("leader")
                return leader if isinstance(leader, str) else None
        return None

    def stop(self) -> list[LocalNode]:
        """Sends SIGTERM to all nodes and waits; returns those that had to be killed."""
        running = [node for node in self.nodes if node.process is not None and node.process.poll() is None]
        for node in running:
            assert node.process is not None
            node.process.terminate()
        deadline = time.monotonic() + STOP_SECONDS
        killed = []
        for node in running:
            assert node.process is not None
            try:
                node.process.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                node.process.kill()
                node.process.wait()
                killed.append(node)
        return killed


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        # As the nodes do: old connections of an earlier run may still be closing.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
