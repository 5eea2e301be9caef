"""Measures what many small flows cost one node: `python -m bench small-flows --against REVISION`.

The first table has the node's CPU time for a flow of three steps, in turns with the other revision. The second is about
a node on which very many flows wait for an answer.
"""

import asyncio
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from statistics import median
from typing import Any

import aiohttp

from bench.falconq import ROOT
from bench.stalls.node import MeasuredNode
from bench.stalls.states import HOUR_MS, Topic
from bench.tables import Row, markdown
from tests.cluster.support.processes import Node
from tests.cluster.support.waiting import until

WAVES, WAVE_FLOWS = 10, 50
"""A turn has this many waves of flows. The flows of one wave run side by side, as on a worker with that concurrency."""
WAITING_FLOWS = 100_000
SETTLE_S, IDLE_S = 0.5, 20
COMPACTION_S = 60
"""After a heavy load, the store goes on compacting in bursts. The idle node is measured only after this long."""


class NodeOfTree(Node):
    def command(self) -> list[str]:
        return [sys.executable, "-P", *super().command()[1:]]  # With `-P`, only `PYTHONPATH` chooses the tree.


class Pipeline:
    """Three work queues on one node. A first job forwards steps, and may name a final job."""

    def __init__(self, node: MeasuredNode) -> None:
        self.node = node
        self.topics = self.firsts, self.steps, self.finals = [Topic(node, f"f.{each}") for each in "abc"]

    async def begin(self, count: int, **forward: Any) -> None:
        await self.firsts.publish(count, keepOutcomeMs=HOUR_MS)
        path, body = f"{self.firsts.consumer_path}/forward", {"topic": self.steps.name, **forward}
        leases = await self.firsts.lease(count)
        await asyncio.gather(*(self.node.call("POST", path, {"ack": [each], **body}) for each in leases))

    @property
    def final_job(self) -> dict[str, Any]:
        return {"topic": self.finals.name, "job": {"message": 0}}

    async def complete(self, topic: Topic, count: int) -> None:
        while count:
            pulled = await self.node.call("POST", f"{topic.consumer_path}/pull", {"max": WAVE_FLOWS, "waitMs": 20_000})
            await topic.settle("complete", leases := [each["lease"]["id"] for each in pulled["deliveries"]], result=1)
            count -= len(leases)

    async def cost_ms(self, *, has_final_job: bool) -> float:
        """Returns the CPU time for each flow of one turn, including what the node does just after it."""
        before_s, more = self.node.cpu_s(), {"finalJob": self.final_job} if has_final_job else {}
        for _ in range(WAVES):
            await self.begin(WAVE_FLOWS, messages=[{"message": row} for row in range(3)], **more)
            await self.complete(self.steps, 3 * WAVE_FLOWS)
            await self.complete(self.finals, WAVE_FLOWS * has_final_job)
        await asyncio.sleep(SETTLE_S)
        while await _busy_share(self.node, SETTLE_S / 5) > 0.05:
            pass
        return 1000 * (self.node.cpu_s() - before_s) / (WAVES * WAVE_FLOWS)

    async def final_job_start_ms(self) -> float:
        await self.begin(1, messages=[{"message": 0}], finalJob=self.final_job)
        await self.complete(self.steps, 1)
        began_s = time.monotonic()
        await self.complete(self.finals, 1)
        return 1000 * (time.monotonic() - began_s)


async def measure(trees: Mapping[str, Path], rounds: int, scale: float) -> str:
    heading = "a flow of three steps", *(f"{name}, ms" for name in trees), *(["ratio"] if len(trees) > 1 else [])
    waiting = (
        "flows that wait for an answer",
        "start of a new flow's final job, ms",
        "idle CPU time, of an empty node's",
    )
    costs = markdown(heading, await _costs(list(trees.values()), rounds), texts=1)
    return f"{costs}\n\n{markdown(waiting, [await _waiting(round(WAITING_FLOWS * scale))], texts=0)}"


async def _costs(trees: list[Path], rounds: int) -> list[Row]:
    rows: list[Row] = []
    async with AsyncExitStack() as stack:
        pipelines = [await stack.enter_async_context(_pipeline(tree)) for tree in trees]
        for title, has_final_job in (("with a final job", True), ("without one", False)):
            turns = [[await each.cost_ms(has_final_job=has_final_job) for each in pipelines] for _ in range(rounds)]
            ratios = [f"{median(turn[0] / turn[1] for turn in turns):.2f}"] if len(trees) > 1 else []
            rows.append((title, *(f"{median(costs):.2f}" for costs in zip(*turns, strict=True)), *ratios))
    return rows


async def _waiting(count: int) -> Row:
    async with _pipeline(ROOT) as full, _pipeline(ROOT) as empty:
        question = {"messages": [{"message": 0, "delayMs": 72 * HOUR_MS}], "questions": [""]}
        for _ in range(count // WAVE_FLOWS):
            await full.begin(WAVE_FLOWS, **question, finalJob=full.final_job)
        start_ms = max([await full.final_job_start_ms() for _ in range(5)])
        await asyncio.sleep(COMPACTION_S)
        shares = await asyncio.gather(*(_busy_share(each.node, IDLE_S) for each in (full, empty)))
        return f"{count:,}", f"{start_ms:.0f}", f"{shares[0] / shares[1]:.2f}"


async def _busy_share(node: MeasuredNode, seconds: float) -> float:
    before_s = node.cpu_s()
    await asyncio.sleep(seconds)
    return (node.cpu_s() - before_s) / seconds


@asynccontextmanager
async def _pipeline(tree: Path) -> AsyncIterator[Pipeline]:
    async with aiohttp.ClientSession() as session:
        with tempfile.TemporaryDirectory() as directory:
            node = MeasuredNode(Path(directory), session)
            node.process = NodeOfTree("n1", Path(directory), node.process.http_port, 0)  # type: ignore[assignment]
            try:
                node.process.start(PYTHONPATH=str(tree))
                await until("the node is ready", lambda: node.is_ready(node.process), timeout=120)
                pipeline = Pipeline(node)
                for topic in pipeline.topics:
                    await topic.create(workQueue=True)
                yield pipeline
            finally:
                node.close()
