"""Workers that call the API at `API_URL`. `falconq worker` takes one of its `Handlers`."""

import asyncio
import json
import os
from urllib.request import urlopen

from falconq_cluster.client import Handlers, Job, Queue

CHUNKS = Queue(os.environ["QUEUE"], int)
threads, tasks, smaller, single = Handlers(), Handlers(), Handlers(), Handlers()


@smaller.on(CHUNKS, batch=8)
@threads.on(CHUNKS, batch=64)
def embed(jobs: list[Job[int]]) -> None:
    body = json.dumps([[job.partition_key, job.message] for job in jobs]).encode()
    urlopen(os.environ["API_URL"], body).close()


@tasks.on(CHUNKS, batch=64)
async def embed_async(jobs: list[Job[int]]) -> None:
    await asyncio.to_thread(embed, jobs)


@single.on(CHUNKS)
def embed_one(job: Job[int]) -> None:
    embed([job])
