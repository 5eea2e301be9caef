"""Shows what many replacements of one unique key, and many keys, cost one node: `python -m bench unique`."""

import asyncio
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp

from bench.servers import anonymous_bytes
from bench.stalls.node import MeasuredNode
from bench.stalls.states import HOUR_MS, Topic
from bench.tables import Row, markdown

REPLACEMENTS, KEYS, BATCH = 100_000, 1_000_000, 1000
PARTS = 5
UPKEEP_S = 3
TEXT = "x" * 100


@asynccontextmanager
async def _running() -> AsyncIterator[MeasuredNode]:
    async with aiohttp.ClientSession() as session:
        with tempfile.TemporaryDirectory() as directory:
            node = MeasuredNode(Path(directory), session)
            try:
                with node.period("the start"):
                    await node.start()
                yield node
            finally:
                node.close()


async def _publish(topic: Topic, numbers: range, fields: Callable[[int], dict[str, Any]]) -> float:
    """Returns the node's CPU time for each message, in microseconds."""
    began_s = topic.node.cpu_s()
    for start in range(0, len(numbers), BATCH):
        batch = [{"message": TEXT, **fields(number)} for number in numbers[start : start + BATCH]]
        results = (await topic.node.call("POST", f"{topic.path}/messages:batch", batch))["results"]
        refused = [each for each in results if "code" in each]
        assert not refused, refused[0]
    return 1e6 * (topic.node.cpu_s() - began_s) / len(numbers)


async def _replacements(node: MeasuredNode, count: int, *, delay_ms: int, is_paused: bool) -> Row:
    """The paused consumer still needs an earlier message, so the topic can't be trimmed from its start."""
    title = ("delayed" if delay_ms else "stored") + (", with a paused consumer" if is_paused else "")
    topic = Topic(node, f"t{len(node.periods)}")
    fields = {"uniqueKey": "one", "ifWaiting": "replace", "delayMs": delay_ms}
    with node.period(title) as period:
        if is_paused:
            await topic.create()
            await node.call("POST", f"{topic.consumer_path}/pause")
            await topic.publish(1)
        costs = [await _publish(topic, range(count // PARTS), lambda _: fields) for _ in range(PARTS)]
        sizes: list[int] = []
        while len(sizes) < 2 or sizes[-1] < sizes[-2]:
            await asyncio.sleep(UPKEEP_S if sizes else 0)
            stored = (await node.call("GET", topic.path))["stored"]
            sizes.append(stored["bytes"] + stored["outcomeBytes"])
    return title, f"{costs[0]:.0f}", f"{costs[-1]:.0f}", f"{sizes[0]:,}, then {sizes[-1]:,}", f"{period.step_ms:.0f}"


async def _keys(count: int, *, is_unique: bool) -> Row:
    title, size, memory = "each with a unique key" if is_unique else "plain", count // PARTS, []
    async with _running() as node:
        assert node.process.process is not None
        with node.period(title) as period:
            for start in range(0, count, size):
                cost = await _publish(
                    Topic(node, "t"),
                    range(start, start + size),
                    lambda n: {"uniqueKey": f"doc-{n}"} if is_unique else {},
                )
                memory.append(f"{anonymous_bytes(node.process.process.pid) / 2**20:.0f}")
    return title, ", ".join(memory), f"{cost:.0f}", f"{period.step_ms:.0f}"


async def measure(scale: float) -> str:
    replacements, keys = round(REPLACEMENTS * scale), round(KEYS * scale)
    async with _running() as node:
        rows = [
            await _replacements(node, replacements, delay_ms=delay_ms, is_paused=is_paused)
            for delay_ms in (0, HOUR_MS)
            for is_paused in (False, True)
        ]
    heading = ("µs each, first fifth", "last fifth", "the topic's bytes", "longest step, ms")
    replaced = markdown((f"{replacements:,} replacements", *heading), rows)
    rows = [await _keys(keys, is_unique=is_unique) for is_unique in (False, True)]
    heading = (f"{keys:,} messages", "anonymous MiB after each fifth", "µs each, last fifth", "longest step, ms")
    return f"{replaced}\n\n{markdown(heading, rows)}"
