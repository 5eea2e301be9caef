"""Connections: keep-alive, limits, clients that go away, and the drain."""

import asyncio
import errno
import socket
from typing import Any

import aiohttp
import pytest
import uvloop

from falconq_cluster.server.gateway.http import connections
from falconq_cluster.server.gateway.http.connections import SPARE_PLACES
from tests.unit.server.gateway.rig import Rig, exchange, running_gateway, until

GET_TOPICS = b"GET /topics HTTP/1.1\r\nHost: h\r\n"
GET_LIVEZ = b"GET /livez HTTP/1.1\r\nHost: h\r\n\r\n"


async def test_requests_in_a_row_are_answered_in_order_on_one_connection(rig: Rig) -> None:
    answer = await exchange(
        rig.address,
        GET_TOPICS + b"\r\nGET /livez HTTP/1.1\r\nHost: h\r\n\r\n" + GET_TOPICS + b"Connection: close\r\n\r\n",
    )
    assert answer.count(b"HTTP/1.1 200 OK") == 3
    assert answer.index(b'"topics"') < answer.index(b'"live"') < answer.rindex(b'"topics"')
    assert answer.count(b"\r\nConnection: close") == 1


async def test_an_old_client_is_answered_and_keeps_its_connection_only_if_it_asks(rig: Rig) -> None:
    plain = await exchange(rig.address, b"GET /livez HTTP/1.0\r\n\r\n")
    assert b"\r\nConnection: close" in plain
    reader, writer = await asyncio.open_connection(rig.address.host, rig.address.port)
    for _ in range(2):
        writer.write(b"GET /livez HTTP/1.0\r\nConnection: keep-alive\r\n\r\n")
        head = await reader.readuntil(b"\r\n\r\n")
        assert b"Connection: keep-alive" in head
        await reader.readexactly(len(b'{"live":true}'))
    writer.close()
    await writer.wait_closed()


async def test_a_client_that_goes_away_cancels_its_own_wait(rig: Rig) -> None:
    rig.service.hold = asyncio.Event().wait  # type: ignore[assignment]
    _, writer = await asyncio.open_connection(rig.address.host, rig.address.port)
    writer.write(b"GET /topic/t/consume?consumerID=c HTTP/1.1\r\nHost: h\r\n\r\n")
    await until(lambda: len(rig.service.requests) == 1)
    writer.transport.abort()
    await until(lambda: rig.service.cancelled_count == 1)
    async with rig.session.get(f"{rig.url}/livez") as response:
        assert response.status == 200


async def test_beyond_the_limit_of_connections_probes_are_answered_and_all_else_is_refused() -> None:
    async with running_gateway(connections_max=1) as rig:
        _, first = await asyncio.open_connection(rig.address.host, rig.address.port)
        for probe in (b"/livez", b"/readyz", b"/v1/health/quorum-critical", b"/metrics"):
            answer = await exchange(rig.address, b"GET " + probe + b" HTTP/1.1\r\nHost: h\r\n\r\n")
            assert answer.startswith(b"HTTP/1.1 200 OK")
            assert b"\r\nConnection: close" in answer
        answer = await exchange(rig.address, GET_TOPICS + b"\r\n")
        assert answer.startswith(b"HTTP/1.1 503 Service Unavailable")
        assert b'"code":"too_many_connections"' in answer
        assert b"Retry-After" in answer
        first.close()
        await first.wait_closed()
        await until(lambda: rig.gateway.connections_count == 0)
        assert (await exchange(rig.address, GET_TOPICS + b"Connection: close\r\n\r\n")).startswith(b"HTTP/1.1 200")


async def test_of_the_connections_beyond_the_limit_the_oldest_silent_one_gives_way_to_a_probe() -> None:
    async with running_gateway(connections_max=1) as rig:
        silent = [await asyncio.open_connection(rig.address.host, rig.address.port) for _ in range(1 + SPARE_PLACES)]
        await until(lambda: rig.gateway.connections_count == 1 + SPARE_PLACES)
        assert (await exchange(rig.address, GET_LIVEZ)).startswith(b"HTTP/1.1 200 OK")
        assert await silent[1][0].read() == b""
        silent[0][1].write(GET_TOPICS + b"\r\n")
        assert (await silent[0][0].readline()).startswith(b"HTTP/1.1 200 OK")
        for _, writer in silent:
            writer.close()
            await writer.wait_closed()


