"""A publisher or worker of a task library: `task_program.py dramatiq|taskiq|celery ADDRESS`, on FalconQ or Redis.

It takes the commands that `sides.py` describes. Each library has its default settings, except that Celery's worker has
four processes. On Redis, Taskiq uses streams, since its broker of lists loses the tasks of a worker that dies.
"""

# ruff: noqa: PLC0415 (each kind imports only its own library)

import asyncio
import os
import sys
from collections.abc import Awaitable, Callable, Sized
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from typing import Any

from program import Handle, serve

KIND, ADDRESS = sys.argv[1:]
IS_ON_REDIS = ADDRESS.startswith("redis:")
SENDERS, HEADER_COUNT, RESULT_S_MAX = 16, 3, 60
TASKIQ_TASKS_MAX = 100
"""This is the default of `taskiq worker`."""
TASKIQ_IDLE_S = 0.3
"""A worker is stopped once it is idle, because on Redis a stop amid its requests can hang."""


class Dramatiq:
    def _open(self, handle: Handle) -> Any:
        """Returns the actor, on a new broker. A broker can't have a second worker."""
        import dramatiq

        if IS_ON_REDIS:
            from dramatiq.brokers.redis import RedisBroker as Broker
        else:
            from falconq_cluster.tasks.dramatiq import DramatiqBroker as Broker

        return dramatiq.actor(handle, broker=Broker(url=ADDRESS), actor_name="note")

    async def publish_batch(self, _queue: str, jobs: list[str]) -> None:
        actor = self._open(print)
        with closing(actor.broker), ThreadPoolExecutor(SENDERS) as threads:
            list(threads.map(actor.send, jobs))

    async def worker(self, _queue: str, handle: Handle) -> tuple[Awaitable[object], Callable[[], object]]:
        import dramatiq

        broker, is_stopped = self._open(handle).broker, asyncio.Event()
        broker.emit_after("process_boot")
        worker = dramatiq.Worker(broker)

        async def run() -> None:
            worker.start()
            await is_stopped.wait()
            worker.stop()
            broker.close()

        return run(), is_stopped.set


class Taskiq:
    def __init__(self) -> None:
        if IS_ON_REDIS:
            from taskiq_redis import RedisStreamBroker as Broker
        else:
            from falconq_cluster.tasks.taskiq import TaskiqBroker as Broker

        self._broker, self._has_started = Broker(ADDRESS), False

        @self._broker.task(task_name="note")
        async def note(text: str) -> None:
            self._handle(text)

        self._task = note

    async def publish_batch(self, _queue: str, jobs: list[str]) -> None:
        if not self._has_started:
            await self._broker.startup()
            self._has_started = True
        for first in range(0, len(jobs), SENDERS):
            await asyncio.gather(*map(self._task.kiq, jobs[first : first + SENDERS]))

    async def worker(self, _queue: str, handle: Handle) -> tuple[Awaitable[object], Callable[[], object]]:
        from taskiq.receiver import Receiver

        self._handle, is_stopped = handle, asyncio.Event()
        stop = partial(asyncio.get_running_loop().call_later, TASKIQ_IDLE_S, is_stopped.set)
        return Receiver(self._broker, max_async_tasks=TASKIQ_TASKS_MAX).listen(is_stopped), stop


class Celery:
    """Its caller sends a chord for each job. The same server keeps the results."""

    def __init__(self) -> None:
        import celery

        url = ADDRESS.replace("http://", "falconq://")
        self.app = celery.Celery("bench", broker=url, backend=url)

        @self.app.task(name="length")
        def length(items: Sized) -> int:
            return len(items)

        self._length = length

    async def caller(self, _queue: str) -> Callable[[str], Awaitable[object]]:
        from celery import chord

        async def call(text: str) -> Any:
            return chord([self._length.s(text) for _ in range(HEADER_COUNT)])(self._length.s()).get(RESULT_S_MAX)

        return call

    async def worker(self, _queue: str, _handle: Handle) -> tuple[Awaitable[object], Callable[[], object]]:
        """The worker is a process of its own, which ends with this one."""
        command = "setpriv", "--pdeathsig", "TERM", sys.executable, __file__, "celery-worker", ADDRESS
        environment = os.environ | {"C_FORCE_ROOT": "1", "PYTHONWARNINGS": "ignore"}
        silent = asyncio.subprocess.DEVNULL
        process = await asyncio.create_subprocess_exec(*command, env=environment, stdin=silent, stdout=silent)
        return process.wait(), process.terminate


if KIND == "celery-worker":
    Celery().app.worker_main(["-q", "worker", "-c", "4", "--without-mingle", "--without-gossip"])
else:
    asyncio.run(serve({"dramatiq": Dramatiq, "taskiq": Taskiq, "celery": Celery}[KIND]()))
