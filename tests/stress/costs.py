"""Measures CPU time and sync time during a run. They tell a slow machine or disk from a slow product."""

import os
import re
import time
from pathlib import Path
from typing import NamedTuple

from tests.cluster.support.harness import Cluster

SYNCS = re.compile(r"^falconq_journal_sync_seconds_(count|sum)\S* (\S+)$", re.MULTILINE)


class Costs(NamedTuple):
    """Totals since the processes started."""

    node_cpu_s: float = 0.0
    client_cpu_s: float = 0.0
    sync_count: float = 0.0
    sync_s: float = 0.0


class CostMeter:
    """Adds up the costs of all node processes; one that was killed counts with its last reading."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._by_process: dict[int, Costs] = {}

    async def read(self) -> Costs:
        for node in self._cluster.running:
            process = node.process
            response = await self._cluster.http.ask(node, "/metrics", timeout=1.0)
            if response is None or response.status != 200 or node.process is not process or not node.is_running:
                continue
            syncs = dict(SYNCS.findall(response.body["text"]))
            self._by_process[process.pid] = Costs(_cpu_s(process.pid), 0.0, float(syncs["count"]), float(syncs["sum"]))
        return Costs(*map(sum, zip(*self._by_process.values(), strict=True)))._replace(client_cpu_s=time.process_time())


def _cpu_s(pid: int) -> float:
    user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")
