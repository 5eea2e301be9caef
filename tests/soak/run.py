"""One run of the soak.

Two shards of three nodes start with tokens and SQS switched on. All actors then run at once while every shard suffers
faults, and families move to a third one. Afterwards each actor drains its topics and runs its final checks, the nodes'
memory is measured under abandoned requests, and the stores of each shard are compared byte for byte.

A run also fails if it never used a feature that an actor declares, or a route of the OpenAPI document that is not
listed in `UNUSED_ROUTES`. `make test` already fails for a route that routes.py does not name.
"""

import asyncio
import random
import time
import traceback
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import groupby
from pathlib import Path
from typing import Any

import aiohttp
from rich.console import Console

from chaos.cluster.resources import Sample, watch
from tests.cluster.support.clients import Answer, Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.processes import Node
from tests.cluster.support.shards import Shards
from tests.soak import impatient, operators, sqs
from tests.soak.actors import actors_of
from tests.soak.bounds import SETTINGS, Bound, Kept, bounds_of, watch_kept
from tests.soak.kills import WEIGHTS, Faults, kill_in, whole
from tests.soak.routes import SHARD_ROUTES, UNUSED_ROUTES, documented_routes
from tests.soak.world import ADMIN, ADMIN_TOKEN, RELAYED, REQUEST_SECONDS, Actor, World

MOVE_AT = 0.3
"""The fraction of the run after which the move begins."""
PROGRESS_SECONDS = 10.0
OVERTIME_SECONDS = 600.0
"""Clients retry without a limit, so a run that takes this much longer than planned is ended as a failure."""


@dataclass(slots=True)
class Plan:
    """The options of a run."""

    seconds: float
    kill_every: float
    seed: int
    only: Sequence[str] = ()
    has_shards: bool = True


@dataclass(slots=True)
class Report:
    """What a run did and found."""

    plan: Plan
    counts: dict[str, int] = field(default_factory=dict)
    """How often each feature and each fault ran."""
    unused: list[str] = field(default_factory=list)
    """The features, faults and routes that should have run and never did."""
    failures: dict[str, int] = field(default_factory=dict)
    examples: list[str] = field(default_factory=list)
    samples: list[Sample] = field(default_factory=list)
    """The nodes' memory and disk use during the load."""
    kept: list[Kept] = field(default_factory=list)
    bounds: list[Bound] = field(default_factory=list)

    @property
    def is_good(self) -> bool:
        return not self.failures and not self.unused and all(bound.is_kept for bound in self.bounds)


class AdminHttp(Http):
    """Adds the admin token to the requests with which the harness watches the nodes."""

    async def call(self, method: str, url: str, **arguments: Any) -> Answer:
        return await super().call(method, url, **{"headers": ADMIN} | arguments)


@dataclass(frozen=True, slots=True)
class Member:
    """A node under a name that includes its shard, because all shards number their members alike."""

    name: str
    node: Node

    def __getattr__(self, attribute: str) -> Any:
        return getattr(self.node, attribute)


async def run(directory: Path, plan: Plan, console: Console) -> Report:
    """Runs the soak, and leaves the nodes' data and logs in `directory`. An exception counts as a failed check."""
    report = Report(plan)
    connector, timeout = aiohttp.TCPConnector(limit=0), aiohttp.ClientTimeout(REQUEST_SECONDS)
    async with AdminHttp() as http, aiohttp.ClientSession(connector=connector, timeout=timeout) as session:
        world = World([], session, random.Random(plan.seed + 1), admin=ADMIN)
        actors = actors_of(world, plan.only)
        shards = Shards(directory, http, has_sqs=True, admin_token=ADMIN_TOKEN, **SETTINGS)
        try:
            async with asyncio.timeout(plan.seconds + OVERTIME_SECONDS):
                await Soak(world, shards, actors, report, console).run()
        except Exception as error:  # noqa: BLE001 (the report shows it, with everything that was found before)
            world.fail("the run completes", "".join(traceback.format_exception(error)))
        finally:
            shards.close(is_kept=True)
        report.unused = unused_features(world, actors, plan)
    report.counts, report.failures, report.examples = dict(world.counts), dict(world.failures), world.examples
    report.bounds = bounds_of(report.samples, report.kept) + report.bounds
    return report


