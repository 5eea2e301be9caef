"""A cluster with default settings on small disks, and the publishers and workers that fill and drain it."""

import asyncio
import io
import os
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import msgspec

from tests.cluster.support.clients import Answer
from tests.cluster.support.harness import Cluster
from tests.cluster.support.processes import Node
from tests.cluster.support.waiting import until

MIB = 1 << 20
JOB_BYTES = 100_000
BATCH_JOBS = 40
"""This many jobs nearly fill the largest request that a node takes by default."""
PUBLISHERS = 4
RARE_EVERY = 200
"""One job in this many has the key `rare`, so workers that serve the keys in turn finish jobs that lie far apart."""
SAMPLE_SECONDS = 0.01


class Backlog:
    """Jobs of 100 kB in one topic. Each has a number, so that a lost or repeated one is noticed."""

    def __init__(self, cluster: Cluster, topic: str) -> None:
        self._cluster = cluster
        self._path = f"/v1/topics/{topic}"
        self._padding = os.urandom(JOB_BYTES // 2).hex()
        self._next_number = self._turn = 0
        self.unfinished: set[int] = set()
        self.finished_count = 0

    async def _call(self, method: str, path: str, body: object) -> Answer:
        """Sends a request to the next running node."""
        self._turn += 1
        nodes = self._cluster.running
        url = nodes[self._turn % len(nodes)].url + self._path + path
        data = io.BytesIO(msgspec.json.encode(body))
        headers = {"Content-Type": "application/json", "Prefer": "handling=lenient"}
        return await self._cluster.http.call(method, url, data=data, headers=headers)

    async def create(self, **settings: object) -> None:
        answer = await self._call("PUT", "", settings)
        assert answer.status == 201, answer

    async def publish(self, count: int = BATCH_JOBS) -> bool:
        """Publishes one batch, and returns False if it is refused because disks are low."""
        numbers = range(self._next_number, self._next_number + count)
        self._next_number += count
        jobs = [
            {"message": [number, self._padding], "partitionKey": "usual" if number % RARE_EVERY else "rare"}
            for number in numbers
        ]

        async def send() -> Answer | None:
            answer = await self._call("POST", "/messages:batch", jobs)
            return None if answer.body.get("code") == "overloaded" else answer

        answer = await until("a node has time for the batch", send)
        if answer.body.get("code") == "disk_low":
            return False
        assert answer.status == 200, answer
        refusals = [result.get("code") for result in answer.body["results"]]
        assert set(refusals) <= {None, "disk_low"}, refusals
        self.unfinished.update(number for number, refusal in zip(numbers, refusals, strict=True) if refusal is None)
        return not any(refusals)

    async def publish_when_there_is_room(self, count: int) -> None:
        await until("the disks have room", lambda: self.publish(count))

    async def fill(self) -> None:
        """Publishes at full speed until each publisher is refused."""

        async def publish_until_refused() -> None:
            while await self.publish():
                pass

        async with asyncio.TaskGroup() as group:
            for _ in range(PUBLISHERS):
                group.create_task(publish_until_refused())

    async def fill_completely(self, bytes_min: int) -> None:
        """Fills the topic until it is refused with at least this many bytes of jobs. A merge may cause a refusal."""

        async def is_full() -> bool:
            await self.fill()
            return len(self.unfinished) * JOB_BYTES >= bytes_min

        await until(f"{bytes_min} bytes of jobs are accepted", is_full)

    async def finish(self, count: int) -> None:
        """Finishes this many jobs, in the order in which the topic delivers them."""
        goal = self.finished_count + count

        async def finish_some() -> bool:
            wanted = min(goal - self.finished_count, BATCH_JOBS)
            pulled = await self._call("POST", "/consumers/workers/pull", {"max": wanted, "waitMs": 1000})
            assert pulled.status == 200, pulled
            deliveries: list[dict[str, Any]] = pulled.body["deliveries"]
            if deliveries:
                leases = [each["lease"]["id"] for each in deliveries]
                acked = await self._call("POST", "/consumers/workers/ack", {"ack": leases})
                assert (acked.status, acked.body.get("ok")) == (200, len(leases)), acked
            for delivery in deliveries:
                self.unfinished.remove(delivery["message"][0])
            self.finished_count += len(deliveries)
            return bool(deliveries)

        while self.finished_count < goal:
            await until("a job is delivered", finish_some)

    async def drain(self) -> None:
        await self.finish(len(self.unfinished))


class FreeSpaceLog:
    """The least free space that any node's disk has had since `take_lowest_mib` was last called."""

    def __init__(self, nodes: list[Node]) -> None:
        self._nodes = nodes
        self._lowest = self.now_mib()

    def now_mib(self) -> int:
        return min(shutil.disk_usage(node.data).free for node in self._nodes) // MIB

    def take_lowest_mib(self) -> int:
        lowest, self._lowest = self._lowest, self.now_mib()
        return lowest

    async def run(self) -> None:
        while True:
            self._lowest = min(self._lowest, self.now_mib())
            await asyncio.sleep(SAMPLE_SECONDS)


@asynccontextmanager
async def on_small_disks(cluster: Cluster, mount: Callable[..., None], mebibytes: int) -> AsyncIterator[FreeSpaceLog]:
    """Runs each node on a disk of its own, and fails if one of them has ended by itself."""
    nodes = list(cluster.nodes.values())
    for node in nodes:
        mount(node.data, mebibytes)
    cluster.start()
    await cluster.wait_ready()
    space = FreeSpaceLog(nodes)
    sampling = asyncio.create_task(space.run())
    try:
        yield space
    finally:
        sampling.cancel()
        ends = [line for node in nodes for line in node.log.read_text().splitlines() if "process_ended" in line]
        assert not ends, ends
    assert cluster.running == nodes
