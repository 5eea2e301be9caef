"""One run of the stress: the highest rate is measured, then held in part while leaders are killed.

What lives here: the order of a run, and what is sampled meanwhile.
Rules: after the load the cluster is made whole, consumers take what is left, the ledger is judged, and the stores are
compared byte for byte.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from rich.console import Console

from chaos.cluster.resources import Sample, watch
from falconq_cluster.bench.figures import Event, Figures, Latencies
from tests.cluster.clients import Http
from tests.cluster.harness import Cluster
from tests.soak.kills import whole
from tests.stress.clients import CONSUMERS, TOPIC, Clients
from tests.stress.costs import CostMeter, Costs

CONNECTIONS = 256
"""With too few, a slightly slower response builds a queue in the client, and that queue is what gets measured."""
WARM_UP_S = 2.0
DOWN_S = (0.5, 3.0)
SAMPLES = 240
"""Points of a picture."""


@dataclass(frozen=True, slots=True)
class Plan:
    """What is to be run."""

    seconds: float
    share: float
    """Part of the highest rate that is held."""
    kill_every: float
    measure_seconds: float
    connections: int = CONNECTIONS


class Counts(NamedTuple):
    """What clients had been told until a moment, and what it had cost."""

    seconds: float
    acknowledged: int
    came: int
    waiting: int
    costs: Costs


@dataclass(slots=True)
class Report:
    """What a run did and found."""

    plan: Plan
    figures: Figures
    highest: float = 0.0
    """Publishes a second, beside consumers that keep up."""
    sent_latencies: Latencies = field(default_factory=Latencies)
    counts: list[Counts] = field(default_factory=list)
    samples: list[Sample] = field(default_factory=list)
    published: int = 0
    acknowledged: int = 0
    refused: int = 0
    not_sent: int = 0
    """Publishes that were due when all publishers waited for answers, until the end."""
    kills: int = 0
    broken: dict[str, int] = field(default_factory=dict)


async def run(directory: Path, plan: Plan, console: Console) -> Report:
    """Raises: AssertionError when stores differ or a good request is refused."""
    report = Report(plan, Figures(plan.seconds))
    async with Http() as http:
        cluster = Cluster(directory, http)
        try:
            cluster.start()
            await cluster.wait_ready()
            leader = await cluster.leader()
            settings = {"retention": {"acked": True}}
            made = await http.call("PUT", f"{leader.url}/v1/topics/{TOPIC}", json=settings)
            assert made.status < 300, made
            clients = Clients([node.url for node in cluster.nodes.values()], Figures(plan.seconds))
            async with asyncio.TaskGroup() as group:
                publishers = [group.create_task(clients.publish(number)) for number in range(plan.connections)]
                for number in range(CONSUMERS):
                    group.create_task(clients.consume(number))
                report.highest = await _highest(clients, plan)
                console.print(f"at most {report.highest:,.0f} messages a second; {plan.share:.0%} of it from now on")
                clients.hold(plan.share * report.highest)
                clients.measure(report.figures)
                async with _watched(cluster, clients, report):
                    await _kill_leaders(cluster, clients, report, console)
                report.not_sent = clients.stop_publishing()
                await whole(cluster)
                await asyncio.gather(*publishers)
                await cluster.converge()
                clients.stop_consuming()
            await cluster.compare_stores()
        finally:
            cluster.close()
    ledger = clients.ledger
    report.figures.end(plan.seconds)
    report.sent_latencies = clients.sent_latencies
    report.published, report.acknowledged = ledger.published_count, ledger.acknowledged_count
    report.refused, report.broken = ledger.refused_count, ledger.broken()
    return report


async def _highest(clients: Clients, plan: Plan) -> float:
    """What publishers get done when none of them waits, as far as consumers keep up."""
    await asyncio.sleep(WARM_UP_S)
    ledger, began = clients.ledger, time.monotonic()
    acknowledged, came = ledger.acknowledged_count, ledger.came_count
    await asyncio.sleep(plan.measure_seconds)
    return min(ledger.acknowledged_count - acknowledged, ledger.came_count - came) / (time.monotonic() - began)


@asynccontextmanager
async def _watched(cluster: Cluster, clients: Clients, report: Report) -> AsyncGenerator[None]:
    """What clients were told and what nodes use is sampled meanwhile."""

    async def count() -> None:
        meter = CostMeter(cluster)
        while True:
            ledger, costs = clients.ledger, await meter.read()
            told = (ledger.acknowledged_count, ledger.came_count, ledger.waiting_count)
            report.counts.append(Counts(clients.now_s, *told, costs))
            await asyncio.sleep(max(1.0, report.plan.seconds / SAMPLES))

    watchers = [asyncio.create_task(count()), asyncio.create_task(watch(list(cluster.nodes.values()), report.samples))]
    try:
        yield
    finally:
        for watcher in watchers:
            watcher.cancel()
        for watcher in watchers:
            with suppress(asyncio.CancelledError):
                await watcher


async def _kill_leaders(cluster: Cluster, clients: Clients, report: Report, console: Console) -> None:
    """Until the time is over. The next kill waits until the cluster is whole again."""
    plan = report.plan
    while clients.now_s + plan.kill_every + max(DOWN_S) < plan.seconds:
        await asyncio.sleep(plan.kill_every)
        leader = await cluster.leader()
        report.figures.events.append(Event(round(clients.now_s, 1), leader.name))
        leader.kill()
        report.kills += 1
        await asyncio.sleep(random.uniform(*DOWN_S))
        leader.start()
        await whole(cluster)
        clients.spread()
        ledger = clients.ledger
        done = f"{ledger.acknowledged_count:,} acknowledged, {ledger.waiting_count:,} of them wait"
        console.print(f"{clients.now_s:.0f} s: {done}")
    await asyncio.sleep(max(0.0, plan.seconds - clients.now_s))
