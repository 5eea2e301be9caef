"""What TLS costs a cluster on connections that are kept: python -m bench.tls.

What lives here: three clusters that differ in TLS alone, and take turns under the same load.
Rules: processor time of all three nodes, user and system, for each accepted publish. Handshakes come before it.
Must not know: how a node uses TLS.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import ssl
import statistics
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path

from bench.access import Clients, read_answer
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


def request_us(nodes: list[Clients], request: bytes, rounds: int) -> float:
    """Processor time of all nodes for one request; each connection has one at a time."""
    sockets = [each for clients in nodes for each in clients.sockets]
    before_s = cpu_s(nodes)
    for number in range(rounds + 1):
        for each in sockets:
            if number:
                answer = read_answer(each)
                assert answer.startswith(b"HTTP/1.1 200"), answer
            if number < rounds:
                each.sendall(request)
    return (cpu_s(nodes) - before_s) / rounds / len(sockets) * 1e6


async def measure(directory: Path, runs: int) -> None:
    authority = Authority()
    trusted = ssl.create_default_context(cadata=authority.pem.decode())
    async with Http() as http:
        with ExitStack() as stack:
            clusters = [
                start(stack.enter_context(closing(Cluster(directory / name, http))), authority, secured)
                for name, secured in SECURED.items()
            ]
            for nodes in clusters:
                for clients in nodes:
                    clients.connect(trusted)
            print(f"| | {' | '.join(SECURED)} |\n|---|---:|---:|---:|")
            for name, (request, rounds) in LOADS.items():
                _, *turns = [[request_us(nodes, request, rounds) for nodes in clusters] for _ in range(runs + 1)]
                cells = [f"{statistics.median(turn[0] for turn in turns):,.0f} µs"]
                for place in range(1, len(clusters)):
                    low, middle, high = statistics.quantiles(100 * (turn[place] / turn[0] - 1) for turn in turns)
                    cells.append(f"{middle:+.0f} % ({low:+.0f} to {high:+.0f})")
                print(f"| {name} | {' | '.join(cells)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=41)
    with tempfile.TemporaryDirectory(prefix="falconq-bench-") as folder:
        asyncio.run(measure(Path(folder), parser.parse_args().runs))
    print(f"{os.cpu_count()} cores, load average {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    main()
