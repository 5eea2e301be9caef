"""Clients that do not read: what waits for them is bounded, and they are cut off."""

import asyncio
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

from prometheus_client.samples import Sample

from falconq_cluster.server.broker.api.pulls import PullRequest
from falconq_cluster.server.telemetry.collectors import Tallies
from tests.unit.server.gateway.rig import Rig, exchange, running_gateway, until

MIB = 1 << 20
PEEK = b"GET /topic/orders/peek?batch=2 HTTP/1.1\r\nHost: h\r\n\r\n"
CONSUME = b"GET /topic/orders/consume?consumerID=c HTTP/1.1\r\nHost: h\r\n\r\n"
PUBLISH = b'POST /topic/t/publish HTTP/1.1\r\nHost: h\r\nContent-Length: 13\r\n\r\n{"message":1}'
CLOSING = b"GET /livez HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n"


@asynccontextmanager
async def with_large_responses(**limits: int) -> AsyncIterator[Rig]:
    """A gateway whose peeks have more than 4 MiB, which no socket's buffer takes."""
    async with running_gateway(pull_bytes_max=5 * MIB, **limits) as rig:
        for _ in range(2):
            rig.service.store(b'"' + b"x" * (2 * MIB) + b'"')
        yield rig


@contextmanager
def silent_clients(rig: Rig, count: int, request: bytes) -> Iterator[list[socket.socket]]:
    """Clients that have sent the request and never read."""
    clients = []
    try:
        for _ in range(count):
            client = socket.socket()
            client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            client.connect((rig.address.host, rig.address.port))
            client.sendall(request)
            client.setblocking(False)
            clients.append(client)
        yield clients
    finally:
        for client in clients:
            client.close()


async def all_answered(rig: Rig, count: int) -> None:
    """Waits until so many requests were answered, read or not."""
    counted = rig.metrics.http_requests
    await until(lambda: sum(sample.value for sample in answered(counted)) >= count)


def answered(counter: Tallies) -> list[Sample]:
    return [sample for metric in counter.collect() for sample in metric.samples if sample.name.endswith("_total")]


async def test_bytes_that_wait_for_clients_are_bounded_and_then_large_reads_are_refused() -> None:
    async with with_large_responses(unread_bytes_max=8 * MIB, request_timeout_ms=60_000) as rig:
        with silent_clients(rig, 20, PEEK):
            await all_answered(rig, 20)
            assert 8 * MIB <= rig.gateway.unread_bytes <= 2 * 8 * MIB
            assert len(rig.service.requests) < 20
            # What waits to be read is in progress.
            assert 0 < rig.gateway.inflight_count <= len(rig.service.requests)
            answer = await exchange(rig.address, PEEK + CLOSING)
            assert answer.startswith(b"HTTP/1.1 429 ")
            assert b"unread_bytes_max" in answer
            assert b"Retry-After" in answer
            assert (await exchange(rig.address, PUBLISH + CLOSING)).startswith(b"HTTP/1.1 200 OK")
        await until(lambda: rig.gateway.unread_bytes == 0)


async def test_reads_that_were_admitted_together_build_no_response_beyond_the_budget() -> None:
    async with with_large_responses(unread_bytes_max=8 * MIB, request_timeout_ms=60_000) as rig:
        barrier = asyncio.Barrier(20)
        rig.service.confirm_read = lambda _deadline_ms: barrier.wait()
        with silent_clients(rig, 20, PEEK.replace(b"peek?", b"peek?consistency=linearizable&")):
            await all_answered(rig, 20)
            assert len(rig.service.requests) == 2


async def test_long_polls_that_began_before_leave_no_more_than_twice_the_bytes() -> None:
    async with with_large_responses(unread_bytes_max=8 * MIB, request_timeout_ms=60_000) as rig:
        # The broker itself would keep these polls waiting for room, so its part is replaced.
        consume = PullRequest(topic="orders", consumer="c", count=2, is_consume=True, deadline_ms=60_000)
        taken = await rig.service.pull(consume)
        barrier = asyncio.Barrier(20)

        async def pull_together(_request: PullRequest) -> object:
            await barrier.wait()
            return taken

        rig.service.pull = pull_together
        with silent_clients(rig, 20, CONSUME):
            await all_answered(rig, 20)
            assert 8 * MIB <= rig.gateway.unread_bytes <= 2 * 8 * MIB


async def test_a_client_that_takes_nothing_is_cut_off_and_what_waited_for_it_is_let_go() -> None:
    async with with_large_responses(request_timeout_ms=100) as rig:
        with silent_clients(rig, 3, PEEK):
            await all_answered(rig, 3)
            await until(lambda: rig.gateway.unread_bytes > 0)
            await until(lambda: rig.gateway.connections_count == 0)
            assert (rig.gateway.unread_bytes, rig.gateway.inflight_count) == (0, 0)


async def test_a_client_that_reads_slowly_gets_its_answer_whole() -> None:
    async with with_large_responses(request_timeout_ms=300) as rig:
        with silent_clients(rig, 1, PEEK + CLOSING) as (client,):
            await all_answered(rig, 1)
            await until(lambda: rig.gateway.unread_bytes > 0)
            received = 0
            while data := await asyncio.get_running_loop().sock_recv(client, 262_144):
                received += len(data)
            assert received > 4 * MIB


async def test_small_answers_that_nobody_reads_stop_the_connection_from_asking_more() -> None:
    async with running_gateway(request_timeout_ms=60_000) as rig:
        rig.service.store(b'"' + b"x" * 10_000 + b'"')
        with silent_clients(rig, 1, b"") as (client,):
            sent = 0
            while sent < 20_000 and rig.gateway.unread_bytes == 0:
                try:
                    client.send(PEEK * 50)
                except BlockingIOError:
                    await asyncio.sleep(0)
                sent += 50
                await asyncio.sleep(0)
            await until(lambda: rig.gateway.unread_bytes > 0)
            asked = len(rig.service.requests)
            for _ in range(100):
                await asyncio.sleep(0)
            assert len(rig.service.requests) == asked
