"""Runs real workers of Dramatiq and Taskiq, and waits for their results."""

import asyncio
from contextlib import asynccontextmanager, contextmanager

import dramatiq
from taskiq.receiver import Receiver

from tests.cluster.support.waiting import DEADLINE_SECONDS, until

DEADLINE_MS = int(DEADLINE_SECONDS * 1000)


async def becomes(what, condition):
    async def probe():
        return bool(condition())

    await until(what, probe)


@contextmanager
def dramatiq_worker(broker, threads=1):
    worker = dramatiq.Worker(broker, worker_threads=threads, worker_timeout=50)
    worker.start()
    try:
        yield worker
    finally:
        worker.stop()


@asynccontextmanager
async def taskiq_worker(broker, tasks=2):
    finish = asyncio.Event()
    listening = asyncio.create_task(Receiver(broker, max_async_tasks=tasks).listen(finish))
    try:
        yield
    finally:
        finish.set()
        await listening
        await broker.shutdown()


def leave_no_room(client, queue):
    """A task may add one step to its own queue at any level, unless outcomes take many times the limit."""
    kept = client.publish(queue, "", delay_ms=3_600_000, keep_outcome_ms=3_600_000)
    client.cancel_message(queue, kept.id)
    client.put_topic(queue, {"quotas": {"storedBytes": 1}})
