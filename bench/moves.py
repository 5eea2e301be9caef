"""Measures how long a move pauses a family: when it is empty, beside other data, and with that data in it.

Each shard has one member. One client publishes to the family all the time. The pause is its slowest publish in the
second around the switch. The slowest one of the whole move also shows what the copy costs others. Each figure is the
median of three moves.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from falconq_cluster.client import AsyncClient
from tests.cluster.clients import Http
from tests.cluster.shards import running_shards

MESSAGE_BYTES, BATCH = 100_000, 10
TIMEOUT_S = 600
TARGETS = ("shard-1", "shard-0", "shard-1")
AROUND_S = 0.5


def measure(megabytes: int = 1000) -> Iterator[str]:
    yield from ("| family | pause | slowest publish | whole move |", "|---|---:|---:|---:|")
    with TemporaryDirectory() as directory:
        yield from asyncio.run(_measure(Path(directory), megabytes))


async def _measure(directory: Path, megabytes: int) -> list[str]:
    async with (
        Http() as http,
        running_shards(directory, http, 1, 1, is_open=False) as shards,
        AsyncClient(shards.node().url, timeout_s=TIMEOUT_S) as client,
    ):
        rows = [await _row(client, "empty", "empty")]
        for _ in range(megabytes * 1_000_000 // (MESSAGE_BYTES * BATCH)):
            await client.publish_batch("full.data", [os.urandom(MESSAGE_BYTES // 2).hex() for _ in range(BATCH)])
        rows.append(await _row(client, "beside", f"beside {megabytes:,} MB"))
        rows.append(await _row(client, "full", f"with {megabytes:,} MB"))
        return rows


async def _row(client: AsyncClient, family: str, label: str) -> str:
    moves = [await _move(client, family, target) for target in TARGETS]
    pause_s, slowest_s, took_s = (median(column) for column in zip(*moves, strict=True))
    return f"| {label} | {pause_s * 1000:,.0f} ms | {slowest_s * 1000:,.0f} ms | {took_s:.1f} s |"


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
