"""The gateway that most tests use."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from tests.unit.gateway.rig import Rig, running_gateway


@pytest.fixture(params=[True, False], ids=["lane", "aiohttp"])
async def rig(request: pytest.FixtureRequest) -> AsyncIterator[Rig]:
    async with running_gateway(has_lane=request.param) as running:
        yield running
