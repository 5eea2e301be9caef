"""Runs the nodes of a local cluster as child processes.

Each node is an ordinary `falconq serve` that is configured by flags and ignores this process's `FALCONQ_…` variables.
Its data stays when it stops. A node counts as ready only after its own log says that it listens, because another
cluster might respond on the same port.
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
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass, field, replace
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import TypeVar

from falconq_cluster.client import Client, ProblemError
from falconq_cluster.client.calls import cluster as of_cluster
from falconq_cluster.client.calls import shards as of_shards
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.config.shards import FIRST_SHARD
from falconq_cluster.environment import PREFIX

T = TypeVar("T")

READY_SECONDS = 30.0
STOP_SECONDS = 15.0
"""A stopping node transfers leadership (2 s) and drains (5 s)."""
POLL_SECONDS = 0.05
LOG_TAIL_LINES = 10
REQUEST_SECONDS = 15.0
SHARD_PORT_OFFSET = 200
"""A node's port for other shards lies this far above its Raft port."""
EXIT_EVENTS = frozenset({"start_refused", "start_failed", "process_ended"})
"""These log events say why a node exited."""


@dataclass(slots=True)
class LocalNode:
    """One node of the cluster."""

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
        # `Client` keeps the body of an error only if that is a problem document.
        try:
            with closing(HTTPConnection("127.0.0.1", self.http_port, timeout=REQUEST_SECONDS)) as connection:
                connection.request("GET", "/readyz")
                return "; ".join(json.load(connection.getresponse())["reasons"]) or "it became ready too late"
        except (OSError, HTTPException, ValueError):
            return "it does not respond"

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


class LocalCluster:
    """Nodes n1, n2, … of each shard, on consecutive ports."""

    def __init__(self, *, count: int, data_dir: Path, http_port: int, raft_port: int, shard_count: int = 1) -> None:
        """Each shard gets `count` nodes. The first shard's data lies where that of a cluster without shards does."""
        self.count = count
        self.nodes: list[LocalNode] = []
        for number in range(shard_count):
            shard = f"shard-{number}" if shard_count > 1 else None
            directory = data_dir.absolute() / (f"shard-{number}" if number else "")
            members = [
                LocalNode(f"n{index}", http_port + offset, raft_port + offset, directory / f"n{index}", shard)
                for index, offset in enumerate(range(number * count, (number + 1) * count), 1)
            ]
            self.nodes += members
            peers = ",".join(f"{node.name}=127.0.0.1:{node.raft_port}" for node in members)
            for node in members:
                node.command = [sys.executable, "-m", "falconq_cluster", "serve", "--node-id", node.name]
                node.command += ["--data-dir", str(node.directory), "--http-address", f"127.0.0.1:{node.http_port}"]
                node.command += ["--raft-address", f"127.0.0.1:{node.raft_port}", "--peers", peers]
                if shard is not None:
                    node.shard_port = node.raft_port + SHARD_PORT_OFFSET
                    node.command += ["--shard", shard, "--shard-address", f"127.0.0.1:{node.shard_port}"]
                if number:
                    node.command += ["--directory", ",".join(f"127.0.0.1:{n.shard_port}" for n in self.nodes[:count])]

    def serve_sqs(self, first_port: int) -> bool:
        """Gives each node an SQS endpoint, on consecutive ports. Returns False, and gives none, if one is taken."""
        ports = range(first_port, first_port + len(self.nodes))
        if not all(map(_is_free, ports)):
            return False
        for node, port in zip(self.nodes, ports, strict=True):
            node.sqs_port = port
            node.command += ["--sqs-address", f"127.0.0.1:{port}"]
        return True

    def taken_port(self) -> str | None:
        """Returns which port is in use and by whom, or None if all are free."""
        for node in self.nodes:
            ports = ((node.http_port, "--http-port"), (node.raft_port, "--raft-port"), (node.shard_port, "--raft-port"))
            for port, flag in ports:
                if port is None or _is_free(port):
                    continue
                status = _ask(port, of_cluster.cluster()) if port == node.http_port else None
                if status is None:
                    return f"port {port} is taken by another program: stop it, or choose other ports with {flag}"
                other = status.node
                if status.leader is None:
                    return f"port {port} is taken by {other}, which still runs without a majority: stop it first"
                return (
                    f"port {port} is taken by {other} of a cluster that already runs: use that one, or start this one "
                    f"with other --http-port, --raft-port and --data-dir"
                )
        return None

    def started_by_hand(self) -> list[LocalNode]:
        """Returns the nodes whose own process has ended, and in whose place another one responds."""
        ended = (node for node in self.nodes if node.exit_code is not None)
        statuses = ((node, _ask(node.http_port, of_cluster.cluster())) for node in ended)
        return [node for node, status in statuses if status is not None and status.node == node.name]

    def start(self) -> None:
        """Starts all nodes; they are not ready yet."""
        for node in self.nodes:
            if self.count == 1 and not node.log_file.exists():
                node.settings = {**node.settings, f"{PREFIX}ALONE_WAIT_MS": "0"}  # No member can have joined it yet.
            node.start()

    def wait_ready(self) -> LocalNode | None:
        """Waits until all are ready; returns None, or the first node that ended or is not ready in time."""
        for node in self.nodes:
            deadline = time.monotonic() + READY_SECONDS
            while not node.is_ready():
                ended = next((other for other in self.nodes if other.exit_code is not None), None)
                if ended is not None or time.monotonic() > deadline:
                    return ended or node
                self._add_pending(node)
                time.sleep(POLL_SECONDS)
        return None

    def _add_pending(self, node: LocalNode) -> None:
        """Adds the node's shard if it waits for that. The nodes of the first shard are ready by now."""
        if node.shard is None or node.shard == FIRST_SHARD:
            return
        port = self.nodes[0].http_port
        shards = _ask(port, of_shards.shards())
        if shards is not None and any(each.name == node.shard for each in shards.pending):
            _ask(port, of_shards.add_shard(node.shard, is_open=True))

    def leaders(self) -> list[LocalNode]:
        """Returns the leader of each shard that has one."""
        names = {shard: self._leader(shard) for shard in {node.shard for node in self.nodes}}
        return [node for node in self.nodes if node.name == names[node.shard]]

    def _leader(self, shard: str | None) -> str | None:
        """Returns the leader according to the shard's first node that responds."""
        for node in (node for node in self.nodes if node.shard == shard):
            status = _ask(node.http_port, of_cluster.cluster())
            if status is not None:
                return status.leader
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


def client_of(port: int) -> Client:
    """Returns a client that uses only the node at this port of this machine."""
    return Client(f"http://127.0.0.1:{port}", timeout_s=REQUEST_SECONDS, direct=False)


def is_ready(port: int) -> bool:
    return bool(_ask(port, Call("GET", "/readyz", lambda _: True)))


def _ask(port: int, call: Call[T]) -> T | None:
    """Returns the call's result, or None at once if the node refuses it or can't be reached."""
    with client_of(port) as client:
        try:
            return client.ask(replace(call, may_pause=False))
        except ProblemError:
            return None


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        # The nodes set this too, because connections of an earlier run may still be closing.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
