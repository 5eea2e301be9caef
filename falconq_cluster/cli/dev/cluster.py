"""Runs the nodes of a local cluster as child processes."""

import socket
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

from falconq_cluster.client import Client, ProblemError
from falconq_cluster.client.calls import cluster as of_cluster
from falconq_cluster.client.calls import shards as of_shards
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.common.environment import PREFIX
from falconq_cluster.common.local_node import POLL_SECONDS, READY_SECONDS, REQUEST_SECONDS, LocalNode
from falconq_cluster.server.config.shards import FIRST_SHARD

STOP_SECONDS = 15.0
"""A stopping node transfers leadership (2 s) and drains (5 s)."""
SHARD_PORT_OFFSET = 200
"""A node's port for other shards lies this far above its Raft port."""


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


def _ask[T](port: int, call: Call[T]) -> T | None:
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
