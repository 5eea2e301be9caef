"""Publishers and a worker that run with the client of an earlier release, and print each event as JSON.

Its arguments are the topic and the nodes' URLs. The publishers stop at the end of its input, and the worker goes on
until it is killed. It has no retries beyond those of the client, so any error ends it.
"""

import asyncio
import json
import sys
from itertools import count

from falconq_cluster.client import AsyncClient

PUBLISHERS = 4
PACE_SECONDS = 0.05


def tell(*event):
    print(json.dumps(event), flush=True)


async def publish(client, topic, name, stop):
    for number in count():
        if stop.done():
            break
        done = await client.publish(topic, message := f"{name}-{number}")
        tell("published", message, {"partitionID": done.partition, "offset": done.offset, "priority": done.priority})
        await asyncio.sleep(PACE_SECONDS)
    tell("stopped", name, None)


async def work(client, topic):
    while True:
        if messages := await client.pull(topic, "workers", count=200, wait_ms=100, lease_ms=5000):
            await client.settle(topic, "workers", ack=[each.lease.id for each in messages])
        for each in messages:
            tell("processed", each.message, None)


async def main(topic, *urls):
    stop = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(stop), sys.stdin)
    async with AsyncClient(list(urls)) as client, asyncio.TaskGroup() as group:
        stopped = group.create_task(stop.read())
        group.create_task(work(client, topic))
        for number in range(PUBLISHERS):
            group.create_task(publish(client, topic, f"p{number}", stopped))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