def unused_features(world: World, actors: Sequence[Actor], plan: Plan) -> list[str]:
    """Returns the features, faults and routes that this plan should have used, and never did."""
    features = {*WEIGHTS, kill_in("shard-0"), *(feature for actor in actors for feature in actor.features)}
    if plan.has_shards:
        features |= {RELAYED, operators.MOVE, kill_in(operators.SOURCE), kill_in(operators.TARGET)}
        features |= set() if plan.only else {sqs.RELAYED, impatient.RELAYED}
    routes = set() if plan.only else documented_routes()
    routes -= world.routes | UNUSED_ROUTES | (set() if plan.has_shards else SHARD_ROUTES)
    return sorted({feature for feature in features if not world.counts[feature]} | routes)


@dataclass(slots=True)
class Soak:
    """The phases of a run."""

    world: World
    shards: Shards
    actors: Sequence[Actor]
    report: Report
    console: Console
    members: list[Member] = field(default_factory=list)

    async def run(self) -> None:
        await self._prepare()
        async with asyncio.TaskGroup() as tasks:
            watchers = [
                tasks.create_task(watch(self.members, self.report.samples)),
                tasks.create_task(watch_kept(self.world, self.report.kept)),
                tasks.create_task(self._show_progress()),
            ]
            await self._load()
            for watcher in watchers:
                watcher.cancel()
        self.console.print("Draining the topics.")
        async with asyncio.TaskGroup() as tasks:
            for _, group in groupby(self.actors, lambda actor: actor.name):
                tasks.create_task(_finish(list(group)))
        for actor in self.actors:
            if isinstance(actor, impatient.Impatient):
                self.console.print("Measuring the memory under abandoned requests.")
                self.report.bounds += await actor.measure()
        self.console.print("Comparing the stores.")
        for shard in self.shards:
            await whole(shard)
            await shard.compare_stores()

    async def _prepare(self) -> None:
        world, plan = self.world, self.report.plan
        await self.shards.start(*[operators.MEMBERS] * (2 if plan.has_shards else 1))
        for name, shard in self.shards.clusters.items():
            world.nodes += shard.nodes.values()
            self._watch(name, shard)
        world.session.headers.update((await world.create_token("publish", "consume", "manage")).headers)
        if plan.has_shards:
            await operators.place_families(world)
        for actor in self.actors:
            await actor.prepare()

    def _watch(self, name: str, shard: Cluster) -> None:
        self.members += [Member(f"{name}/{node.name}", node) for node in shard.nodes.values()]

    async def _load(self) -> None:
        """Runs all clients and faults, and returns when the clients have stopped and all nodes are ready."""
        plan = self.report.plan
        faults = Faults(self.world, random.Random(plan.seed), seconds=plan.seconds, interval_seconds=plan.kill_every)
        async with asyncio.TaskGroup() as tasks:
            for actor in self.actors:
                for number in range(actor.concurrency):
                    tasks.create_task(actor.run(number))
            for name, shard in self.shards.clusters.items():
                tasks.create_task(faults.run(name, shard))
            if plan.has_shards:
                tasks.create_task(self._move(faults))
            await asyncio.sleep(plan.seconds)
            self.world.is_stopping.set()

    async def _move(self, faults: Faults) -> None:
        await asyncio.sleep(MOVE_AT * self.report.plan.seconds)
        shard = await operators.move(self.world, self.shards)
        self._watch(operators.TARGET, shard)
        await faults.run(operators.TARGET, shard)

    async def _show_progress(self) -> None:
        world, begin, shown_count = self.world, time.monotonic(), 0
        while True:
            await asyncio.sleep(PROGRESS_SECONDS)
            for example in world.examples[shown_count:]:
                self.console.print(example, markup=False, soft_wrap=True)
            shown_count = len(world.examples)
            fault_count = sum(world.counts[kind] for kind in WEIGHTS)
            self.console.print(
                f"{time.monotonic() - begin:.0f} s: {fault_count} faults, {world.failures.total()} failed checks"
            )


async def _finish(actors: Sequence[Actor]) -> None:
    for actor in actors:
        await actor.finish()
