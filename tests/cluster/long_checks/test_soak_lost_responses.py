"""Scripts of the soak hold when a request was applied and never answered."""

from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import pytest
from aiohttp import ClientSession

from tests.cluster.support.single import single_node
from tests.soak.scripts.client import Client, Script
from tests.soak.scripts.delivering import limiting
from tests.soak.scripts.publishing import CREATED, expecting, repeating
from tests.soak.world import Outcome, World


class LosingOneAnswer(World):
    has_lost = False

    async def request(self, method: str, path: str, what: str, **arguments: Any) -> Outcome:
        outcome = await super().request(method, path, what, **arguments)
        if path.endswith("/ack") and arguments["json"]["ack"] and not self.has_lost:
            self.has_lost = True
            return replace(outcome, kind="unknown", status=0, body=None)
        return outcome


async def test_a_repeated_ack_that_finds_its_leases_gone_breaks_no_promise(tmp_path: Path) -> None:
    with single_node(tmp_path) as node:
        async with ClientSession() as session:
            world = LosingOneAnswer([node], session, Random(1))
            await limiting(Client(world, "t", "limiting"))
    assert world.has_lost
    assert world.examples == []


class LosingFirstAnswers(World):
    """Each publish is applied before its first answer is lost."""

    async def request(self, method: str, path: str, what: str, **arguments: Any) -> Outcome:
        outcome = await super().request(method, path, what, **arguments)
        if path.endswith("/messages") and outcome.status == CREATED:
            return replace(outcome, kind="unknown", status=0, body=None)
        return outcome


@pytest.mark.parametrize("script", [repeating, expecting])
async def test_a_repeated_publish_that_is_called_a_duplicate_breaks_no_promise(tmp_path: Path, script: Script) -> None:
    with single_node(tmp_path) as node:
        async with ClientSession() as session:
            world = LosingFirstAnswers([node], session, Random(1))
            await script(Client(world, "t", "repeats"))
    assert world.examples == []
