"""A Python publisher or worker: `program.py falconq|pgqueuer ADDRESS`. `sides.py` describes its commands."""

# ruff: noqa: PLC0415 (each kind imports only its own library)

from __future__ import annotations

import asyncio
import json
import os
import random
import resource
import sys
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import uvloop

KIND, ADDRESS = sys.argv[1:]
JOB_BYTES, TIME_DIGITS, BATCH = 200, 20, 500
USUAL_FILES_MAX = 1024
REAL, KEY_COUNT = "real", 100
REAL_SETTINGS = {"fairness": "key", "keepOutcomeMs": 3_600_000}

Publish = Callable[[str], Awaitable[object]]
Handle = Callable[[str | bytes], None]


def job() -> str:
    return f"{time.monotonic_ns():0{TIME_DIGITS}}{os.urandom((JOB_BYTES - TIME_DIGITS) // 2).hex()}"


class FalconQ:
    """All lanes share one client."""

    def __init__(self) -> None:
        from falconq_cluster.client import AsyncClient

        self._client, self._queues = AsyncClient(ADDRESS), set()

    async def _declare(self, queue: str) -> None:
        if queue not in self._queues:
            await self._client.put_topic(queue, {"workQueue": True} | (REAL_SETTINGS if queue == REAL else {}))
            self._queues.add(queue)

    async def publisher(self, queue: str, _lane: int) -> Publish:
        await self._declare(queue)
        if queue == REAL:
            return lambda text: self._client.publish(queue, text, partition_key=str(random.randrange(KEY_COUNT)))
        return partial(self._client.publish, queue)

    async def publish_batch(self, queue: str, jobs: list[str]) -> None:
        await self._declare(queue)
        await self._client.publish_batch(queue, jobs)

    async def worker(self, queue: str, handle: Handle) -> tuple[Awaitable[object], Callable[[], object]]:
        await self._declare(queue)
        worker = self._client.worker(queue, "workers")

        @worker.handler
        async def handler(job: Any) -> None:
            handle(job.message)

        return worker.run(), worker.stop


class PGQueuer:
    """Each lane has a connection, because a connection runs one query at a time."""

    def __init__(self) -> None:
        self._connections: dict[int, Any] = {}

    async def _driver(self, lane: int) -> Any:
        import asyncpg
        from pgqueuer import AsyncpgDriver

        if lane not in self._connections:
            self._connections[lane] = await asyncpg.connect(ADDRESS)
        return AsyncpgDriver(self._connections[lane])

    async def publisher(self, queue: str, lane: int) -> Publish:
        from pgqueuer import Queries

        queries = Queries(await self._driver(lane))
        return lambda text: queries.enqueue(queue, text.encode())

    async def publish_batch(self, queue: str, jobs: list[str]) -> None:
        from pgqueuer import Queries

        await Queries(await self._driver(0)).enqueue([queue] * len(jobs), list(map(str.encode, jobs)), [0] * len(jobs))

    async def worker(self, queue: str, handle: Handle) -> tuple[Awaitable[object], Callable[[], object]]:
        from pgqueuer import PgQueuer

        worker = PgQueuer(await self._driver(0))

        @worker.entrypoint(queue)
        async def handler(job: Any) -> None:
            handle(job.payload)

        async def run() -> None:
            await worker.run()
            await self._connections.pop(0).close()  # It would otherwise go on listening for this worker.

        return run(), worker.shutdown.set


class Commands:
    """Each method is a command."""

    def __init__(self) -> None:
        self._library = {"falconq": FalconQ, "pgqueuer": PGQueuer}[KIND]()
        self._delays_ms: list[float] = []
        self._wanted, self._has_all = 0, asyncio.Event()

    async def publish(self, queue: str, lanes: int, seconds: float) -> dict[str, float]:
        async def lane(publish: Publish) -> int:
            count = 0
            while time.monotonic() < began + seconds:
                await publish(job())
                count += 1
            return count

        publishers = [await self._library.publisher(queue, number) for number in range(lanes)]
        began = time.monotonic()
        return {"count": sum(await asyncio.gather(*map(lane, publishers))), "seconds": time.monotonic() - began}

    async def gather(self, queue: str, count: int) -> dict[str, float]:
        publish = await self._library.publisher(queue, 0)
        _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (USUAL_FILES_MAX, hard_limit))
        began = time.monotonic()
        await asyncio.gather(*(publish(job()) for _ in range(count)))
        return {"count": count, "seconds": time.monotonic() - began}

    async def pace(self, queue: str, pauses_s: list[float]) -> None:
        publish, due = await self._library.publisher(queue, 0), time.monotonic()
        for pause_s in pauses_s:
            due += pause_s
            await asyncio.sleep(due - time.monotonic())
            await publish(job())

    async def fill(self, queue: str, count: int) -> None:
        for first in range(0, count, BATCH):
            await self._library.publish_batch(queue, [job() for _ in range(min(BATCH, count - first))])

    def _handle(self, text: str | bytes) -> None:
        self._last_ns = time.monotonic_ns()
        self._delays_ms.append((self._last_ns - int(text[:TIME_DIGITS])) / 1e6)
        if len(self._delays_ms) == self._wanted:
            self._has_all.set()

    async def start(self, queue: str) -> None:
        run, self._stop = await self._library.worker(queue, self._handle)
        self._began_ns, self._running = time.monotonic_ns(), asyncio.ensure_future(run)

    async def handled(self, count: int) -> dict[str, object]:
        self._wanted, self._has_all = count, asyncio.Event()
        if len(self._delays_ms) < count:
            await self._has_all.wait()
        delays_ms, self._delays_ms = self._delays_ms, []
        return {"delaysMs": delays_ms, "seconds": (self._last_ns - self._began_ns) / 1e9}

    async def stop(self) -> None:
        self._stop()
        await self._running


async def main() -> None:
    commands = Commands()
    while line := await asyncio.to_thread(sys.stdin.readline):
        name, *arguments = json.loads(line)
        print(json.dumps(await getattr(commands, name)(*arguments)), flush=True)


uvloop.run(main())
