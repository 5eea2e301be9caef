"""Measures the CPU time until a node serves again, after a clean stop and after a kill: `python -m bench restarts`.

Each turn starts a new node, loads it, and ends it. The time covers the whole start, with its imports.
"""

import signal
import tempfile
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from statistics import median

import aiohttp

from bench.small_flows import NodeOfTree
from bench.stalls.node import MeasuredNode
from bench.stalls.states import HOUR_MS, Topic
from bench.tables import Row, markdown
from tests.cluster.support.waiting import until

SINGLE_COUNT, BATCHED_COUNT = 12_000, 200_000
HEADING = "load before the restart", "tree", "after a clean stop, s", "after a kill, s", "ratio"

type Load = Callable[[Topic, float], Awaitable[None]]


async def _single_jobs(topic: Topic, scale: float) -> None:
    for number in range(round(SINGLE_COUNT * scale)):
        body = {"message": number, "keepOutcomeMs": HOUR_MS}
        await topic.node.call("POST", f"/v1/topics/{topic.name}/messages", body)


async def _batched_jobs(topic: Topic, scale: float) -> None:
    count = round(BATCHED_COUNT * scale)
    await topic.publish(count, keys=100, keepOutcomeMs=HOUR_MS)
    await topic.settle("complete", await topic.lease(count // 10), result=1)


LOADS: Mapping[str, Load] = {"one publish after the other": _single_jobs, "batches and results": _batched_jobs}


async def measure(trees: Mapping[str, Path], rounds: int, scale: float) -> str:
    rows: list[Row] = []
    for title, load in LOADS.items():
        for name, tree in trees.items():
            stops = [await _restart_cpu_s(tree, load, scale, signal.SIGTERM) for _ in range(rounds)]
            kills = [await _restart_cpu_s(tree, load, scale, signal.SIGKILL) for _ in range(rounds)]
            clean_s, killed_s = median(stops), max(kills)  # A kill costs most just before a flush.
            rows.append((title, name, f"{clean_s:.2f}", f"{killed_s:.2f}", f"{killed_s / clean_s:.2f}"))
    return markdown(HEADING, rows, texts=2)


async def _restart_cpu_s(tree: Path, load: Load, scale: float, ending: signal.Signals) -> float:
    async with aiohttp.ClientSession() as session:
        with tempfile.TemporaryDirectory() as directory:
            node = MeasuredNode(Path(directory), session)
            node.process = NodeOfTree("n1", Path(directory), node.process.http_port, 0)  # type: ignore[assignment]
            try:
                await _start(node, tree)
                topic = Topic(node, "jobs")
                await topic.create(workQueue=True)
                await load(topic, scale)
                node.process.send(ending)
                node.process.wait()
                await _start(node, tree)
                return node.cpu_s()
            finally:
                node.close()


async def _start(node: MeasuredNode, tree: Path) -> None:
    node.process.start(PYTHONPATH=str(tree))
    await until("the node is ready", lambda: node.is_ready(node.process), timeout=300)
