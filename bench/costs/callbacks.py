"""How long the callbacks of the nodes' loops take under a mixed load without pauses."""

from __future__ import annotations

import asyncio
import json
import math
import signal
from collections.abc import Iterator
from itertools import pairwise

from bench.growth.figures import Scale
from bench.growth.mixed import Mixed
from bench.growth.rig import cluster_of_three, turns_file
from tests.cluster.processes import Node
from tests.cluster.waiting import until

SECONDS = 300
BOUNDS_MS = (0, 1, 2, 5, 10, 15, 20, 50, math.inf)

Counted = tuple[dict[str, int], dict[str, float]]
"""Callbacks by their whole milliseconds; the longest time of each long one, by name."""


async def counted(node: Node) -> Counted:
    """What the node has counted since it was last asked."""

    async def is_written() -> bool:
        return turns_file(node).exists()

    turns_file(node).unlink(missing_ok=True)
    node.send(signal.SIGUSR1)
    await until("the node has written its counts", is_written)
    counts, longest = json.loads(turns_file(node).read_text())
    return counts, longest


async def run(seconds: float) -> tuple[list[Counted], str]:
    async with cluster_of_three(Scale(is_quick=False), "bench.costs.timed_node") as rig:
        nodes = [await rig.leader(), *await rig.cluster.followers()]
        load = Mixed(rig, nodes[0], nodes[1], pause_s=0)
        await load.prepare()
        for node in nodes:
            await counted(node)
        since = await rig.begin()
        done = await load.run(seconds)
        return [await counted(node) for node in nodes], f"{done}; elections: {await since.elections()}"


def measure(seconds: float = SECONDS) -> Iterator[str]:
    nodes, done = asyncio.run(run(seconds))
    yield "| ms | leader | follower with batch clients | other follower | all, four marks for a factor of ten |"
    yield "|---|---:|---:|---:|---|"
    for low, high in pairwise(BOUNDS_MS):
        each = [sum(count for ms, count in counts.items() if low <= int(ms) < high) for counts, _ in nodes]
        title = f"{low} and more" if high == math.inf else f"{low} to {high}"
        bar = "█" * math.ceil(4 * math.log10(1 + sum(each)))
        yield f"| {title} | {' | '.join(f'{count:,}' for count in each)} | {bar} |"
    longest = sorted(((ms, name) for _, names in nodes for name, ms in names.items()), reverse=True)[:4]
    yield f"\n{seconds} s with {done}."
    if longest:
        yield "The longest: " + ", ".join(f"`{name}` {ms:.0f} ms" for ms, name in longest) + "."
