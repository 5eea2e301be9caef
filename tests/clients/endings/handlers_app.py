"""The Python worker. `$KIND` says whether its handlers are `async`, and whether they take batches."""

import asyncio
import os
from typing import Any

from falconq_cluster.client import Client, Handlers, NoResult, Queue
from tests.clients.endings.ways import end, end_async
from tests.cluster.support.task_apps.work import record, wait_for_file

KIND = os.environ["KIND"]
TOPIC = os.environ["TOPIC"]
JOBS = Queue(TOPIC, str, Any)
MAILS = Queue(f"{TOPIC}.mails", str, keep_outcome_ms="1h")
COUNTS = Queue(f"{TOPIC}.counts", str, int)
handlers = Handlers(stop_s=0.1, lease_ms=3000)


def handle(job):
    assert job.topic == TOPIC
    if job.message == "flow":
        JOBS.forward(job, ["step"])
        JOBS.set_final_job(job, "final")
    if job.message == "final":
        try:
            list(job.step_results())
        except NoResult:
            return "no result"
    return end(job.message, job.delivery_count)


async def handle_async(job):
    if job.message in {"flow", "final"}:
        return await asyncio.to_thread(handle, job)
    return await end_async(job.message, job.delivery_count)


def handle_batch(jobs):
    return [handle(job) for job in jobs]


async def handle_batch_async(jobs):
    return [await handle_async(job) for job in jobs]


def wait_for_cancellation(jobs):
    """A worker that has sent a second report of progress has had the response to the first."""
    record(f"{jobs[0].topic} runs {len(jobs)}")
    for number in (1, 2):
        wait_for_file(f"{jobs[0].topic}.{number}")
        for job in jobs:
            job.set_progress(number)
    wait_for_file(f"{jobs[0].topic}.3")


def send(jobs):
    wait_for_cancellation(jobs)
    for job in jobs:
        if not job.is_cancelled:
            record(f"{job.message} {job.delivery_count}")


def count(jobs):
    send(jobs)
    return [1] * len(jobs)


def in_thread(function):
    async def run(jobs):
        return await asyncio.to_thread(function, jobs)

    return run


if "batches" not in KIND:
    handlers.on(JOBS)(handle_async if "async" in KIND else handle)
else:
    handlers.on(JOBS, batch=3)(handle_batch_async if "async" in KIND else handle_batch)
    for queue, function in ((MAILS, send), (COUNTS, count)):
        handlers.on(queue, batch=3)(in_thread(function) if "async" in KIND else function)

if __name__ == "__main__":
    handlers.run(Client.from_env())
