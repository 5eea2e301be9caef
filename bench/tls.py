"""What TLS costs a cluster on connections that are kept: python -m bench.tls.

What lives here: three clusters that differ in TLS alone, and take turns under the same load.
Rules: processor time of all three nodes, user and system, for each accepted publish. Handshakes come before it.
The client encrypts before a turn and decrypts after it. Otherwise it would be slower with TLS, fewer of its requests
would share a log entry, and that would count as a cost of TLS. `--live` shows the difference.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import socket
import ssl
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path

from bench.access import CONNECTIONS, READY_SECONDS, Clients
from bench.overload.clients import MESSAGE, post
from tests.certificates import Authority
from tests.cluster.clients import Http
from tests.cluster.harness import Cluster

SECURED = {"no TLS": (), "for clients": ("http",), "for clients and between nodes": ("http", "raft")}
LOADS = {
    "single publishes": (post("/topic/t/publish", MESSAGE), 15),
    "batches of 100": (post("/v1/topics/t/messages:batch", [MESSAGE] * 100), 1),
}
"""Name -> request, and how often each connection sends it in a run."""
RECEIVED_BYTES = 65_536


class Line:
    """A kept connection whose bytes can be encrypted ahead of time."""

    def __init__(self, port: int, trusted: ssl.SSLContext | None) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), READY_SECONDS)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = trusted and trusted.wrap_bio(self._incoming, self._outgoing, server_hostname="127.0.0.1")
        if self._tls is not None:
            self._complete(self._tls.do_handshake)
            self._tls.write(post("/topic/t/publish", MESSAGE))  # Session tickets come before its answer.
            self._complete(partial(self._tls.read, RECEIVED_BYTES))

    def _complete(self, step: Callable[[], object]) -> None:
        while True:
            with suppress(ssl.SSLWantReadError):
                step()
                return
            self.socket.sendall(self._outgoing.read())
            received = self.socket.recv(RECEIVED_BYTES)
            assert received, "the node closed the connection"
            self._incoming.write(received)

    def sealed(self, request: bytes) -> bytes:
        """What to send; in the order of these calls."""
        if self._tls is None:
            return request
        self._tls.write(request)
        return self._outgoing.read()

    def check(self, received: bytes) -> None:
        """Raises: AssertionError unless these bytes are one whole answer of success."""
        if self._tls is not None:
            self._incoming.write(received)
            received = b""
            while self._incoming.pending:
                received += self._tls.read(RECEIVED_BYTES)
        head, _, body = received.partition(b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 200"), received
        assert b"Content-Length: %d\r\n" % len(body) in head, received


def start(cluster: Cluster, authority: Authority, secured: tuple[str, ...]) -> list[Clients]:
    """Starts the nodes; their clients are not connected yet."""
    for node in cluster.nodes.values():
        files = authority.write(cluster.directory / f"{node.name}-tls", node.name, "127.0.0.1")
        for what in secured:
            node.settings |= {f"{what}_cert_file": files.cert_file, f"{what}_key_file": files.key_file}
        if "raft" in secured:
            node.settings["raft_ca_file"] = files.ca_file
    cluster.start()
    return [Clients(node, "https" if secured else "http", "") for node in cluster.nodes.values()]


def cpu_s(nodes: list[Clients]) -> float:
    """By the clocks that clock_getcpuclockid(3) names on Linux: the ticks of /proc are too coarse for short turns."""
    return sum(time.clock_gettime(~each.node.process.pid << 3 | 2) for each in nodes if each.node.process)


def connect(nodes: list[Clients], trusted: ssl.SSLContext) -> list[Line]:
    for each in nodes:
        each.wait_ready(trusted)
    secured = trusted if nodes[0].scheme == "https" else None
    return [Line(each.node.http_port, secured) for each in nodes for _ in range(CONNECTIONS)]


def request_us(nodes: list[Clients], lines: list[Line], request: bytes, rounds: int, *, is_live: bool) -> float:
    """Processor time of all nodes for one request; each connection has one at a time."""
    requests: Iterator[bytes] = (line.sealed(request) for line in lines * rounds)
    if not is_live:
        requests = iter(list(requests))
    unchecked: list[tuple[Line, bytes]] = []
    before_s = cpu_s(nodes)
    for number in range(rounds + 1):
        for line in lines:
            if number and is_live:
                line.check(line.socket.recv(RECEIVED_BYTES))
            elif number:
                unchecked.append((line, line.socket.recv(RECEIVED_BYTES)))
            if number < rounds:
                line.socket.sendall(next(requests))
    took_s = cpu_s(nodes) - before_s
    for line, received in unchecked:
        line.check(received)
    return took_s / rounds / len(lines) * 1e6


async def measure(directory: Path, runs: int, *, is_live: bool) -> None:
    authority = Authority()
    trusted = ssl.create_default_context(cadata=authority.pem.decode())
    async with Http() as http:
        with ExitStack() as stack:
            clusters = [
                start(stack.enter_context(closing(Cluster(directory / name, http))), authority, secured)
                for name, secured in SECURED.items()
            ]
            ready = [(nodes, connect(nodes, trusted)) for nodes in clusters]
            print(f"| | {' | '.join(SECURED)} |\n|---|---:|---:|---:|")
            for name, (request, rounds) in LOADS.items():
                _, *turns = [
                    [request_us(*each, request, rounds, is_live=is_live) for each in ready] for _ in range(runs + 1)
                ]
                cells = [f"{statistics.median(turn[0] for turn in turns):,.0f} µs"]
                for place in range(1, len(clusters)):
                    low, middle, high = statistics.quantiles(100 * (turn[place] / turn[0] - 1) for turn in turns)
                    cells.append(f"{middle:+.0f} % ({low:+.0f} to {high:+.0f})")
                print(f"| {name} | {' | '.join(cells)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=101)
    parser.add_argument("--live", action="store_true", help="the client encrypts and decrypts during the turn")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="falconq-bench-") as folder:
        asyncio.run(measure(Path(folder), arguments.runs, is_live=arguments.live))
    print(f"{os.cpu_count()} cores, load average {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    main()
