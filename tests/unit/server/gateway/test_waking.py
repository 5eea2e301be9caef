"""A process that has just woken from a stall holds its responses to probes back (P31)."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from falconq_cluster.server.gateway.http.stalls import AWAKE_MS, StallGuard
from falconq_cluster.server.stalls import PERIOD_MS, StallDetector
from tests.unit.server.broker.manual_clock import ManualClock


@pytest.mark.parametrize("has_ticked", [False, True])
@pytest.mark.parametrize(
    ("passed_ms", "cpu_ms", "waits"),
    [(490, 10, True), (490, 400, False), (PERIOD_MS, 0, False)],
    ids=["stalled", "busy", "idle"],
)
async def test_only_a_process_that_has_just_stalled_holds_a_probe_back(
    monkeypatch, passed_ms, cpu_ms, waits, has_ticked
):
    clock = ManualClock()
    stalls = StallDetector(clock)
    guard = StallGuard(clock, stalls, 5000, busy=list, drop_connections=int, renew_session=Mock())
    stalls.start()
    guard.start()
    monkeypatch.setattr(asyncio, "sleep", sleep := AsyncMock())

    clock.now_ms += passed_ms
    clock.cpu_ms = lambda: cpu_ms
    if has_ticked:
        clock.run_due()
    await guard.stay_awake()
    assert sleep.await_count == waits

    clock.run_due()
    clock.now_ms += AWAKE_MS
    await guard.stay_awake()
    assert sleep.await_count == waits
