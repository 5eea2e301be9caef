"""Records real workers on a real node for test_statuses.py: `python -m tests.unit.server.node.recorded_histories`.

That takes five minutes. Jobs vary in length, and a burst is published one job at a time.
"""

import asyncio
import random
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import msgspec

from falconq_cluster.client import AsyncClient, Job
from tests.cluster.support.processes import Node, free_ports

FILE = Path(__file__).with_suffix(".json")
SECONDS = 300


class Load(NamedTuple):
    """Each of the `slots` finishes about one job a second."""

    slots: int
    every_s: int
    burst: int
    backlog: int = 0
    """This many further jobs arrive with the first burst."""
    trickle_s: int = 0
    """One further job arrives this often."""


LOADS = {
    "every 20 s above capacity": Load(slots=2, every_s=20, burst=60),
    "every 20 s below capacity": Load(slots=2, every_s=20, burst=25, backlog=300),
    "every minute above capacity": Load(slots=1, every_s=60, burst=90),
    "every minute below capacity": Load(slots=1, every_s=60, burst=35, backlog=150),
    "every minute above capacity beside a trickle": Load(slots=2, every_s=60, burst=130, trickle_s=3),
}


class Recording(msgspec.Struct):
    """The numbers of jobs in each second."""

    published: list[int]
    started: list[int]
    ended: list[int]


def recordings() -> dict[str, Recording]:
    return msgspec.json.decode(FILE.read_bytes(), type=dict[str, Recording])


async def record(client: AsyncClient, topic: str, load: Load) -> Recording:
    recording = Recording([0] * SECONDS, [0] * SECONDS, [0] * SECONDS)
    began_s, chance = time.monotonic(), random.Random(topic)

    def count(counts: list[int]) -> None:
        if (second := int(time.monotonic() - began_s)) < SECONDS:
            counts[second] += 1

    async def handle(_job: Job[int]) -> None:
        count(recording.started)
        await asyncio.sleep(chance.uniform(0.5, 1.5))
        count(recording.ended)

    worker = client.worker(topic, concurrency=load.slots)
    worker.handler(handle)
    running = asyncio.create_task(worker.run())
    for second in range(SECONDS):
        await asyncio.sleep(began_s + second + chance.random() - time.monotonic())
        due_count = load.burst * (second % load.every_s == 5) + load.backlog * (second == 5)
        for number in range(due_count + bool(load.trickle_s and second % load.trickle_s == 0)):
            await client.publish(topic, number)
            count(recording.published)
    await worker.stop()
    await running
    return recording


async def record_all(url: str) -> dict[str, Recording]:
    async with AsyncClient(url, timeout_s=60) as client:
        for number in range(len(LOADS)):
            await client.put_topic(f"load-{number}", {"workQueue": True})
        recorded = [record(client, f"load-{number}", load) for number, load in enumerate(LOADS.values())]
        return dict(zip(LOADS, await asyncio.gather(*recorded), strict=True))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        node = Node("n1", Path(folder), *free_ports(2))
        node.start()
        try:
            FILE.write_bytes(msgspec.json.encode(asyncio.run(record_all(node.url))) + b"\n")
        finally:
            node.kill()
