"""When a new token expires."""

import asyncio

import pytest

from falconq_cluster.server.broker.access import AccessTokens
from falconq_cluster.server.broker.api.access import TokenRequest
from tests.unit.server.broker.loopback import Loopback

HOUR_MS = 3_600_000


async def test_a_token_that_is_asked_for_before_the_leaders_time_is_known_lasts_as_long_as_asked(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A first token that has expired already would lock everybody out."""
    cluster = Loopback("n1", "n2", leader="n1")
    cluster.settle()
    engine = cluster["n2"].engine
    deadline_ms = engine.clock.monotonic_ms() + 3000
    request = TokenRequest(name="first", digest=b"x" * 32, roles=("admin",), ttl_ms=HOUR_MS, deadline_ms=deadline_ms)
    monkeypatch.setattr(cluster["n2"], "log_time_ms", lambda: 0)
    creating = asyncio.create_task(AccessTokens(engine, asyncio.get_running_loop()).create_token(request))
    await asyncio.sleep(0)
    monkeypatch.undo()
    cluster.settle()
    token, _ = await creating
    assert token.expires_ms == token.created_ms + HOUR_MS
