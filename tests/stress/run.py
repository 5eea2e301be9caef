"""One stress run: the clients hold a rate while leaders are killed, and the nodes are sampled.

After the load, the worker takes what is left, the ledger is checked, and the stores are compared byte for byte.
"""

import asyncio
import gc
import random
import shutil
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from rich.console import Console

from chaos.cluster.resources import Sample, watch
from falconq_cluster.cli.bench.figures import Event, Figures
from falconq_cluster.client import AsyncClient
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.waiting import until
from tests.soak.kills import whole
from tests.stress.clients import CONCURRENCY, CONSUMER, LEASE_MS, NORMAL, TOPIC, URGENT, Clients
from tests.stress.costs import CostMeter, Costs

SETTINGS = {"levels": [NORMAL, URGENT], "retention": {"acked": True}, "maxInFlight": 10_000}
SURPLUS = 1.01
"""A little more than the goal is due, because the last messages are still on their way when the time ends."""
LATE_S = 1.0
"""After the end, the producer may take this long to send the last messages that were due."""
DOWN_S = (0.5, 3.0)
SAMPLES = 240
"""The number of points in a picture."""


@dataclass(frozen=True, slots=True)
class Plan:
    """The goal of a run."""

    seconds: float
    rate: int
    """The number of messages a second that must be published and handled."""
    kills: int
    is_timed: bool = True
    """Whether the run fails if it is too slow."""


class Counts(NamedTuple):
    """The number of messages up to a moment, and what they have cost."""

    seconds: float
    due: int
    stored: int
    handled: int
    costs: Costs


@dataclass(slots=True)
class Report:
    """What a run did and found."""

    plan: Plan
    latencies: dict[str, Figures]
    counts: list[Counts] = field(default_factory=list)
    """The last of these is taken when the time ends."""
    samples: list[Sample] = field(default_factory=list)
    kills: list[Event] = field(default_factory=list)
    stored_count: int = 0
    redelivered_count: int = 0
    broken: list[str] = field(default_factory=list)
    """The findings of the ledger."""


async def run(directory: Path, target: Path, plan: Plan, console: Console) -> Report:
    """Runs the nodes in `directory`, and keeps their logs in `target`. Raises `AssertionError` if the stores differ."""
    async with Http() as http:
        cluster = Cluster(directory, http)
        try:
            cluster.start()
            await cluster.wait_ready()
            report = await _load(cluster, plan, console)
            await cluster.compare_stores()
        finally:
            cluster.close(is_kept=True)
            for node in cluster.nodes.values():
                shutil.copy(node.log, target)
    return report


async def _load(cluster: Cluster, plan: Plan, console: Console) -> Report:
    urls = [node.url for node in cluster.nodes.values()]
    clients = Clients(plan.rate * SURPLUS, plan.seconds)
    report = Report(plan, clients.latencies)
    gc.freeze()  # Otherwise the clients' garbage collections also scan every module of the test harness.
    async with AsyncClient(urls) as sender, AsyncClient(urls) as receiver, asyncio.TaskGroup() as group:

        async def is_drained() -> bool:
            consumer = await receiver.consumer(TOPIC, CONSUMER)
            return not (consumer.lag_count or consumer.in_flight or consumer.returned)

        await sender.put_topic(TOPIC, SETTINGS)
        await sender.put_consumer(TOPIC, CONSUMER)
        worker = receiver.worker(TOPIC, CONSUMER, concurrency=CONCURRENCY, lease_ms=LEASE_MS)
        worker.handler(clients.handle)
        group.create_task(worker.run())
        publishing = group.create_task(clients.publish(sender, until_s=plan.seconds + LATE_S))
        async with _watched(cluster, clients, report):
            await _kill_leaders(cluster, clients, report, console)
            await asyncio.sleep(plan.seconds - clients.now_s)
        await publishing
        await until("the worker has acknowledged all messages", is_drained)
        worker.stop()
    await cluster.converge()
    page = await cluster.http.get(await cluster.leader(), f"/topics/{TOPIC}/partitions")
    ledger = clients.ledger
    report.broken = ledger.broken(appended_count=sum(each["nextOffset"] for each in page.body["partitions"]))
    report.stored_count, report.redelivered_count = ledger.stored.count(1), len(ledger.redelivered)
    return report


@asynccontextmanager
async def _watched(cluster: Cluster, clients: Clients, report: Report) -> AsyncGenerator[None]:
    """Samples the clients' counts and the nodes' resources, and takes the counts once more at the end."""
    meter = CostMeter(cluster)

    async def count() -> None:
        now = (clients.now_s, clients.due_count, *clients.ledger.counts())
        report.counts.append(Counts(*now, await meter.read()))

    async def keep_counting() -> None:
        while True:
            await count()
            await asyncio.sleep(max(1.0, report.plan.seconds / SAMPLES))

    nodes = list(cluster.nodes.values())
    watchers = [asyncio.create_task(keep_counting()), asyncio.create_task(watch(nodes, report.samples))]
    try:
        yield
    finally:
        for watcher in watchers:
            watcher.cancel()
        for watcher in watchers:
            with suppress(asyncio.CancelledError):
                await watcher
    await count()


async def _kill_leaders(cluster: Cluster, clients: Clients, report: Report, console: Console) -> None:
    """Kills the leader at even intervals. A kill waits until the cluster is whole again."""
    plan = report.plan
    for number in range(1, plan.kills + 1):
        await asyncio.sleep(number * plan.seconds / (plan.kills + 1) - clients.now_s)
        leader = await cluster.leader()
        report.kills.append(Event(round(clients.now_s, 1), leader.name))
        leader.kill()
        await asyncio.sleep(random.uniform(*DOWN_S))
        leader.start()
        await whole(cluster)
        _, handled_count = clients.ledger.counts()
        backlog = f"{handled_count:,} messages are handled, and {clients.due_count - handled_count:,} more are due"
        console.print(f"{clients.now_s:.0f} s: {leader.name} was killed and is back; {backlog}.", highlight=False)
