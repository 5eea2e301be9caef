"""Publishes with the Python client for `meters.py`, which describes the protocol."""

import asyncio
import json
import random
import sys
import time
from itertools import chain
from unittest.mock import patch

from falconq_cluster.client import AsyncClient, ProblemError


async def publish(client: AsyncClient, topic: str, value: int) -> dict[str, object]:
    start_ns = time.monotonic_ns()
    try:
        published = await client.publish(topic, value)
        result: dict[str, object] = {"partition": published.partition, "offset": published.offset}
    except ProblemError as error:
        result = {"error": str(error)}
    return result | {"waited": time.monotonic_ns() - start_ns}


async def publish_through(first: int, urls: list[str], topic: str, value: int) -> dict[str, object]:
    """Publishes with a new client, whose random choice of a node falls on this one."""
    chances = chain([(first + 0.5) / len(urls)], iter(random.random, None))
    with patch.object(random.SystemRandom, "random", lambda _: next(chances)):
        client = AsyncClient(urls)
    async with client:
        return await publish(client, topic, value)


async def main(topic: str, urls: list[str]) -> None:
    async with AsyncClient(urls) as lasting:
        while line := await asyncio.to_thread(sys.stdin.readline):
            own, *values = json.loads(line)
            others = (publish_through(first, urls, topic, value) for first, value in enumerate(values))
            print(json.dumps(await asyncio.gather(publish(lasting, topic, own), *others)), flush=True)  # noqa: T201


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], sys.argv[2:]))
