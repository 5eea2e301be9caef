"""One gateway for all attacks of a module, once with the lane and once without."""

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from tests.unit.server.gateway.rig import Rig, running_gateway
from tests.unit.server.hostile.attacks import SECRET


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=[True, False], ids=["lane", "aiohttp"])
async def target(request: pytest.FixtureRequest) -> AsyncIterator[Rig]:
    """A gateway with default limits, and without access control."""
    async with running_gateway(has_lane=request.param) as rig:
        yield rig


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=[True, False], ids=["lane", "aiohttp"])
async def guarded(request: pytest.FixtureRequest) -> AsyncIterator[Rig]:
    """A gateway that wants a token."""
    async with running_gateway(admin_tokens=[SECRET], has_lane=request.param) as rig:
        yield rig
