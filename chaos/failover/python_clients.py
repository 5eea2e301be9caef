"""The Python users of `users.py`, which describes the protocol.

The publisher and the busy worker use `Client`, and the other two use `AsyncClient`.
"""

import asyncio
import json
import logging
import os
import random
import sys
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import chain
from typing import Any
from unittest.mock import patch

from falconq_cluster.client import AsyncClient, Client, Job, ProblemError


def report(event: str, name: str, **fields: object) -> None:
    """One short write to a pipe is atomic, so threads may report at the same time."""
    os.write(1, json.dumps({"event": event, "user": name, "t": time.monotonic_ns(), **fields}).encode() + b"\n")


def at_first_address[Made](make: Callable[[], Made]) -> Made:
    """Makes a client or a worker whose random choice of a node falls on the first."""
    chances = chain([0.0], iter(random.random, None))
    with patch.object(random.SystemRandom, "random", lambda _: next(chances)):
        return make()


class User:
    """One publisher or worker."""

    def __init__(self, given: dict[str, Any]) -> None:
        self.name, self.kind, self.work_ms = given["name"], given["kind"], given["work_ms"]
        self._urls, self._topic, self._concurrency = given["urls"], given["topic"], given["concurrency"]
        self._client = at_first_address(lambda: Client(self._urls))

    async def publish(self, v: int) -> None:
        try:
            if self.kind == "publisher":
                published = await asyncio.to_thread(self._client.publish, self._topic, v)
            else:
                async with at_first_address(lambda: AsyncClient(self._urls)) as client:
                    published = await client.publish(self._topic, v)
            report("published", self.name, partition=published.partition, offset=published.offset)
        except ProblemError as error:
            report("published", self.name, error=str(error))

    async def work_busily(self) -> None:
        def handle(job: Job[Any]) -> None:
            report("began", self.name, job=job.message, deliveryCount=job.delivery_count)
            time.sleep(self.work_ms / 1000)
            report("ended", self.name, job=job.message)

        worker: Any = at_first_address(lambda: self._client.worker(self._topic, concurrency=self._concurrency))
        worker.handler(handle)
        await asyncio.to_thread(worker.run)

    async def wait_for_work(self) -> None:
        async def handle(job: Job[Any]) -> None:
            report("began", self.name, job=job.message, deliveryCount=job.delivery_count)
            report("ended", self.name, job=job.message)

        client = at_first_address(lambda: AsyncClient(self._urls))
        worker: Any = client.worker(self._topic, concurrency=self._concurrency)
        worker.handler(handle)
        await worker.run()


async def serve(users: dict[str, User]) -> None:
    """Runs the users until the input ends, or a worker fails."""
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(len(users) + 1))
    try:
        async with asyncio.TaskGroup() as tasks:
            for user in users.values():
                if user.kind.endswith("worker"):
                    tasks.create_task(user.work_busily() if user.work_ms else user.wait_for_work())
            while line := await asyncio.to_thread(sys.stdin.readline):
                order = json.loads(line)
                if "hurry" in order:
                    for user in users.values():
                        user.work_ms = 0
                else:
                    tasks.create_task(users[order["user"]].publish(order["v"]))
            os._exit(0)
    except Exception:  # noqa: BLE001 (The threads of the other workers would keep the process alive.)
        traceback.print_exc()
        os._exit(1)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    asyncio.run(serve({given["name"]: User(given) for given in json.loads(sys.argv[1])}))
