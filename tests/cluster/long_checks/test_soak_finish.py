"""The end of the soak tells a message that waits for its redelivery from one that never comes."""

from collections.abc import AsyncIterator
from pathlib import Path
from random import Random

import pytest
from aiohttp import ClientSession

from tests.cluster.support.single import single_node
from tests.soak import ordered, queues
from tests.soak.world import World, make_topic

BACK_OFF_MS = 3000
"""Longer than the quiet after which a finish may end."""


@pytest.fixture
async def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[World]:
    for module in (ordered, queues):
        monkeypatch.setattr(module, "QUIET_SECONDS", 0.5)
    with single_node(tmp_path) as node:
        async with ClientSession() as session:
            yield World([node], session, Random(1))


async def by_key(world: World) -> tuple[ordered.ByKey, str]:
    growing = ordered.Growing(world)
    await growing.prepare()
    await growing.step(0)
    return ordered.ByKey(world, growing), growing.topic


async def jobs(world: World) -> tuple[queues.Jobs, str]:
    actor = queues.Jobs(world)
    await actor.prepare()
    await make_topic(world, actor.dead_topic, levels=list(queues.LEVELS))
    await actor.step(0)
    return actor, actor.topic


@pytest.mark.parametrize("kind", ["order", "queue"])
async def test_a_message_in_its_back_off_is_not_called_lost(world: World, kind: str) -> None:
    actor, topic = await (by_key(world) if kind == "order" else jobs(world))
    retry = {"minMs": BACK_OFF_MS, "maxMs": BACK_OFF_MS}
    await world.retry("PATCH", f"/v1/topics/{topic}", "topic changed", json={"retry": retry})
    path = f"/v1/topics/{topic}/consumers/{actor.consumer}"
    pulled = await world.retry("POST", f"{path}/pull", "pull", json={"max": 1, "leaseMs": 60_000})
    [delivery] = pulled.body["deliveries"]
    await world.retry("POST", f"{path}/ack", "ack", json={"nack": [{"id": delivery["lease"]["id"]}]})
    await actor.finish()
    assert world.examples == []


async def test_a_message_that_never_comes_is_reported_with_its_consumer(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ordered, "FINISH_SECONDS", 1.0)
    actor, topic = await by_key(world)
    await world.retry("POST", f"/v1/topics/{topic}/consumers/{actor.consumer}/pause", "pause")
    await actor.finish()
    [example] = world.examples
    assert "0 of 1 were settled" in example
    assert "'paused': True" in example
