"""Measures how long a move pauses a family: when it is empty, beside other data, and with that data in it.

Each shard has one member. One client publishes to the family all the time, and the pause is its slowest publish.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

from falconq_cluster.client import AsyncClient
from tests.cluster.clients import Http
from tests.cluster.shards import running_shards

MESSAGE_BYTES, BATCH = 100_000, 10
TIMEOUT_S = 600


def measure(megabytes: int = 1000) -> Iterator[str]:
    yield from ("| family | pause | whole move |", "|---|---|---|")
    with TemporaryDirectory() as directory:
        yield from asyncio.run(_measure(Path(directory), megabytes))


async def _measure(directory: Path, megabytes: int) -> list[str]:
    async with (
        Http() as http,
        running_shards(directory, http, 1, 1, is_open=False) as shards,
        AsyncClient(shards.node().url, timeout_s=TIMEOUT_S) as client,
    ):
        rows = [await _move(client, "empty", "empty")]
        for _ in range(megabytes * 1_000_000 // (MESSAGE_BYTES * BATCH)):
            await client.publish_batch("full.data", [os.urandom(MESSAGE_BYTES // 2).hex() for _ in range(BATCH)])
        rows.append(await _move(client, "beside", f"beside {megabytes:,} MB"))
        rows.append(await _move(client, "full", f"with {megabytes:,} MB"))
        return rows


async def _move(client: AsyncClient, family: str, label: str) -> str:
    await client.publish(family, 0)
    waits_s: list[float] = []

    async def publish() -> None:
        while True:
            began = time.monotonic()
            await client.publish(family, 0)
            waits_s.append(time.monotonic() - began)
            await asyncio.sleep(0.005)

    began, publishing = time.monotonic(), asyncio.create_task(publish())
    await client.move_families([family], "shard-1")
    while await client.moves("shard-1"):  # noqa: ASYNC110 (this polls another process)
        await asyncio.sleep(0.1)
    took_s = time.monotonic() - began
    await asyncio.sleep(1)
    publishing.cancel()
    return f"| {label} | {max(waits_s) * 1000:,.0f} ms | {took_s:.1f} s |"
