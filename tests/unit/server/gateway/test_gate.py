"""Heavy requests: how many work in one turn, who waits, who is refused."""

import asyncio
from collections import Counter

import pytest

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.clock import LoopClock
from falconq_cluster.server.gateway.http.gate import LoadGate
from tests.unit.server.gateway.rig import Rig, running_gateway, until

JSON = {"Content-Type": "application/json"}


def make_gate(units: int) -> tuple[LoadGate, LoopClock]:
    clock = LoopClock(asyncio.get_running_loop())
    return LoadGate(clock, units=units), clock


class Turns:
    """Counts the turns of the loop, and what happened in each."""

    def __init__(self) -> None:
        self.number = 0
        self.worked: Counter[int] = Counter()
        asyncio.get_running_loop().call_soon(self._next)

    def _next(self) -> None:
        self.number += 1
        asyncio.get_running_loop().call_soon(self._next)

    async def work(self) -> None:
        self.worked[self.number] += 1


async def test_no_more_units_work_in_one_turn_than_there_are() -> None:
    gate, clock = make_gate(8)
    turns = Turns()

    async def one(units: int) -> None:
        async with gate.passed(units, deadline_ms=clock.monotonic_ms() + 60_000):
            turns.worked[turns.number] += min(units, 8)

    await asyncio.gather(*(one(1 + number % 5) for number in range(60)), one(100))
    assert max(turns.worked.values()) <= 8
    assert sum(turns.worked.values()) == 60 * 3 + 8


async def test_who_came_first_goes_first_also_when_less_would_fit() -> None:
    gate, clock = make_gate(4)
    order: list[int] = []

    async def one(units: int) -> None:
        async with gate.passed(units, deadline_ms=clock.monotonic_ms() + 60_000):
            order.append(units)
            await asyncio.sleep(0)

    await asyncio.gather(one(3), one(4), one(1), one(2))
    assert order == [3, 4, 1, 2]


async def test_who_waits_beyond_its_deadline_is_refused_and_leaves_the_gate_to_others() -> None:
    gate, clock = make_gate(1)
    leave = asyncio.Event()

    async def hold() -> None:
        async with gate.passed(1, deadline_ms=clock.monotonic_ms() + 60_000):
            await leave.wait()

    holder = asyncio.create_task(hold())
    await asyncio.sleep(0)
    with pytest.raises(FalconQError, match="nothing was done"):
        async with gate.passed(1, deadline_ms=clock.monotonic_ms()):
            raise AssertionError
    given_up = asyncio.create_task(hold())
    await asyncio.sleep(0)
    given_up.cancel()
    leave.set()
    await asyncio.wait([holder, given_up])
    async with asyncio.timeout(60), gate.passed(1, deadline_ms=clock.monotonic_ms() + 60_000):
        pass


async def test_what_fails_inside_makes_room() -> None:
    gate, clock = make_gate(1)
    for _ in range(3):
        with pytest.raises(ZeroDivisionError):
            async with asyncio.timeout(60), gate.passed(1, deadline_ms=clock.monotonic_ms() + 60_000):
                raise ZeroDivisionError


@pytest.mark.parametrize(
    "path",
    [
        "/topic/orders/peek?batch=1000",
        "/v1/topics/orders/messages?max=1000",
        "/v1/topics?max=1000",
    ],
)
async def test_of_many_large_reads_that_come_together_one_works_in_a_turn(path: str) -> None:
    async with running_gateway() as rig:
        turns = Turns()
        rig.watch_reads(lambda: turns.worked.update([turns.number]))

        async def read() -> int:
            async with rig.session.get(rig.url + path) as response:
                await response.read()
                return response.status

        assert set(await asyncio.gather(*(read() for _ in range(60)))) == {200}
        assert sum(turns.worked.values()) == 60
        assert max(turns.worked.values()) == 1


async def post(rig: Rig, body: bytes) -> tuple[int, str, str]:
    url = f"{rig.url}/v1/topics/t/messages:batch"
    async with rig.session.post(url, data=body, headers=JSON) as response:
        return response.status, (await response.json()).get("code", ""), response.headers.get("Retry-After", "")


async def test_a_batch_for_which_there_is_no_room_is_refused_whole_before_it_is_read() -> None:
    async with running_gateway() as rig:
        node = rig.service.cluster.lead
        node.engine.proposer.promise(node.limits.waiting_operations_max, 0)
        assert await post(rig, b"this is no batch") == (429, "overloaded", "1")
        assert rig.service.asked_rooms == [0]
        node.engine.proposer.withdraw(1)
        assert (await post(rig, b'[{"message": 1}]'))[0] == 200
        assert rig.service.asked_rooms == [0, 0, len(b'[{"message": 1}]')]
        two_operations = b'[{"message": 1, "idempotencyKey": "a"}, {"message": 2, "priority": 1}]'
        assert await post(rig, two_operations) == (429, "overloaded", "1")


async def test_a_batch_that_queues_too_long_is_refused_unread(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("falconq_cluster.server.gateway.routes.batches.ADMITTED_BYTES", 20)
    async with running_gateway(publish_wait_ms_max=20) as rig:
        release = asyncio.Event()
        rig.service.hold = release.wait
        admitted = [asyncio.create_task(post(rig, b'[{"message": 1}]')) for _ in range(2)]
        await until(lambda: len(rig.service.requests) == 2)
        assert await post(rig, b"this is no batch") == (429, "overloaded", "1")
        release.set()
        assert [status for status, _, _ in await asyncio.gather(*admitted)] == [200] * 2


async def test_batches_wait_for_those_on_their_way_and_single_publishes_do_not(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("falconq_cluster.server.gateway.routes.batches.IN_FLIGHT_UNITS", 1)
    async with running_gateway(publish_wait_ms_max=0) as rig:
        release = asyncio.Event()
        rig.service.hold = release.wait  # type: ignore[assignment]
        batches = [asyncio.create_task(post(rig, b'[{"message": 1}, {"message": 2}]')) for _ in range(3)]
        await until(lambda: len(rig.service.asked_rooms) == 6 and len(rig.service.requests) == 1)
        single = asyncio.create_task(rig.session.post(f"{rig.url}/topic/t/publish", json={"message": 3}))
        await until(lambda: len(rig.service.requests) == 2)
        release.set()
        assert [status for status, _, _ in await asyncio.gather(*batches)] == [200] * 3
        (await single).release()


async def test_a_scrape_leaves_the_loop_to_others_between_its_parts() -> None:
    async with running_gateway() as rig:
        scraped = asyncio.create_task(rig.session.get(f"{rig.url}/metrics"))
        turns = Turns()
        rig.metrics.before_scrape(lambda: turns.worked.update([turns.number]))
        async with await scraped as response:
            text = await response.text()
        (started,) = turns.worked
        assert turns.number - started > text.count("# HELP") // 2  # A counter has two, with when it was made.
