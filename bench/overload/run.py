"""Offers a cluster with default settings four times its saturating load, beside thousands of slow clients."""

import asyncio
import gc
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import psutil

from bench.overload.clients import MESSAGE, Publishers, Slice, SlowClients, post
from bench.overload.figures import HEADING, SLICE_SECONDS, Run
from bench.tables import markdown
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.processes import Node

KINDS = {
    "single publishes": (post("/topic/t/publish", MESSAGE), 192),
    "batches of 100": (post("/v1/topics/t/messages:batch", [MESSAGE] * 100), 24),
}
"""Title -> the request, and the number of connections that saturate the cluster."""
PUBLISHERS_COUNT, SLOW_COUNT = 1500, 3000
CALM, OVERLOAD = 0.1, 4
"""Shares of the saturating load."""
UNLIMITED_RATE = 1e6


@asynccontextmanager
async def serving() -> AsyncIterator[Cluster]:
    """Three nodes with both topics."""
    with tempfile.TemporaryDirectory(prefix="falconq-overload-") as directory:
        async with Http() as http:
            with closing(Cluster(Path(directory) / "cluster", http)) as cluster:
                cluster.start()
                await cluster.wait_ready()
                for topic in ("t", "slow"):
                    url = f"{cluster['n1'].url}/v1/topics/{topic}/messages:batch"
                    assert (await http.call("POST", url, json=[MESSAGE] * 100)).status == 200
                yield cluster


async def saturating_rate(request: bytes, connections_count: int) -> float:
    """Requests a second without slow clients."""
    async with serving() as cluster:
        ports = [node.http_port for node in cluster.running]
        with closing(Publishers(ports, connections_count, request)) as publishers:
            publishers.run(UNLIMITED_RATE, 1)
            return len(publishers.run(UNLIMITED_RATE, 3).accepted_ms) / 3


async def elections_count(cluster: Cluster) -> int:
    return int(sum([await cluster.metric(node, "falconq_raft_elections_total") for node in cluster.nodes.values()]))


async def run(title: str, request: bytes, *, rate: float, overload_s: float) -> Run:
    """One run; `rate` is the saturating one."""
    async with serving() as cluster:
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
        return Run(title, calm, joining, overload, after, await elections_count(cluster) - before)


def rss_mb(node: Node) -> float:
    assert node.process is not None
    return psutil.Process(node.process.pid).memory_info().rss / 2**20


def measure(overload_s: float) -> Iterator[str]:
    gc.disable()  # Its pauses would count as the cluster's.
    rows = []
    for title, (request, connections_count) in KINDS.items():
        rate = asyncio.run(saturating_rate(request, connections_count))
        result = asyncio.run(run(title, request, rate=rate, overload_s=overload_s))
        rows.append(result.row())
    yield markdown(HEADING, rows)
