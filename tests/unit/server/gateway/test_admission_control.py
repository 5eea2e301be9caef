"""`publishes_max`: what is beyond it is refused, slowly and fairly, and no place is ever lost."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from falconq_cluster.server.broker.quotas.publishes_in_progress import (
    OVERBOOKING,
    REFUSALS_COUNT,
    REFUSALS_MS,
    SLOT_BYTES,
    AdmissionControl,
)
from tests.unit.server.broker.manual_clock import ManualClock
from tests.unit.server.gateway.rig import Rig, running_gateway, until

PUBLISH = "/v1/topics/orders/messages"
MESSAGE = {"message": 1}
REQUEST = (
    f"POST {PUBLISH} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: 13\r\n\r\n"
    '{"message":1}'
).encode()


@pytest.fixture(params=[True, False], ids=["lane", "aiohttp"])
async def narrow(request: pytest.FixtureRequest) -> AsyncIterator[Rig]:
    async with running_gateway(has_lane=request.param, publishes_max=1) as running:
        yield running


async def status_of(rig: Rig, path: str, body: object) -> int:
    async with rig.session.post(rig.url + path, json=body) as answer:
        return answer.status


@pytest.mark.slow
async def test_publishes_beyond_the_limit_are_refused_until_a_client_leaves(narrow: Rig) -> None:
    release = asyncio.Event()
    narrow.service.hold = release.wait  # type: ignore[assignment]
    _, first = await asyncio.open_connection(narrow.address.host, narrow.address.port)
    first.write(REQUEST)
    await until(lambda: narrow.gateway.inflight_count == 1)
    for path, body in ((PUBLISH, MESSAGE), (f"{PUBLISH}:batch", [MESSAGE]), ("/topic/orders/publish", MESSAGE)):
        async with narrow.session.post(narrow.url + path, json=body) as answer:
            assert (answer.status, answer.headers["Retry-After"]) == (429, "1")
            assert "publishes_max" in (await answer.json())["detail"]
    async with narrow.session.get(narrow.url + "/topics") as answer:
        assert answer.status == 200
    first.close()
    await until(lambda: narrow.gateway.inflight_count == 0)
    release.set()
    assert [await status_of(narrow, PUBLISH, body) for body in (MESSAGE, {}, MESSAGE)] == [201, 400, 201]
    assert narrow.gateway.access.usages.admission is not None
    assert narrow.gateway.access.usages.admission.taken_count == 0


async def test_a_slow_body_holds_no_place(narrow: Rig) -> None:
    _, slow = await asyncio.open_connection(narrow.address.host, narrow.address.port)
    slow.write(REQUEST[:-1])
    await until(lambda: narrow.gateway.inflight_count == 1)
    assert await status_of(narrow, PUBLISH, MESSAGE) == 201
    slow.close()


def test_a_token_that_asks_ten_times_as_often_gets_no_more_places() -> None:
    admission = AdmissionControl(ManualClock(), slots_max=20)
    held = [(object(), "loud") for _ in range(20)]
    assert all(admission.enter(*each, 0) for each in held)
    for _ in range(100):
        admission.leave(held.pop(0)[0])
        asked = [(object(), token) for token in ["loud"] * 10 + ["quiet"]]
        held += [each for each in asked if admission.enter(*each, 0)]
    assert sorted(token for _, token in held) == ["loud"] * 10 + ["quiet"] * 10


def test_any_size_enters_and_any_number_of_tokens_stays_within_a_bound() -> None:
    admission = AdmissionControl(ManualClock(), slots_max=20)
    assert admission.enter("first", "large", 1000 * SLOT_BYTES)
    assert not admission.enter("second", "large", 0)
    assert sum(admission.enter(number, number, 0) for number in range(1000)) == (OVERBOOKING - 1) * 20


async def test_refusals_take_turns_and_none_is_forgotten() -> None:
    clock = ManualClock()
    admission = AdmissionControl(clock, slots_max=1)
    refusals = [asyncio.create_task(admission.refusal()) for _ in range(2 + 3 * REFUSALS_COUNT)]
    await refusals.pop(0)
    gone = refusals.pop(0)
    gone.cancel()
    await asyncio.wait([gone])
    while refusals:
        assert not any(each.done() for each in refusals)
        clock.now_ms += REFUSALS_MS
        clock.run_due()
        await asyncio.gather(*(refusals.pop(0) for _ in range(REFUSALS_COUNT)))
    clock.now_ms += REFUSALS_MS
    clock.run_due()
    assert clock.live_count == 0
