"""Measures how long a move pauses a family, and the longest step of either shard's event loop meanwhile.

Each shard has one member. One client publishes to the family all the time. The pause is its slowest publish around the
switch. The slowest one of the whole move also shows what the copy costs others. Each figure is the median of three
moves.
"""

import asyncio
import json
import os
import re
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import AsyncExitStack, closing
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from bench.falconq import ROOT
from bench.stalls.states import in_lanes
from bench.tables import Row, markdown
from falconq_cluster.client import AsyncClient
from tests.cluster.support.clients import Http
from tests.cluster.support.shards import FIRST, Shards

MESSAGE_BYTES, BATCH = 100_000, 10
TIMEOUT_S = 600
TARGETS = ("shard-1", "shard-0", "shard-1")
AROUND_S = 0.5


TOPICS = LEASES = 20_000
STEPS = "steps.jsonl"


def measure(trees: Mapping[str, Path], only: str, megabytes: int = 1000) -> Iterator[str]:
    heading = ("family", "of", "pause", "slowest publish", "whole move", "longest step")
    with TemporaryDirectory() as directory:
        yield markdown(heading, asyncio.run(_measure(Path(directory), trees, only, megabytes)), texts=2)


async def _measure(directory: Path, trees: Mapping[str, Path], only: str, megabytes: int) -> list[Row]:
    async def add_topics(client: AsyncClient) -> None:
        await in_lanes(client.publish(f"topics.{number}", number) for number in range(TOPICS))

    async def add_leases(client: AsyncClient) -> None:
        await client.put_topic("leases.held", {"maxInFlight": LEASES})
        await in_lanes(client.publish_batch("leases.held", [0] * 100) for _ in range(LEASES // 100))
        await in_lanes(client.pull("leases.held", "worker", lease_ms=3_600_000) for _ in range(LEASES))

    async def add_data(client: AsyncClient) -> None:
        for _ in range(megabytes * 1_000_000 // (MESSAGE_BYTES * BATCH)):
            await client.publish_batch("full.data", [os.urandom(MESSAGE_BYTES // 2).hex() for _ in range(BATCH)])

    families = {
        "empty": ("empty", None),
        "leases": (f"with {LEASES:,} leases", add_leases),
        "topics": (f"with {TOPICS:,} topics", add_topics),
        "beside": (f"beside {megabytes:,} MB", add_data),
        "full": (f"with {megabytes:,} MB", None),
    }
    async with AsyncExitStack() as stack:
        folders = {name: directory / str(number) for number, name in enumerate(trees)}
        clients = {name: await _start(stack, folders[name], tree) for name, tree in trees.items()}
        rows = []
        for family, (label, fill) in families.items():
            for name, client in clients.items() if re.search(only, label) else ():
                await (fill(client) if fill else asyncio.sleep(0))
                rows.append(await _row(client, family, (label, name), folders[name] / STEPS))
        return rows


async def _start(stack: AsyncExitStack, directory: Path, tree: Path) -> AsyncClient:
    """Starts two shards of this tree, whose steps are recorded."""
    shards = stack.enter_context(closing(Shards(directory, await stack.enter_async_context(Http()))))
    for name in (FIRST, TARGETS[0]):
        node = shards.make(name)["n1"]
        # Without -P, the product would come from the working directory.
        node.wrapper = [sys.executable, "-P", "-m", "bench.stalls.meter", str(directory / STEPS)]
        node.start(PYTHONPATH=f"{tree}:{ROOT}")
    await shards[FIRST].wait_ready()
    await shards.add(TARGETS[0], is_open=False)
    return await stack.enter_async_context(AsyncClient(shards.node().url, timeout_s=TIMEOUT_S))


async def _row(client: AsyncClient, family: str, labels: Row, steps: Path) -> Row:
    began_s = time.monotonic()
    moves = [await _move(client, family, target) for target in TARGETS]
    pause_s, slowest_s, took_s = (median(column) for column in zip(*moves, strict=True))
    recorded = map(json.loads, (await asyncio.to_thread(steps.read_text)).splitlines())
    step_ms, cause = max(((ms, cause) for at_s, ms, cause in recorded if at_s > began_s), default=(0, ""))
    times = f"{pause_s * 1000:,.0f} ms", f"{slowest_s * 1000:,.0f} ms", f"{took_s:.1f} s"
    return *labels, *times, f"{step_ms:.0f} ms in {cause}"


async def _move(client: AsyncClient, family: str, target: str) -> tuple[float, float, float]:
    """Returns the seconds of the pause, of the slowest publish and of the move."""
    await client.publish(family, 0)
    waits_s: dict[float, float] = {}

    async def publish() -> None:
        while True:
            began = time.monotonic()
            await client.publish(family, 0)
            ended = time.monotonic()
            waits_s[ended] = ended - began
            await asyncio.sleep(0.005)

    began, publishing = time.monotonic(), asyncio.create_task(publish())
    await client.move_families([family], target)
    while await client.moves(target):  # noqa: ASYNC110 (this polls another process)
        await asyncio.sleep(0.1)
    switched = time.monotonic()
    await asyncio.sleep(AROUND_S)
    await client.publish(family, 0)  # A longer pause must not be cut off.
    await asyncio.sleep(0.1)
    publishing.cancel()
    pause_s = max(wait_s for ended, wait_s in waits_s.items() if ended > switched - AROUND_S)
    return pause_s, max(waits_s.values()), switched - began
