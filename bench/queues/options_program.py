"""The application of `options.py`: `options_program.py ADDRESS`. It reads commands as `sides.py` describes."""

import asyncio
import logging
import os
import sys
from dataclasses import dataclass
from typing import Any

from program import BATCH, KEY_COUNT, obey

from falconq_cluster.client import AsyncClient, Handlers, Job, Queue, RejectMessage

BATCH_BYTES = 1 << 20
NAME = "jobs"
REJECTED_BATCH = 100


@dataclass
class Order:
    customer: str | None
    text: str


class Commands:
    """Each method is a command. All work on one queue, from `fill` until `delete`."""

    def __init__(self, address: str) -> None:
        self._client = AsyncClient(address)
        self._dead_ids: list[str] = []

    async def fill(self, count: int, job_bytes: int, case: dict[str, Any]) -> None:
        """Publishes a backlog. `case` has the fields of a `Case`."""
        result_type, self._batch = int if case["has_results"] else None, case["batch"]
        self._queue: Queue[Order, Any] = Queue(NAME, Order, result_type, partition_key=lambda order: order.customer)
        customers = [f"c{number % KEY_COUNT}" if case["has_keys"] else None for number in range(count)]
        orders = [Order(customer, os.urandom(job_bytes // 2).hex()) for customer in customers]
        if case["has_keys"]:
            await self._client.put_topic(NAME, {"workQueue": True, "fairness": "key"})
        if case["has_limit"]:
            await self._client.limit_key(NAME, "c0", max_in_flight=5)
        if case["is_published_singly"]:
            for order in orders:
                await self._queue.publish(self._client, order)
        else:
            size = min(BATCH, BATCH_BYTES // job_bytes)
            for first in range(0, count, size):
                await self._queue.publish_batch(self._client, orders[first : first + size])

    async def drain(self) -> int:
        handlers, result = Handlers(), None if self._queue.result_type is None else 1

        async def handle(_: Job[Order]) -> int | None:
            return result

        async def handle_batch(jobs: list[Job[Order]]) -> list[int | None]:
            return [result] * len(jobs)

        if self._batch is None:
            handlers.on(self._queue)(handle)
        else:
            handlers.on(self._queue, batch=self._batch)(handle_batch)
        return await handlers.drain(self._client)

    async def reject(self) -> None:
        """Makes all jobs dead."""
        handlers = Handlers()
        handlers.on(self._queue, batch=REJECTED_BATCH)(lambda jobs: [RejectMessage("refused") for _ in jobs])
        await handlers.drain(self._client)

    async def note_dead_ids(self) -> None:
        self._dead_ids = [job.id async for job in self._queue.jobs(self._client, status="dead")]

    async def retry(self) -> int:
        return (await self._queue.retry_jobs(self._client, self._dead_ids)).count

    async def index(self) -> int:
        """Writes one log entry, and returns its index."""
        return int((await self._client.publish("marks", 0)).index)

    async def delete(self) -> None:
        await self._client.delete_topic(NAME)


if __name__ == "__main__":
    logging.disable(logging.ERROR)  # Each rejection would be logged.
    asyncio.run(obey(Commands(sys.argv[1])))