async def test_a_connection_beyond_the_limit_that_asks_for_nothing_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "SPARE_SECONDS", 0.05)
    async with running_gateway(connections_max=1) as rig:
        _, first = await asyncio.open_connection(rig.address.host, rig.address.port)
        assert await exchange(rig.address, b"GET /live") == b""
        first.close()
        await first.wait_closed()


def test_many_connections_that_come_together_are_accepted_in_a_few_turns_of_the_loop() -> None:
    async def turns() -> int:
        async with running_gateway() as rig:
            clients = [socket.create_connection((rig.address.host, rig.address.port)) for _ in range(64)]
            count = 0
            while rig.gateway.connections_count < len(clients):
                await asyncio.sleep(0)
                count += 1
            for client in clients:
                client.close()
            return count

    # The loop of a node: its own servers accept one connection a turn.
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        assert runner.run(turns()) < 10


async def test_without_files_left_accepting_goes_on_when_there_are_some_again(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    failures = [OSError(errno.EMFILE, "Too many open files"), OSError(errno.ENFILE, "Too many open files")]
    accept = socket.socket.accept

    def failing(self: socket.socket) -> Any:
        if failures:
            raise failures.pop()
        return accept(self)

    monkeypatch.setattr(socket.socket, "accept", failing)
    assert (await exchange(rig.address, GET_TOPICS + b"Connection: close\r\n\r\n")).startswith(b"HTTP/1.1 200 OK")
    assert failures == []


async def test_an_idle_connection_is_closed_in_time() -> None:
    async with running_gateway(keepalive_ms=50) as rig:
        answer = await exchange(rig.address, GET_TOPICS + b"\r\n")
        assert answer.startswith(b"HTTP/1.1 200 OK")
        assert await exchange(rig.address, b"GET /topics HT") == b""


async def test_a_drain_finishes_what_was_asked_and_takes_nothing_new(rig: Rig) -> None:
    release = asyncio.Event()
    rig.service.hold = release.wait  # type: ignore[assignment]
    idle = await asyncio.open_connection(rig.address.host, rig.address.port)
    asked = asyncio.create_task(
        exchange(rig.address, b'POST /topic/t/publish HTTP/1.1\r\nHost: h\r\nContent-Length: 13\r\n\r\n{"message":1}')
    )
    await until(lambda: len(rig.service.requests) == 1)
    drain = asyncio.create_task(rig.gateway.drain(5000))
    assert await idle[0].read() == b""
    with pytest.raises(aiohttp.ClientConnectorError):
        await rig.session.get(f"{rig.url}/livez")
    assert not drain.done()
    assert rig.service._is_ending
    release.set()
    answer = await asked
    assert answer.startswith(b"HTTP/1.1 200 OK")
    assert b"\r\nConnection: close" in answer
    await drain
    idle[1].close()
    await idle[1].wait_closed()


async def test_a_drain_lets_a_body_that_is_under_way_arrive(rig: Rig) -> None:
    reader, writer = await asyncio.open_connection(rig.address.host, rig.address.port)
    writer.write(b'POST /topic/t/publish HTTP/1.1\r\nHost: h\r\nContent-Length: 13\r\n\r\n{"mess')
    await until(lambda: rig.gateway.inflight_count == 1)
    drain = asyncio.create_task(rig.gateway.drain(5000))
    await asyncio.sleep(0)
    writer.write(b'age":1}')
    assert (await reader.read()).startswith(b"HTTP/1.1 200 OK")
    await drain
    writer.close()
    await writer.wait_closed()


async def test_a_drain_ends_in_time_when_a_request_does_not(rig: Rig) -> None:
    rig.service.hold = asyncio.Event().wait  # type: ignore[assignment]
    asked = asyncio.create_task(exchange(rig.address, b"GET /topic/t/peek HTTP/1.1\r\nHost: h\r\n\r\n"))
    await until(lambda: len(rig.service.requests) == 1)
    async with asyncio.timeout(60):
        await rig.gateway.drain(50)
    assert rig.service.cancelled_count == 1
    await asyncio.wait([asked])
    assert asked.exception() is not None or asked.result() == b""
