"""A process that has just woken from a stall holds its responses to probes back (P31)."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from falconq_cluster.gateway.http.pauses import AWAKE_MS, PERIOD_MS, PauseGuard


@pytest.mark.parametrize("has_ticked", [False, True])
@pytest.mark.parametrize(
    ("passed_ms", "cpu_ms", "waits"),
    [(490, 10, True), (490, 400, False), (PERIOD_MS, 0, False)],
    ids=["stalled", "busy", "idle"],
)
async def test_only_a_process_that_has_just_stalled_holds_a_probe_back(
    monkeypatch, passed_ms, cpu_ms, waits, has_ticked
):
    clock = Mock(wall_ms=lambda: 0, monotonic_ms=lambda: 0, cpu_ms=lambda: 0)
    guard = PauseGuard(clock, 5000, busy=list, drop_connections=int, renew_session=Mock())
    guard.start()
    tick = clock.call_later.call_args.args[1]
    monkeypatch.setattr(asyncio, "sleep", sleep := AsyncMock())

    clock.monotonic_ms, clock.cpu_ms = lambda: passed_ms, lambda: cpu_ms
    if has_ticked:
        tick()
    await guard.stay_awake()
    assert sleep.await_count == waits

    tick()
    clock.monotonic_ms = lambda: passed_ms + AWAKE_MS
    await guard.stay_awake()
    assert sleep.await_count == waits
