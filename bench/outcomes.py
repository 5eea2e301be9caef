"""Compares the CPU time of messages with and without `keepOutcomeMs`, and shows memory as kept outcomes pile up."""

import asyncio
import json
import statistics
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from bench.compare import running
from bench.falconq import MESSAGES, FalconQ
from bench.load import post
from bench.servers import BATCH, BATCH_CONNECTIONS, CONNECTIONS, TAKEN, Load, anonymous_bytes, texts
from bench.tables import markdown
from falconq_cluster.client import AsyncClient, Client, Job, NewMessage

KEPT = {"keepOutcomeMs": 86_400_000}
WORKERS = "workers"
JOB_BATCHES = 10
KEY_COUNT, ROUND_COUNT = 100, 2000
MEMORY_STEPS, MEMORY_STEP_COUNT = 5, 200_000
DRAIN_SECONDS = 5
"""wrk abandons its last leases when it ends. In short turns, their redeliveries would take most of the nodes' time."""
Fields = Mapping[str, int]


def _singles(nodes: FalconQ, fields: Fields, seconds: float) -> Load:
    bodies = [json.dumps({"message": text, **fields}) for text in texts(CONNECTIONS)]
    return post(nodes.url + MESSAGES, bodies, {}, nodes.directory, seconds, connections=CONNECTIONS)


def _batches(nodes: FalconQ, fields: Fields, seconds: float) -> Load:
    body, headers = json.dumps([{"message": text, **fields} for text in texts(BATCH)]), {"Prefer": "return=minimal"}
    done = post(
        f"{nodes.url}{MESSAGES}:batch", [body], headers, nodes.directory, seconds, connections=BATCH_CONNECTIONS
    )
    return replace(done, count=BATCH * done.count)


def _jobs(nodes: FalconQ, fields: Fields, seconds: float) -> Load:
    """Publishes and handles jobs with the Python client. Each kept job stores a result."""
    batch = [NewMessage(text, keep_outcome_ms=fields.get("keepOutcomeMs")) for text in texts(BATCH)]
    count, began = 0, time.monotonic()
    with Client(nodes.url) as client:
        worker = client.worker("jobs", WORKERS)
        worker.handler(lambda job: f"https://files.example/{job.id}.csv")
        while time.monotonic() - began < seconds:
            for _ in range(JOB_BATCHES):
                client.publish_batch("jobs", batch)
            count += worker.drain()
    return Load(count=count, seconds=time.monotonic() - began, p50_ms=0, p99_ms=0)


async def _end_to_end(nodes: FalconQ, seconds: float, *, is_real: bool) -> Load:
    """Many requests of an application publish one message each, and a worker then handles them.

    A real job has a customer's key on a fair work queue, and a kept result. The client gives each publish an
    idempotency key.
    """

    async def publish(numbers: Iterator[int]) -> None:
        for number in numbers:
            options: dict[str, Any] = {"partition_key": f"tenant-{number % KEY_COUNT}"} if is_real else {}
            await client.publish(topic, text, **options)

    async def handle(job: Job) -> str | None:
        return f"https://files.example/{job.id}.csv" if is_real else None

    topic, [text], count = "real" if is_real else "plain", texts(1), 0
    async with AsyncClient(nodes.url) as client:
        await client.put_topic(topic, {"workQueue": True} | ({"fairness": "key", **KEPT} if is_real else {}))
        worker = client.worker(topic, WORKERS, concurrency=CONNECTIONS)
        worker.handler(handle)
        began = time.monotonic()
        while time.monotonic() - began < seconds:
            numbers = iter(range(ROUND_COUNT))
            await asyncio.gather(*(publish(numbers) for _ in range(CONNECTIONS)))
            count += await worker.drain()
    return Load(count=count, seconds=time.monotonic() - began, p50_ms=0, p99_ms=0)


def _real_jobs(rounds: int, seconds: float) -> Iterator[str]:
    def work(seconds: float, *, is_real: bool) -> Load:
        return asyncio.run(_end_to_end(nodes, seconds, is_real=is_real))

    rows = []
    with running(FalconQ) as nodes:
        works = partial(work, is_real=False), partial(work, is_real=True)
        turns = [[nodes.measure(each, seconds) for each in works] for _ in range(rounds)]
    for title, side in zip(("plain messages", "real jobs"), zip(*turns, strict=True), strict=True):
        rate, cost = (statistics.median(turn[name] for turn in side) for name in ("rate", "cost"))
        rows.append((title, f"{rate:,.0f}", f"{cost:.0f}"))
    yield markdown(("published singly, and handled", "per second", "CPU of three nodes for each, µs"), rows)


WORKS: dict[str, Callable[[FalconQ, Fields, float], Load]] = {
    "single publishes": _singles,
    f"batches of {BATCH}": _batches,
    "pull one and acknowledge": lambda nodes, _, seconds: nodes.pull(1, 32, seconds),
    f"pull {TAKEN} and acknowledge": lambda nodes, _, seconds: nodes.pull(TAKEN, 8, seconds),
    "the Python client: publish, handle, and store a result": _jobs,
}


def _costs(rounds: int, seconds: float) -> Iterator[str]:
    rows = []
    with running(FalconQ) as plain, running(FalconQ) as kept:
        sides: tuple[tuple[FalconQ, Fields], ...] = ((plain, {}), (kept, KEPT))
        for title, work in WORKS.items():
            turns = [
                [nodes.measure(partial(work, nodes, fields), seconds)["cost"] for nodes, fields in sides]
                for _ in range(rounds)
            ]
            usual, keeping = (statistics.median(side) for side in zip(*turns, strict=True))
            rows.append((title, f"{usual:.1f}", f"{keeping:.1f}", f"{keeping / usual:.2f}"))
    yield markdown(("CPU of three nodes per message, µs", "plain", "kept", "ratio"), rows)


def _memory() -> Iterator[str]:
    """Every job is acknowledged and its message removed, so that only its outcome stays."""
    rows = []
    with running(FalconQ) as nodes, Client(nodes.url) as client:
        client.put_topic("bench", {"retention": {"acked": True}, "maxInFlight": 50_000})
        client.put_consumer("bench", f"{WORKERS}-0")
        for step in range(1, MEMORY_STEPS + 1):
            while nodes.backlog() < step * MEMORY_STEP_COUNT:
                _batches(nodes, KEPT, 1)
            while client.consumer("bench", f"{WORKERS}-0").lag_count:
                nodes.pull(TAKEN, 8, DRAIN_SECONDS, consumer=WORKERS)
            largest_mib = max(anonymous_bytes(each.pid) for each in nodes.processes.values()) / 2**20
            rows.append((f"{nodes.backlog():,}", f"{largest_mib:.0f}"))
    yield markdown(("kept outcomes", "anonymous memory of the largest node, MiB"), rows, texts=0)


def measure(rounds: int, seconds: float) -> Iterator[str]:
    yield from _real_jobs(rounds, seconds)
    yield ""
    yield from _costs(rounds, seconds)
    yield ""
    yield from _memory()
