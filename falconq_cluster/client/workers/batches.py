"""Runs a worker's batch handler, which gets the jobs that can begin together as one list."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from msgspec.structs import force_setattr

from falconq_cluster.client.workers.decoding import Decode
from falconq_cluster.client.workers.handler_threads import Ended
from falconq_cluster.client.workers.job import Job

HandleBatch = Callable[[list[Job]], Any]


class Batches:
    """The calls of one batch handler that are in progress."""

    def __init__(
        self,
        handle: HandleBatch,
        decode: Decode | None,
        *,
        is_async: bool,
        count: int,
        on_ended: Callable[[list[Ended]], None],
        error_of: Callable[[asyncio.Task[None]], BaseException | None],
    ) -> None:
        """A plain function runs in up to `count` threads. `error_of` reads the outcome of a task that has ended."""
        self._handle, self._decode, self._on_ended, self._error_of = handle, decode, on_ended, error_of
        self._threads = None if is_async else ThreadPoolExecutor(count, thread_name_prefix="falconq-handler")
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def can_cancel(self) -> bool:
        return self._threads is None

    def begin(self, jobs: Sequence[Job]) -> None:
        if not jobs:
            return
        misfits: dict[int, Exception] = {}
        task = asyncio.create_task(self._run(jobs, misfits))
        self._tasks.add(task)

        def ended(_: object) -> None:
            self._tasks.remove(task)
            error = self._error_of(task)
            self._on_ended([(job, misfits.get(index, error)) for index, job in enumerate(jobs)])

        task.add_done_callback(ended)

    def cancel(self) -> None:
        for task in self._tasks if self.can_cancel else ():
            task.cancel()

    def close(self) -> None:
        if self._threads is not None:
            self._threads.shutdown(wait=False)

    async def _run(self, jobs: Sequence[Job], misfits: dict[int, Exception]) -> None:
        """A message that can't be decoded fails alone, and the handler gets the others."""
        if self._decode is not None:
            for index, job in enumerate(jobs):
                try:
                    force_setattr(job, "message", self._decode(job.raw))
                except Exception as error:  # noqa: BLE001 (it becomes the job's outcome)
                    misfits[index] = error
        batch = [job for index, job in enumerate(jobs) if index not in misfits]
        if batch and self._threads is None:
            await self._handle(batch)
        elif batch:
            run = contextvars.copy_context().run
            await asyncio.get_running_loop().run_in_executor(self._threads, run, self._handle_plainly, batch)

    def _handle_plainly(self, batch: list[Job]) -> None:
        try:
            self._handle(batch)
        except StopIteration as error:  # A future can't carry it, and would never end.
            raise RuntimeError("the handler raised StopIteration") from error
