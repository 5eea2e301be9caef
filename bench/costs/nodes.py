"""Nodes whose costs are read from outside.

Rules:
- Processor time is that of all threads of a node, to the nanosecond; waiting for a core is not counted.
- Each process is started here and ended by its id.
"""

from __future__ import annotations

import json
import re
import resource
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from bench.peers.http import ask, wrk
from bench.peers.servers import BATCH, texts
from tests.cluster.processes import Node, free_ports

READY_S = 120.0
POLL_S = 0.005
SCRIPT = str(Path(__file__).with_name("requests.lua"))
PATIENT = {
    "election_timeout_min_ms": 2000,
    "election_timeout_max_ms": 3000,
    "leader_fallback_ms": 10_000,
    "sync_stall_ms": 8000,
    "keepalive_ms": 3_600_000,
}
"""Settings under which a busy machine causes no election, which would change the roles, and closes no connection."""

Request = tuple[str, str, object]
"""Method, path, and a body to be sent as JSON."""


class Nodes:
    """A cluster on this machine."""

    def __init__(self, directory: Path, count: int, settings: dict[str, object]) -> None:
        self.directory = directory
        ports = free_ports(2 * count)
        peers = {f"n{number + 1}": port for number, port in enumerate(ports[count:])}
        self.all = [
            Node(name, directory, port, peers[name], peers if count > 1 else {}, settings)
            for name, port in zip(peers, ports, strict=False)
        ]

    def start(self, *nodes: Node) -> float:
        """Seconds until all of these are ready."""
        began = time.monotonic()
        for node in nodes:
            node.start()
        for node in nodes:
            wait_until_ready(node)
        return time.monotonic() - began

    def by_role(self) -> list[Node]:
        """The leader, then the followers."""
        wait_until_ready(self.all[0])
        leader = ask(self.all[0].http_port, "/v1/cluster")["leader"]
        return sorted(self.all, key=lambda node: node.name != leader)

    def cost_us(self, work: Callable[[], int]) -> list[float]:
        """Processor time of each node, by role, for each of the messages that `work` counts."""
        before = [(node, cpu_s(node)) for node in self.by_role()]
        count = work()
        return [1e6 * (cpu_s(node) - spent) / count for node, spent in before]

    def repeat(self, node: Node, requests: Sequence[Request], seconds: int, connections: int) -> int:
        """Sends the requests in turn, again and again; the number of answers. Raises: RuntimeError for a refusal."""
        file = self.directory / f"{node.name}.requests"
        file.write_text("".join(f"{method} {path} {json.dumps(body)}\n" for method, path, body in requests))
        return wrk(node.url, seconds, SCRIPT, str(file), connections=connections).count


@contextmanager
def running(count: int = 3, /, **settings: object) -> Iterator[Nodes]:
    """So many nodes, ready."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    with tempfile.TemporaryDirectory(prefix="falconq-costs-") as directory:
        nodes = Nodes(Path(directory), count, settings)
        try:
            nodes.start(*nodes.all)
            yield nodes
        finally:
            for node in nodes.all:
                if node.is_running:
                    node.kill()


def wait_until_ready(node: Node) -> None:
    deadline = time.monotonic() + READY_S
    while True:
        try:
            ask(node.http_port, "/readyz")
        except OSError:
            if not node.is_running or time.monotonic() > deadline:
                raise RuntimeError(f"{node.name} is not ready: {node.log_tail()}") from None
            time.sleep(POLL_S)
        else:
            return


def cpu_s(node: Node) -> float:
    """Reads the clock that clock_getcpuclockid(3) names for the process on Linux."""
    assert node.process is not None
    return time.clock_gettime(~node.process.pid << 3 | 2)


def memory_mb(node: Node, field: str = "VmRSS") -> float:
    """A field of /proc/PID/status."""
    assert node.process is not None
    [kib] = re.findall(rf"{field}:\s+(\d+)", Path(f"/proc/{node.process.pid}/status").read_text())
    return int(kib) * 1024 / 1e6


def publishes(topics: Sequence[str]) -> list[Request]:
    """Single messages for each topic in turn, too many different ones for compression to find a repeat."""
    made = texts(max(BATCH, len(topics)))
    return [
        ("POST", f"/v1/topics/{topics[at % len(topics)]}/messages", {"message": text}) for at, text in enumerate(made)
    ]


def batch(topic: str, messages: Sequence[str]) -> Request:
    return "POST", f"/v1/topics/{topic}/messages:batch", [{"message": text} for text in messages]


def say(text: str) -> None:
    """Shows progress."""
    print(text, file=sys.stderr, flush=True)
