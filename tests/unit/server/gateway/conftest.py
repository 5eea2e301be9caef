"""The gateway that most tests use."""

import json
from collections.abc import AsyncIterator
from typing import Any

import pytest

from tests.unit.server.gateway.rig import Rig, document_text, running_gateway
from tests.unit.server.gateway.token_requests import SECRET


@pytest.fixture(params=[True, False], ids=["lane", "aiohttp"])
async def rig(request: pytest.FixtureRequest) -> AsyncIterator[Rig]:
    async with running_gateway(has_lane=request.param) as running:
        yield running


@pytest.fixture(params=[True, False], ids=["lane", "aiohttp"])
async def guarded(request: pytest.FixtureRequest) -> AsyncIterator[Rig]:
    async with running_gateway(admin_tokens=[SECRET], has_lane=request.param) as rig:
        yield rig


@pytest.fixture
async def told() -> dict[str, Any]:
    """The OpenAPI document, as a client reads it."""
    return json.loads(document_text())
