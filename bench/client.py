"""`make bench-client`: the Python client beside wrk, on three nodes of this machine.

Rules:
- Each turn has new nodes, and all ways in it send the same messages to the leader.
- Only what nodes have acknowledged counts; the time includes the last flush and the last settlement.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from uuid import uuid4

from bench.peers.falconq import FalconQ
from bench.peers.http import post, wrk
from bench.peers.servers import BATCH_CONNECTIONS, TAKEN, Figures, Load, texts
from falconq_cluster.client import AsyncClient, Client, Message
from falconq_cluster.client.producers.accumulator import COUNT_MAX

TOPIC = "bench"
QUIET_S = 0.25
MESSAGES = texts(COUNT_MAX)


def by_wrk(url: str, folder: Path, seconds: float, *, count: int, exactly_once: bool) -> Load:
    body = json.dumps([{"message": text} for text in MESSAGES])
    target = f"{url}/v1/topics/{TOPIC}/messages:batch"
    if not exactly_once:
        return post(target, [body], folder, seconds, connections=count, each=COUNT_MAX, prefer="return=minimal")
    (folder / "body").write_text(body)
    done = wrk(f"{target}?atomic=true", seconds, "../keyed.lua", str(folder / "body"), uuid4().hex, connections=count)
    return replace(done, count=COUNT_MAX * done.count)


def by_producers(url: str, seconds: float, *, count: int, exactly_once: bool) -> Load:
    """All of them are in one process; each has one request under way."""

    async def produce(client: AsyncClient) -> int:
        published_count = 0
        async with client.producer(TOPIC, exactly_once=exactly_once, memory_bytes_max=2**20) as producer:
            while time.monotonic() < began + seconds:
                for text in MESSAGES:
                    await producer.publish(text)
                published_count += len(MESSAGES)
        return published_count

    async def produce_all() -> int:
        async with AsyncClient(url) as client:
            return sum(await asyncio.gather(*(produce(client) for _ in range(count))))

    began = time.monotonic()
    return Load(asyncio.run(produce_all()), time.monotonic() - began, 0, 0)


def by_worker(url: str, seconds: float, *, count: int, is_async: bool) -> Load:
    """One worker with `count` pulls at a time, whose handler does nothing, on what the others have published."""
    consumer, handled = uuid4().hex, []

    def handle(message: Message) -> None:
        handled.append(message.offset)

    async def handle_in_loop(message: Message) -> None:
        handled.append(message.offset)

    async def work() -> None:
        async with AsyncClient(url) as client:
            worker = client.worker(TOPIC, consumer, concurrency=count * TAKEN, pull_max=TAKEN)
            worker.handler(handle_in_loop if is_async else handle)
            asyncio.get_running_loop().call_later(seconds, worker.stop)
            await worker.run()

    began = time.monotonic()
    asyncio.run(work())
    took_s = time.monotonic() - began
    with Client(url) as client:
        left = client.consumer(TOPIC, consumer)
    if left.in_flight or not left.lag_count:
        raise RuntimeError(f"the worker left leases, or ran out of messages: {left}")
    return Load(len(set(handled)), took_s, 0, 0)


def ways(url: str, folder: Path) -> dict[str, Callable[[float], Load]]:
    publishers = {"wrk": partial(by_wrk, url, folder), "producers": partial(by_producers, url)}
    return {
        f"{name}, {kind}": partial(publish, count=BATCH_CONNECTIONS, exactly_once=exactly_once)
        for kind, exactly_once in (("without keys", False), ("exactly once", True))
        for name, publish in publishers.items()
    } | {
        f"worker, {kind} handler, `concurrency={count * TAKEN}`": partial(
            by_worker, url, count=count, is_async=is_async
        )
        for count in (1, 4)
        for kind, is_async in (("plain", False), ("`async`", True))
    }


def measured(nodes: FalconQ, way: Callable[[float], Load], seconds: float) -> Figures:
    """It waits until the stores have compacted what came before: else each way would pay for the last one."""

    def is_quiet() -> bool:
        before_s = nodes.busy_s()
        time.sleep(QUIET_S)
        return nodes.busy_s() - before_s < QUIET_S / 5

    nodes.until("the end of compactions", is_quiet)
    os.sync()
    return nodes.measure(way, seconds)


def turn(seconds: float) -> dict[str, Figures]:
    with TemporaryDirectory() as folder:
        nodes = FalconQ(Path(folder))
        try:
            nodes.start()
            return {name: measured(nodes, way, seconds) for name, way in ways(nodes.leader_url, Path(folder)).items()}
        finally:
            nodes.stop()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=2, help="of each way in each turn")
    options = parser.parse_args()
    turns = [turn(options.seconds) for _ in range(options.turns)]
    print("| | messages/s | µs each in the client | µs each in all nodes |\n|---|---:|---:|---:|")
    for name in turns[0]:
        rate, client, cost = (median(each[name][figure] for each in turns) for figure in ("rate", "client", "cost"))
        print(f"| {name} | {rate:,.0f} | {client:.1f} | {cost:.1f} |")


if __name__ == "__main__":
    main()
