"""The load of a comparison. It runs with the Python client of the tree that is measured.

Its arguments are the number of publishers, the size of their batches, the number of workers, and the nodes' addresses.
Half of the publishers use the client library. The others use plain HTTP at one node each, so they see the errors that
the library would retry. The workers have a queue of their own, and count each job that is delivered again as an error.

It writes `ready` once each publisher has succeeded, counts between the next two lines of its input, and then writes its
figures as a line of JSON.
"""

import asyncio
import json
import os
import random
import statistics
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import aiohttp

from falconq_cluster.client import AsyncClient, BatchError, Job, ProblemError

TOPIC, QUEUE = "load", "jobs"
QUEUE_SETTINGS = {"workQueue": True, "leaseMs": 5000}
CLIENT_COUNT = 6
TIMEOUT_SECONDS = 30.0
THINK_SECONDS_MAX = 0.1
"""A random pause after each call keeps the publishers from moving in step."""


async def through_library(client: AsyncClient, batch: list[int]) -> list[str]:
    """Returns the error of each message, or an empty string for one that was stored."""
    try:
        await client.publish_batch(TOPIC, batch)
    except BatchError as error:
        return [result.code.code if isinstance(result, ProblemError) else "" for result in error.results]
    except ProblemError as error:
        return [error.code.code] * len(batch)
    return [""] * len(batch)


async def through_http(session: aiohttp.ClientSession, url: str, batch: list[int]) -> list[str]:
    """Returns the same as `through_library`."""
    try:
        body = [{"message": message} for message in batch]
        headers = {"Prefer": "handling=lenient"}
        async with session.post(f"{url}/v1/topics/{TOPIC}/messages:batch", json=body, headers=headers) as response:
            reply = await response.json(content_type=None)
    except aiohttp.ClientError, TimeoutError:
        return ["no response"] * len(batch)
    return [result.get("code", "") for result in reply.get("results") or [reply] * len(batch)]


class Load:
    """The publishers' results since the last `reset`."""

    def __init__(self) -> None:
        self.results: Counter[str] = Counter()
        self._waits: list[float] = []
        self.waiting_since: dict[int, float] = {}
        """When each publisher began the call that it has not got through yet."""
        self.have_succeeded: set[int] = set()
        self._begin = time.monotonic()

    def reset(self) -> None:
        self.results, self._waits, self._begin = Counter(), [], time.monotonic()

    async def publish(self, number: int, call: Callable[[], Awaitable[list[str]]]) -> None:
        while True:
            await asyncio.sleep(random.uniform(0, THINK_SECONDS_MAX))  # noqa: S311
            self.waiting_since.setdefault(number, time.monotonic())
            errors = await call()
            self.results.update(errors)
            if not any(errors):
                self.have_succeeded.add(number)
                self._waits.append(time.monotonic() - self.waiting_since.pop(number))

    async def work(self, urls: list[str]) -> None:
        """Runs a worker, and publishes jobs for it."""

        async def handle(job: Job[Any]) -> None:
            if job.delivery_count > 1:
                self.results["a lease that ran out"] += 1

        client = AsyncClient(urls)
        worker: Any = client.worker(QUEUE, "default")
        worker.handler(handle)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(worker.run())
            while True:
                await asyncio.sleep(random.uniform(0, THINK_SECONDS_MAX))  # noqa: S311
                try:
                    await client.publish(QUEUE, 0)
                except ProblemError as error:
                    self.results[error.code.code] += 1

    def figures(self) -> dict[str, object]:
        now = time.monotonic()
        waits = [*self._waits, *(now - since for since in self.waiting_since.values())]
        return {
            "seconds": now - self._begin,
            "acknowledged_count": self.results[""],
            "errors": {code: count for code, count in self.results.items() if code},
            "wait_seconds": statistics.quantiles(waits, n=10)[-1],
        }


async def main(count: int, batch: list[int], worker_count: int, urls: list[str]) -> None:
    """Runs the load until its figures are written."""
    load, clients = Load(), [AsyncClient(urls) for _ in range(CLIENT_COUNT)]
    session = aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(limit=0), timeout=aiohttp.ClientTimeout(TIMEOUT_SECONDS)
    )
    async with session, asyncio.TaskGroup() as tasks:
        for _ in range(worker_count):
            for path, body in ((QUEUE, QUEUE_SETTINGS), (f"{QUEUE}/consumers/default", {})):
                await session.put(f"{urls[0]}/v1/topics/{path}", json=body, raise_for_status=True)
            tasks.create_task(load.work(urls))
        for number in range(count // 2):
            library = partial(through_library, clients[number % len(clients)], batch)
            tasks.create_task(load.publish(2 * number, library))
            tasks.create_task(
                load.publish(2 * number + 1, partial(through_http, session, urls[number % len(urls)], batch))
            )
        while len(load.have_succeeded) < count // 2 * 2:
            await asyncio.sleep(THINK_SECONDS_MAX)
        print("ready", flush=True)  # noqa: T201
        await asyncio.to_thread(sys.stdin.readline)
        load.reset()
        await asyncio.to_thread(sys.stdin.readline)
        print(json.dumps(load.figures()), flush=True)  # noqa: T201
        os._exit(0)


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]), list(range(int(sys.argv[2]))), int(sys.argv[3]), sys.argv[4:]))
