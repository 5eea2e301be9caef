"""Clients that are alone with a topic of their own: what they are answered is known beforehand.

What lives here: one topic after the other, each for one script, and what scripts share.
Rules: all that a script asks is repeated until it is answered, so it is exact also while nodes die: publishes have
keys, consumes an `attempt`. Its topic is deleted in the end. The scripts are in this folder.
"""

from __future__ import annotations

import asyncio

from tests.soak.scripts import delivering as scripts_delivering
from tests.soak.scripts import editing as scripts_amending
from tests.soak.scripts import publishing as scripts_publishing
from tests.soak.scripts import reading as scripts_reading
from tests.soak.scripts import retention as scripts_keeping
from tests.soak.scripts.client import PAUSE_SECONDS, Client, Script
from tests.soak.world import Actor, World

SCRIPTS: dict[str, Script] = {
    **scripts_amending.SCRIPTS,
    **scripts_delivering.SCRIPTS,
    **scripts_keeping.SCRIPTS,
    **scripts_publishing.SCRIPTS,
    **scripts_reading.SCRIPTS,
}


class Scripts(Actor):
    """One script after the other, in turn."""

    name, copies = "scripts", 4

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._turn = 0

    async def step(self, copy: int) -> None:
        names = list(SCRIPTS)
        name = names[self._turn % len(names)]
        self._turn += 1
        await play(self.world, name)
        await asyncio.sleep(PAUSE_SECONDS)


async def play(world: World, name: str) -> None:
    """One script, in a topic of its own."""
    client = Client(world, f"script-{world.number()}", name)
    try:
        await SCRIPTS[name](client)
    finally:
        await world.insist("DELETE", f"/v1/topics/{client.topic}", "topic deleted", also={404})
