"""The requests of all connections share `request_buffer_bytes_max`."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from tests.unit.server.gateway.rig import exchange, running_gateway, until

MIB = 1 << 20
CLOSING = b"GET /livez HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n"
both_parsers = pytest.mark.parametrize("has_lane", [True, False], ids=["lane", "aiohttp"])


def publish(size):
    body = b'{"message":"%b"}' % (b"x" * size)
    return b"POST /topic/t/publish HTTP/1.1\r\nHost: h\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)


@asynccontextmanager
async def connected(rig, data):
    reader, writer = await asyncio.open_connection(rig.address.host, rig.address.port)
    try:
        writer.write(data)
        async with asyncio.timeout(60):
            yield reader, writer
    finally:
        writer.transport.abort()


async def response_of(reader):
    head = await reader.readuntil(b"\r\n\r\n")
    return head + await reader.readexactly(int(head.partition(b"Content-Length: ")[2].partition(b"\r")[0]))


@both_parsers
async def test_a_request_beyond_the_budget_gets_429_and_small_ones_are_served(has_lane):
    async with running_gateway(request_buffer_bytes_max=MIB, has_lane=has_lane) as rig:
        budget = rig.gateway.request_budget
        budget.hold(other := object(), MIB)
        async with connected(rig, publish(500_000)) as (reader, _):
            refusal = await response_of(reader)
        assert refusal.startswith(b"HTTP/1.1 429 ")
        assert all(part in refusal for part in (b"request_buffer_bytes_max", b"Retry-After", b"Connection: close"))
        assert not rig.service.requests
        assert (await exchange(rig.address, publish(100) + CLOSING)).startswith(b"HTTP/1.1 200 ")
        budget.hold(other, 0)
        await until(lambda: budget.held_bytes == 0)


@pytest.mark.slow
@both_parsers
async def test_a_stalled_request_gives_way_and_is_never_completed(has_lane):
    async with running_gateway(request_buffer_bytes_max=MIB, request_timeout_ms=60_000, has_lane=has_lane) as rig:
        request = publish(800_000)
        async with connected(rig, request[:-1]) as (reader, writer):
            await until(lambda: rig.gateway.request_budget.held_bytes >= 800_000)
            while not rig.service.requests:
                async with connected(rig, request) as (other, _):
                    await response_of(other)
            writer.write(request[-1:])
            assert (await response_of(reader)).startswith(b"HTTP/1.1 429 ")
        assert len(rig.service.requests) == 1


@both_parsers
async def test_one_request_may_exceed_a_small_budget(has_lane):
    async with running_gateway(request_buffer_bytes_max=100_000, has_lane=has_lane) as rig:
        assert (await exchange(rig.address, publish(900_000) + CLOSING)).startswith(b"HTTP/1.1 200 ")


@pytest.mark.parametrize(
    "sent",
    [
        publish(300_000),
        publish(5000) * 40,
        b"GET /livez HTTP/1.1\r\nHost: h\r\nContent-Length: 900000\r\n\r\n" + bytes(900_000),
        b"GET /livez HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n" + b"1\r\nx\r\n" * 9000 + b"0\r\n\r\n",
    ],
    ids=["large", "pipelined", "ignored", "chunked"],
)
@both_parsers
async def test_an_idle_connection_holds_nothing_of_its_requests(has_lane, sent):
    async with running_gateway(has_lane=has_lane) as rig, connected(rig, b"") as (reader, writer):
        for _ in range(3):
            writer.write(sent)
            for _ in range(sent.count(b" HTTP/1.1")):
                assert (await response_of(reader)).startswith(b"HTTP/1.1 200 ")
            await writer.drain()
            await until(lambda: rig.gateway.request_budget.held_bytes == 0)


async def test_a_head_that_begins_behind_an_answered_request_stays_counted():
    begun = b"GET /livez HTTP/1.1\r\n" + (b"A: " + b"x" * 8000 + b"\r\n") * 5
    sent = b"GET /livez HTTP/1.1\r\nHost: h\r\n\r\n" + begun
    async with running_gateway() as rig, connected(rig, sent) as (reader, _):
        await response_of(reader)
        await until(lambda: rig.gateway.inflight_count == 0 and rig.gateway.request_budget.held_bytes >= len(begun))


async def test_a_connection_closes_if_there_is_no_room_to_keep_its_large_head():
    request = b"GET /livez HTTP/1.1\r\nHost: h\r\n" + (b"A: " + b"x" * 8000 + b"\r\n") * 10 + b"\r\n"
    async with running_gateway(request_buffer_bytes_max=MIB) as rig, connected(rig, request) as (first, _):
        assert b"Connection: close" not in await response_of(first)
        assert b"Connection: close" in await exchange(rig.address, request)


async def test_large_bodies_take_turns_and_are_not_refused(monkeypatch):
    monkeypatch.setattr("falconq_cluster.server.gateway.http.lane.BODY_WAIT_SECONDS", 60)
    async with running_gateway(request_buffer_bytes_max=16 * MIB) as rig:

        async def status():
            async with connected(rig, publish(1_000_000)) as (reader, _):
                return (await response_of(reader))[9:12]

        assert set(await asyncio.gather(*(status() for _ in range(24)))) == {b"200"}
