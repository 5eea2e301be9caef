"""Requests that become ready together share the loop's iterations, whatever they have waited for."""

import asyncio
import itertools
import re
import socket
import struct
from collections import Counter
from contextvars import Context, ContextVar

import pytest

from falconq_cluster.server.broker.api.work_budget import WorkBudget
from falconq_cluster.server.broker.pacing import paced
from falconq_cluster.server.clock import LoopClock
from tests.unit.server.gateway.rig import exchange, request, running_gateway, until
from tests.unit.server.gateway.test_gate import Turns

MS = 1_000_000


class Work:
    """Work that takes the time that it claims, on the clock of a budget of 10 ms."""

    def __init__(self, budget=None):
        self.budget = budget or WorkBudget(LoopClock(asyncio.get_running_loop()), 10)
        self.budget.now_ns = lambda: self._now_ns
        self._now_ns, self._turns = 0, Turns()
        self.ms_by_turn = Counter()
        self.done = []

    def take(self, ms, name=None):
        self._now_ns += ms * MS
        self.ms_by_turn[self._turns.number] += ms
        self.done.append(name)


async def test_pieces_beyond_the_budget_run_in_later_iterations_and_in_order():
    work = Work()
    for number in range(30):
        work.budget.run("reads", work.take, 4, number)
    await until(lambda: len(work.done) == 30)
    assert work.done == list(range(30))
    assert set(work.ms_by_turn.values()) == {12}


async def test_cheap_pieces_do_not_wait_for_all_slow_ones_and_do_not_starve_them():
    work = Work()
    for _ in range(50):
        work.budget.run("reads", work.take, 20, "read")
    for _ in range(60):
        work.budget.run("publishes", work.take, 1, "publish")
    await until(lambda: len(work.done) == 110)
    last_publish = max(at for at, name in enumerate(work.done) if name == "publish")
    assert work.done[:last_publish].count("read") == 4


async def test_a_slow_piece_that_always_comes_back_does_not_starve_others():
    work = Work()

    def slow():
        work.take(20, "slow")
        if len(work.done) < 30:
            work.budget.defer("slow", slow)

    work.budget.run("slow", slow)
    for _ in range(5):
        work.budget.run("cheap", work.take, 1, "cheap")
    await until(lambda: len(work.done) >= 30)
    assert work.done[:7].count("cheap") == 5


async def test_a_piece_that_fails_does_not_hold_up_the_others():
    work, failures = Work(), []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: failures.append(context["exception"]))
    work.budget.defer("reads", lambda: 1 // 0)
    work.budget.defer("reads", lambda: work.take(1))
    await until(lambda: work.done)
    assert [type(each) for each in failures] == [ZeroDivisionError]


@pytest.mark.parametrize("fails", [False, True])
async def test_handlers_that_resume_from_one_event_keep_the_budget(fails):
    work, confirmed = Work(), asyncio.get_running_loop().create_future()

    async def handler(number):
        async with asyncio.timeout(60):  # This needs the handler's own task.
            try:
                await confirmed
            finally:
                work.take(4)
        return number

    async def serve(number):
        return await paced(work.budget, "reads", handler(number))

    results = asyncio.gather(*map(serve, range(300)), return_exceptions=True)
    await asyncio.sleep(0)
    error = LookupError()
    confirmed.set_exception(error) if fails else confirmed.set_result(None)
    assert await results == ([error] * 300 if fails else list(range(300)))
    assert max(work.ms_by_turn.values()) == 12


async def test_a_cancellation_does_not_wait_for_the_budget():
    work, ended = Work(), []

    async def handler(name):
        try:
            await (asyncio.Event().wait() if name == "waiting" else asyncio.sleep(0))
            ended.append("not cancelled")
        finally:
            ended.append(name)

    async def serve(name):
        await paced(work.budget, "pulls", handler(name))

    tasks = [asyncio.create_task(serve(name)) for name in ("waiting", "ready")]
    await asyncio.sleep(0)
    for _ in range(10):
        work.budget.run("pulls", work.take, 20)
    await asyncio.sleep(0)
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    assert sorted(ended) == ["ready", "waiting"]
    assert len(work.done) < 10
    await until(lambda: not work.budget.is_spent)


@pytest.mark.parametrize("has_lane", [True, False])
@pytest.mark.parametrize("path", ["/topic/orders/peek?batch=1", "/v1/topics?max=1"])
async def test_requests_that_arrive_together_keep_the_budget(path, has_lane):
    async with running_gateway(has_lane=has_lane, heavy_requests_max=1000) as rig:
        work = Work(rig.service.work)
        rig.watch_reads(lambda: work.take(10))
        data = request("GET", path, Connection="close")
        responses = await asyncio.gather(*(exchange(rig.address, data) for _ in range(60)))
        assert {response[:12] for response in responses} == {b"HTTP/1.1 200"}
        assert len(work.done) == 60
        assert max(work.ms_by_turn.values()) <= 20


async def test_pipelined_requests_keep_their_order_while_the_budget_is_always_spent():
    async with running_gateway() as rig:
        rig.service.work.now_ns = itertools.count(step=20 * MS).__next__
        json = {"Content_Type": "application/json"}
        publishes = [request("POST", "/v1/topics/t/messages", b'{"message": %d}' % each, **json) for each in range(5)]
        large = request("POST", "/v1/topics/t/messages", b'{"message": "%b"}' % (b"x" * 200_000), **json)
        data = b"".join([*publishes, large, request("GET", "/livez", Connection="close")])
        for responses in await asyncio.gather(*(exchange(rig.address, data) for _ in range(4))):
            assert re.findall(rb"HTTP/1.1 (\d+)", responses) == [b"201"] * 6 + [b"200"]


async def test_a_request_whose_client_has_left_while_it_waited_is_not_begun():
    async with running_gateway() as rig:
        work, has_left = Work(rig.service.work), False
        reads = []
        rig.watch_reads(lambda: reads.append(None))
        _, writer = await asyncio.open_connection(rig.address.host, rig.address.port)
        await until(lambda: rig.gateway.connections_count == 1)
        for _ in range(1000):  # These go before the request, because they are of its kind.
            work.budget.defer("peek", lambda: has_left or work.take(20))
        writer.write(request("GET", "/topic/orders/peek?batch=1"))
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        await until(lambda: len(work.done) > 10)
        writer.transport.abort()
        await until(lambda: not rig.gateway.connections_count)
        has_left = True
        await until(lambda: not work.budget.is_spent)
        assert (reads, rig.gateway.inflight_count) == ([], 0)


async def test_scrapes_that_wait_together_share_one_reading_of_the_metrics():
    async with running_gateway() as rig:
        readings = []

        def update():
            readings.append(None)
            while rig.gateway.inflight_count < 20 and len(readings) == 1:
                yield

        rig.metrics.before_scrape(update)
        data = request("GET", "/metrics", Connection="close")
        responses = await asyncio.gather(*(exchange(rig.address, data) for _ in range(20)))
        assert all(b"falconq_http" in response for response in responses)
        assert len(readings) == 2


async def test_a_piece_that_waited_for_its_turn_runs_in_the_context_of_its_task():
    """The audit log sets a variable in one piece of a request, and resets it in a later one."""
    work, variable = Work(), ContextVar("variable")

    async def handler():
        token = variable.set(1)
        await asyncio.sleep(0)
        variable.reset(token)
        return variable.get(None)

    async def request():
        return await paced(work.budget, "kind", handler())

    work.budget.is_spent = True
    assert await asyncio.create_task(request(), context=Context()) is None
