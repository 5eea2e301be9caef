"""The soak's scripts pass against a real node, and each of them fails when the node's responses are altered."""

import asyncio
import random
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import aiohttp

from tests.cluster.support.harness import Cluster
from tests.soak.routes import SCRIPT_ROUTES
from tests.soak.scripts.client import Client
from tests.soak.scripts.scripts import SCRIPTS, play
from tests.soak.world import Outcome, World, drain, take

LIES_MAX = 4
"""The number of altered responses in one script. The correct ones after them let it finish."""


class Lying(World):
    """Alters the first message of some responses."""

    lies_left = LIES_MAX

    async def retry(self, method: str, path: str, what: str, **arguments: Any) -> Outcome:
        outcome = await super().retry(method, path, what, **arguments)
        found = outcome.body
        if isinstance(found, dict):
            found = found.get("messages") or found.get("deliveries")
        if self.lies_left and isinstance(found, list) and found:
            self.lies_left -= 1
            first = found[0]
            priority = "high" if first.get("priority") == "low" else "low"
            first |= {"message": _other(first["message"]), "priority": priority, "deliveryCount": 0}
        return replace(outcome)


class Delaying(World):
    """Holds back the first request of two consume attempts, so that their clients time out and retry."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.held: dict[str, dict[str, str]] = {}

    async def request(self, method: str, path: str, what: str, **arguments: Any) -> Outcome:
        query = arguments.get("params", {})
        if what == "consume" and len(self.held) < 2 and query["attempt"] not in self.held:
            self.held[query["attempt"]] = query
            return Outcome("unknown", 0, None, {}, time.monotonic(), time.monotonic())
        return await super().request(method, path, what, **arguments)


def _other(content: Any) -> Any:
    return {int: -1, list: [-1]}.get(type(content), "lie")


async def test_each_script_passes_with_correct_responses_and_fails_with_altered_ones(
    make_cluster: Callable[..., Cluster],
) -> None:
    cluster = make_cluster(count=1)
    cluster.start()
    await cluster.wait_ready()
    nodes = [cluster["n1"]]
    async with aiohttp.ClientSession() as session:
        true = {name: World(nodes, session, random.Random(1)) for name in SCRIPTS}
        await asyncio.gather(*(play(world, name) for name, world in _apart(true, 0)))
        assert [world.examples for world in true.values() if world.failures] == []
        assert SCRIPT_ROUTES.difference(*(world.routes for world in true.values())) == set()
        lying = {name: Lying(nodes, session, random.Random(1)) for name in SCRIPTS}
        await asyncio.gather(*(play(world, name) for name, world in _apart(lying, 1)))
        assert [name for name, world in lying.items() if not world.failures] == []


async def test_messages_that_an_abandoned_consume_takes_after_its_empty_retry_still_arrive(
    make_cluster: Callable[..., Cluster],
) -> None:
    cluster = make_cluster(count=1)
    cluster.start()
    await cluster.wait_ready()
    async with aiohttp.ClientSession() as session:
        world = Delaying([cluster["n1"]], session, random.Random(1))
        client = Client(world, "orders", "late")
        await client.make()
        await asyncio.gather(*(take(world, "orders", "billing", 1) for _ in range(2)))
        assert len(world.held) == 2
        for number, query in enumerate(reversed(world.held.values())):
            await client.one({"message": number})
            late = await client.request("GET", "/topic/{topic}/consume", params=query)
            assert late.body["count"] == 1
            found = await drain(world, "orders", "billing")
            assert [(message["message"], outcome.sent < late.sent) for message, outcome in found] == [(number, True)]


def _apart(worlds: dict[str, Any], part: int) -> list[tuple[str, World]]:
    """Advances each world's counter, so that their topics have different names."""
    for place, world in enumerate(worlds.values()):
        for _ in range(1000 * (place + part * len(worlds))):
            world.number()
    return list(worlds.items())
