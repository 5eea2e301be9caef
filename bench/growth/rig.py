"""The cluster under measurement, and what is seen of it.

What lives here: three nodes with measured turns, requests that are made as fast as can be, and counts before and after.
Rules: every process is started here and ended by its id; nothing is left behind. Figures are seen from outside: /proc,
/metrics, and the turns that a node's wrapper writes.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Self

import aiohttp

from bench.growth.figures import Scale
from tests.cluster.clients import Http
from tests.cluster.harness import Cluster
from tests.cluster.processes import Node
from tests.cluster.waiting import until

SCRIPTS = Path(__file__).parent
READY_S = 120.0
"""A busy machine takes long to start three interpreters."""
SOFT_FILES = 1024
"""What a process may open by default on most systems."""


class Rig:
    """A cluster with its clients."""

    def __init__(self, cluster: Cluster, http: Http, session: aiohttp.ClientSession) -> None:
        self.cluster = cluster
        self.http = http
        self._session = session
        self._began = time.time()

    async def request(self, method: str, url: str, **arguments: Any) -> tuple[int, Any]:
        """Status and body; (0, None) when there was no answer."""
        try:
            async with self._session.request(method, url, **arguments) as response:
                raw = await response.read()
                return response.status, json.loads(raw) if raw[:1] in (b"{", b"[") else None
        except (aiohttp.ClientError, TimeoutError):
            return 0, None

    async def must(self, method: str, url: str, **arguments: Any) -> Any:
        """The body of what must not fail."""
        status, body = await self.request(method, url, **arguments)
        if not 200 <= status < 300:
            raise SystemExit(f"{method} {url} was answered {status}: {str(body)[:300]}")
        return body

    async def leader(self) -> Node:
        return await self.cluster.leader()

    async def elections(self) -> int:
        """Elections that any node began since the rig was made, or since `begin`."""
        return int(sum([await self.cluster.metric(node, "falconq_raft_elections_total") for node in self.running()]))

    async def are_ready(self) -> bool:
        """Whether all nodes are. Raises: SystemExit when one has ended."""
        for node in self.cluster.nodes.values():
            if not node.is_running:
                raise SystemExit(f"{node.name} ended: {node.log_tail()[-400:]}")
        return all([await self.cluster.is_ready(node) for node in self.cluster.nodes.values()])

    def running(self) -> list[Node]:
        return self.cluster.running

    async def begin(self) -> Counts:
        """What is counted from now on."""
        return await Counts.of(self)

    @staticmethod
    def cpu_s(node: Node) -> float:
        """What the node has spent of all its threads."""
        assert node.process is not None
        fields = Path(f"/proc/{node.process.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def turns_ms(self, node: Node, since: float) -> list[float]:
        """Turns of 5 ms and more, of CPU."""
        lines = (line.split() for line in turns_file(node).read_text().splitlines())
        return [float(took) for ended, took in lines if float(ended) >= since]


class Counts:
    """Elections and turns since a moment."""

    def __init__(self, rig: Rig, elections: int) -> None:
        self._rig = rig
        self._elections = elections
        self._since = time.time()

    @classmethod
    async def of(cls, rig: Rig) -> Self:
        return cls(rig, await rig.elections())

    async def elections(self) -> int:
        return await self._rig.elections() - self._elections

    def longest_ms(self, *nodes: Node) -> float:
        """The longest turn of these nodes, or of any."""
        turns = (self._rig.turns_ms(node, self._since) for node in nodes or self._rig.running())
        return max((max(each, default=0.0) for each in turns), default=0.0)

    def longer_counts(self, node: Node) -> str:
        """How many turns took 10, 20 and 50 ms or more."""
        turns = self._rig.turns_ms(node, self._since)
        return " / ".join(str(sum(turn >= least for turn in turns)) for least in (10, 20, 50))


def turns_file(node: Node) -> Path:
    return node.directory / f"{node.name}.turns"


def rss_mb(node: Node) -> float:
    """What the node has in memory."""
    assert node.process is not None
    status = Path(f"/proc/{node.process.pid}/status").read_text()
    return int(re.search(r"VmRSS:\s+(\d+)", status)[1]) / 1024  # type: ignore[index]


@asynccontextmanager
async def cluster_of_three(scale: Scale, wrapper: str = "bench.growth.node", **settings: object) -> AsyncIterator[Rig]:
    """Three nodes under the usual limit of files, measured; those that all share, if there are some."""
    if scale.shared is not None:
        yield scale.shared
        return
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    with tempfile.TemporaryDirectory(prefix="falconq-growth-") as directory:
        async with Http() as http, aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session:
            cluster = Cluster(Path(directory) / "cluster", http, **settings)  # type: ignore[arg-type]
            try:
                for node in cluster.nodes.values():
                    node.wrapper = [
                        "prlimit",
                        f"--nofile={SOFT_FILES}:{hard}",
                        sys.executable,
                        "-m",
                        wrapper,
                    ]
                    node.start(BENCH_TURNS=str(turns_file(node)))
                rig = Rig(cluster, http, session)
                await until("all nodes are ready", rig.are_ready, timeout=READY_S)
                await cluster.leader()
                yield rig
            finally:
                cluster.close()


async def wrk(url: str, seconds: float, connections: int, script: str, *arguments: str) -> dict[str, float]:
    """One run of wrk; its last line of JSON. Errors are counted, not raised."""
    command = ["wrk", "-t", "2", "-c", str(connections), "-d", f"{seconds:.0f}s", "--timeout", "15s", "--latency"]
    command += ["-s", str(SCRIPTS / script), url, "--", *arguments]
    process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE)
    try:
        output, _ = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
    line = next(line for line in output.decode().splitlines() if line.startswith("{"))
    result: dict[str, float] = json.loads(line)
    return result
