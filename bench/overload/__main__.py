"""`make overload`: the figures and pictures of docs/overload.md.

What lives here: the saturating load is measured first; then each run has a new cluster of three.
Rules: loopback only. The exit code is 1 if a run with `publishes_max` misses a bound.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

from bench.growth.rig import rss_mb
from bench.overload.clients import MESSAGE, Publishers, Slice, SlowClients, post
from bench.overload.figures import HEAD, SLICE_SECONDS, Run, picture
from falconq_cluster.node.open_files import raise_limit
from tests.cluster.clients import Http
from tests.cluster.harness import Cluster

IMAGES = Path(__file__).parents[2] / "docs" / "img"
KINDS = {
    "singles": ("Single publishes", post("/topic/t/publish", MESSAGE), 192),
    "batches": ("Batches of 100", post("/v1/topics/t/messages:batch", [MESSAGE] * 100), 24),
}
"""Name -> title, request, connections that saturate the cluster."""
PUBLISHERS_COUNT, SLOW_COUNT = 1500, 3000
CALM, OVERLOAD = 0.1, 4
"""Shares of the saturating load."""
UNLIMITED_RATE = 1e6


@asynccontextmanager
async def serving(publishes_max: int) -> AsyncIterator[Cluster]:
    """Three nodes with both topics."""
    with tempfile.TemporaryDirectory(prefix="falconq-overload-") as directory:
        async with Http() as http:
            with closing(Cluster(Path(directory) / "cluster", http, publishes_max=publishes_max)) as cluster:
                cluster.start()
                await cluster.wait_ready()
                for topic in ("t", "slow"):
                    url = f"{cluster['n1'].url}/v1/topics/{topic}/messages:batch"
                    assert (await http.call("POST", url, json=[MESSAGE] * 100)).status == 200
                yield cluster


async def saturating_rate(request: bytes, connections_count: int) -> float:
    """Requests a second without `publishes_max` and without slow clients."""
    async with serving(0) as cluster:
        ports = [node.http_port for node in cluster.running]
        with closing(Publishers(ports, connections_count, request)) as publishers:
            publishers.run(UNLIMITED_RATE, 1)
            return len(publishers.run(UNLIMITED_RATE, 3).accepted_ms) / 3


async def elections_count(cluster: Cluster) -> int:
    return int(sum([await cluster.metric(node, "falconq_raft_elections_total") for node in cluster.nodes.values()]))


async def measure(request: bytes, *, rate: float, publishes_max: int, overload_s: float) -> Run:
    """One run; `rate` is the saturating one."""
    async with serving(publishes_max) as cluster:
        ports, before = [node.http_port for node in cluster.running], await elections_count(cluster)
        with (
            closing(Publishers(ports, PUBLISHERS_COUNT, request)) as publishers,
            closing(SlowClients(ports, SLOW_COUNT)) as slow,
        ):

            def phase(share: float, seconds: float, beside: SlowClients | None) -> list[Slice]:
                slices = []
                for _ in range(int(seconds / SLICE_SECONDS)):
                    slices.append(publishers.run(share * rate, SLICE_SECONDS, beside))
                    slices[-1].memory_mb = max(map(rss_mb, cluster.nodes.values()))
                return slices

            phase(CALM, 1, None)
            calm, joining = phase(CALM, 4, None), phase(CALM, 3.5, slow)
            overload, after = phase(OVERLOAD, overload_s, slow), phase(CALM, 3.5, slow)
            while publishers.waiting_count:  # Until request_timeout_ms at most.
                publishers.run(0, 0.1)
        return Run(publishes_max, calm, joining, overload, after, await elections_count(cluster) - before)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.overload", description="Overload a cluster of three.")
    parser.add_argument("kind", choices=KINDS)
    parser.add_argument("--limits", type=int, nargs="+", default=[0, 32, 32, 32], help="publishes_max of each run")
    parser.add_argument("--seconds", type=float, default=8, help="of overload")
    parser.add_argument("--write", action="store_true", help="draw docs/img/overload-KIND.svg")
    arguments = parser.parse_args()
    title, request, connections_count = KINDS[arguments.kind]
    raise_limit()
    gc.disable()  # Its pauses would count as the cluster's.
    rate = asyncio.run(saturating_rate(request, connections_count))
    title += f": {rate:,.0f} requests a second saturate the cluster"
    print(f"{title}\n\n{HEAD}")
    runs = []
    for publishes_max in arguments.limits:
        runs.append(asyncio.run(measure(request, rate=rate, publishes_max=publishes_max, overload_s=arguments.seconds)))
        print(runs[-1].row(), *(f"MISSED: {name}" for name in runs[-1].missed()), flush=True)
    if arguments.write:
        (IMAGES / f"overload-{arguments.kind}.svg").write_text(picture(title, runs))
    return int(any(run.publishes_max and run.missed() for run in runs))


if __name__ == "__main__":
    sys.exit(main())
