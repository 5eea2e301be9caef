"""A Python publisher or worker: `program.py falconq|pgqueuer ADDRESS`. `sides.py` describes its commands."""

# ruff: noqa: PLC0415 (each kind imports only its own library)

import asyncio
import json
import math
import os
import random
import resource
import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

JOB_BYTES, TIME_DIGITS, BATCH = 200, 20, 500
USUAL_FILES_MAX = 1024
REAL, RESULTS, KEY_COUNT = "real", "results", 100
REAL_SETTINGS = {"workQueue": True, "fairness": "key", "keepOutcomeMs": 3_600_000}

Publish = Callable[[str], Awaitable[object]]
Handle = Callable[[str | bytes], None]


def job() -> str:
    return f"{time.monotonic_ns():0{TIME_DIGITS}}{os.urandom((JOB_BYTES - TIME_DIGITS) // 2).hex()}"


@dataclass
class Note:
    text: str


class FalconQ:
    """It uses typed queues and `Handlers`, as the README does. All lanes share one client."""

    def __init__(self, address: str) -> None:
        from falconq_cluster.client import AsyncClient

        self._client = AsyncClient(address)

    async def _queue(self, name: str) -> Any:
        from falconq_cluster.client import Queue

        if name == REAL:
            await self._client.put_topic(name, REAL_SETTINGS)
            return Queue(name, Note, partition_key=lambda _: str(random.randrange(KEY_COUNT)))
        return Queue(name, Note, int if name == RESULTS else None)

    async def publisher(self, name: str, _lane: int) -> Publish:
        queue = await self._queue(name)
        return lambda text: queue.publish(self._client, Note(text))

    async def caller(self, name: str) -> Publish:
        queue = await self._queue(name)

        async def call(text: str) -> object:
            if hasattr(queue, "publish_and_wait"):  # Release 0.9.0 needs two calls.
                return (await queue.publish_and_wait(self._client, Note(text))).result
            published = await queue.publish(self._client, Note(text))
            return (await queue.wait(self._client, published.id)).result

        return call

    async def publish_batch(self, name: str, jobs: list[str]) -> None:
        await (await self._queue(name)).publish_batch(self._client, list(map(Note, jobs)))

    async def worker(self, name: str, handle: Handle) -> tuple[Awaitable[object], Callable[[], object]]:
        from falconq_cluster.client import Handlers

        handlers = Handlers()

        @handlers.on(await self._queue(name))
        async def handler(job: Any) -> int | None:
            if name == RESULTS:
                return len(job.message.text)
            return handle(job.message.text)

        [worker] = handlers.workers(self._client)
        return worker.run(), worker.stop


class PGQueuer:
    """Each lane has a connection, because a connection runs one query at a time."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._connections: dict[int, Any] = {}

    async def _driver(self, lane: int) -> Any:
        import asyncpg
        from pgqueuer import AsyncpgDriver

        if lane not in self._connections:
            self._connections[lane] = await asyncpg.connect(self._address)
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

    def __init__(self, library: Any) -> None:
        self._library, self._loop = library, asyncio.get_running_loop()
        self._delays_ms: list[float] = []
        self._wanted, self._has_all = math.inf, asyncio.Event()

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

    async def call(self, queue: str, pauses_s: list[float]) -> list[float]:
        call, delays_ms = await self._library.caller(queue), []
        for pause_s in pauses_s:
            await asyncio.sleep(pause_s)
            began = time.monotonic()
            if not await call(job()):
                raise ValueError("The job has no result.")
            delays_ms.append(1000 * (time.monotonic() - began))
        return delays_ms

    async def fill(self, queue: str, count: int) -> None:
        for first in range(0, count, BATCH):
            await self._library.publish_batch(queue, [job() for _ in range(min(BATCH, count - first))])

    def _handle(self, text: str | bytes) -> None:
        """Dramatiq calls this from several threads."""
        self._last_ns = time.monotonic_ns()
        self._delays_ms.append((self._last_ns - int(text[:TIME_DIGITS])) / 1e6)
        if len(self._delays_ms) >= self._wanted:
            self._loop.call_soon_threadsafe(self._has_all.set)

    async def start(self, queue: str) -> None:
        run, self._stop = await self._library.worker(queue, self._handle)
        self._began_ns, self._running = time.monotonic_ns(), asyncio.ensure_future(run)

    async def handled(self, count: int) -> dict[str, object]:
        self._wanted, self._has_all = count, asyncio.Event()
        if len(self._delays_ms) < count:
            await self._has_all.wait()
        delays_ms, self._delays_ms, self._wanted = self._delays_ms, [], math.inf
        return {"delaysMs": delays_ms, "seconds": (self._last_ns - self._began_ns) / 1e9}

    async def stop(self) -> None:
        self._stop()
        await self._running


async def serve(library: object) -> None:
    await obey(Commands(library))


async def obey(commands: object) -> None:
    """Calls the method that each line of the input names, and prints its result."""
    while line := await asyncio.to_thread(sys.stdin.readline):
        name, *arguments = json.loads(line)
        print(json.dumps(await getattr(commands, name)(*arguments)), flush=True)


if __name__ == "__main__":
    kind, address = sys.argv[1:]
    if kind == "pgqueuer":
        import uvloop

        uvloop.run(serve(PGQueuer(address)))
    else:
        asyncio.run(serve(FalconQ(address)))
