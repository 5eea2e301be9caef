"""Runs short scripts whose responses are known in advance, each on a new topic of its own.

A script retries every request until it is answered. Publishes have idempotency keys and consumes have attempt ids, so
the expected responses are exact even while nodes are killed. The topic is deleted afterwards.
"""

import asyncio

from tests.soak.scripts import consumers, delivering, editing, jobs, publishing, reading, retention
from tests.soak.scripts.client import PAUSE_SECONDS, Client, Script
from tests.soak.world import Actor, World

SCRIPTS: dict[str, Script] = {
    **consumers.SCRIPTS,
    **editing.SCRIPTS,
    **jobs.SCRIPTS,
    **delivering.SCRIPTS,
    **retention.SCRIPTS,
    **publishing.SCRIPTS,
    **reading.SCRIPTS,
}


class Scripts(Actor):
    """Runs all scripts in rotation."""

    name, concurrency = "scripts", 4
    features = tuple(f"script: {name}" for name in SCRIPTS)

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._turn = 0

    async def step(self, task: int) -> None:
        names = list(SCRIPTS)
        name = names[self._turn % len(names)]
        self._turn += 1
        await play(self.world, name)
        await asyncio.sleep(PAUSE_SECONDS)


async def play(world: World, name: str) -> None:
    """Runs one script on a new topic."""
    client = Client(world, f"script-{world.number()}", name)
    try:
        await SCRIPTS[name](client)
        world.counts[f"script: {name}"] += 1
    finally:
        await world.retry("DELETE", f"/v1/topics/{client.topic}", "topic deleted", allowed={404})
