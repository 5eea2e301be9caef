"""An application of an earlier release, which publishes and works until it is killed. It prints each event as JSON.

Its arguments are that release, the nodes' URLs, a file whose existence stops the publishers, and the families. It has
no retries beyond those of the client, so an error of a publish ends it.
"""

import asyncio
import json
import sys
import time
from itertools import count
from pathlib import Path

from falconq_cluster import __version__
from falconq_cluster.client import AsyncClient


def tell(*event):
    print(json.dumps(event), flush=True)


async def run_family(client, family, stop):
    async def split(job):
        job.forward(f"{family}.parts", [f"{job.message}{part}" for part in "abc"])

    async def finish(job):
        await asyncio.sleep(0.1)  # This keeps some steps under way whenever a node stops.
        tell("step", family, job.message, job.id)
        return job.message

    async def save(job):
        tell("saved", family, *job.message)

    async def publish():
        for number in count():
            if stop.exists():
                break
            order = await client.publish(f"{family}.orders", number, keep_outcome_ms="1h")
            tell("order", family, number, order.id, time.monotonic())
            key = str(number // 5)
            await client.publish(f"{family}.drafts", [key, number], unique_key=key, if_waiting="replace", delay_ms=200)
            tell("draft", family, key, number)
            await asyncio.sleep(0.05)
        tell("stopped", family)

    workers = []
    for name, handler in (("orders", split), ("parts", finish), ("drafts", save)):
        workers.append(client.worker(f"{family}.{name}", "c", concurrency=16))
        workers[-1].handler(handler)
    await asyncio.gather(publish(), *(worker.run() for worker in workers))


async def main(release, urls, stop, *families):
    assert __version__ == release
    async with AsyncClient(urls.split(","), timeout_s=120) as client:
        await asyncio.gather(*(run_family(client, family, Path(stop)) for family in families))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
