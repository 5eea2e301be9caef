"""Requests of both clients as a server sees them."""

import asyncio
import ctypes
import json
import socket
import struct
import sys
import threading
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock, patch

import pytest

from falconq_cluster.client import AsyncClient, Client, UnknownOutcome, Unreachable
from falconq_cluster.client.calls import pulls
from falconq_cluster.client.connections import exchange, retries, silence
from falconq_cluster.client.connections.credentials import Credentials
from falconq_cluster.client.connections.exchange import Probe, Reply
from falconq_cluster.client.connections.nodes import Nodes
from falconq_cluster.client.connections.probes import LIVE
from falconq_cluster.client.connections.transport import Transport
from falconq_cluster.server.shards.transport.links import Contact, Link
from tests.clients.balancer import balancer
from tests.clients.workers.link import link
from tests.cluster.support.waiting import wait_for


class Server:
    """Answers each request with a published message, unless it has to be silent; counts what comes."""

    def __init__(self) -> None:
        self.connection_count = 0
        self.requests: list[str] = []
        self.tokens: list[str] = []
        self.is_silent = False
        self.padding = ""
        self.sockets: list[Any] = []
        self.together: asyncio.Barrier | None = None

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connection_count += 1
        self.sockets.append(writer.get_extra_info("socket"))
        try:
            while head := await reader.readuntil(b"\r\n\r\n"):
                lines = head.decode().lower().split("\r\n")
                length = next((int(line.split(":")[1]) for line in lines if line.startswith("content-length:")), 0)
                await reader.readexactly(length)
                if "/livez" not in lines[0]:
                    self.requests.append(lines[0])
                self.tokens += [line for line in lines if line.startswith("authorization:")]
                if self.together is not None:
                    await self.together.wait()
                if self.is_silent:
                    continue
                body = json.dumps({"topic": "t", "count": 1, "padding": self.padding}).encode()
                writer.write(b"HTTP/1.1 200 OK\r\nFalconQ-Node: n1\r\nContent-Length: %d\r\n\r\n" % len(body) + body)
        except asyncio.IncompleteReadError, ConnectionResetError:
            pass
        finally:
            writer.close()


@asynccontextmanager
async def serving() -> AsyncIterator[tuple[Server, str]]:
    server = Server()
    listening = await asyncio.start_server(server.serve, "127.0.0.1", 0)
    port = listening.sockets[0].getsockname()[1]
    try:
        yield server, f"http://127.0.0.1:{port}"
    finally:
        listening.close()


async def test_calls_are_sent_once_each_over_one_connection() -> None:
    async with serving() as (server, url):
        async with AsyncClient(url) as client:
            for _ in range(3):
                await client.publish("t", 1)
        assert (server.connection_count, len(server.requests)) == (1, 3)

        def publish() -> None:
            with Client(url) as client:
                for _ in range(3):
                    client.publish("t", 1)

        await asyncio.to_thread(publish)
        assert (server.connection_count, len(server.requests)) == (2, 6)


async def test_a_token_in_a_file_is_read_for_each_request(tmp_path: Path) -> None:
    file = tmp_path / "token"
    async with serving() as (server, url):

        def publish() -> None:
            with Client(url, token=file) as client:
                for token in ("c", "d"):
                    file.write_text(token)
                    client.publish("t", 1)

        async with AsyncClient(url, token=file) as client:
            for token in ("a\n", "b\nthe-old-one\n"):
                file.write_text(token)
                await client.publish("t", 1)
            await asyncio.to_thread(publish)
            assert server.tokens == [f"authorization: bearer {token}" for token in "abcd"]
        file.unlink()
        async with AsyncClient(url, token=file) as client:
            with pytest.raises(ValueError, match="can't be read: No such file"):
                await client.publish("t", 1)


async def test_a_node_that_is_silent_does_not_hold_up_a_call_beyond_its_deadline() -> None:
    async with serving() as (server, url):
        server.is_silent = True
        async with AsyncClient(url, timeout_s=0.1) as client:
            with pytest.raises(UnknownOutcome):
                await client.purge_topic("t")
        with Client(url, timeout_s=0.1) as plain, pytest.raises(UnknownOutcome):
            await asyncio.to_thread(plain.purge_topic, "t")
        assert len(server.requests) == 2


async def call(method: Any, *arguments: object) -> None:
    await (method(*arguments) if isinstance(method.__self__, AsyncClient) else asyncio.to_thread(method, *arguments))


async def publish_with(kind: type, url: str, message: object = 1, **options: object) -> None:
    if kind is AsyncClient:
        async with AsyncClient(url, **options) as client:
            await client.publish("t", message)
    else:
        with Client(url, **options) as plain:
            await asyncio.to_thread(plain.publish, "t", message)


async def test_a_request_whose_bytes_move_is_not_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retries, "TRY_S", 2.0)
    large = "x" * 5_000_000

    async def transfer(kind: type, *, is_upload: bool) -> int:
        async with serving() as (server, url):
            server.padding = "" if is_upload else large
            with link(int(url.rpartition(":")[2]), bits_per_second=16e6) as slow:
                await publish_with(kind, slow.url, large if is_upload else 1)
            return len(server.requests)

    cases = [transfer(kind, is_upload=is_upload) for kind in (Client, AsyncClient) for is_upload in (False, True)]
    assert await asyncio.gather(*cases) == [1] * 4


async def test_an_upload_goes_on_after_its_event_loop_was_blocked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retries, "TRY_S", 2.0)
    async with serving() as (server, url):
        with link(int(url.rpartition(":")[2]), bits_per_second=16e6) as slow:
            publishing = asyncio.create_task(publish_with(AsyncClient, slow.url, "x" * 3_000_000))
            await asyncio.sleep(0.2)
            time.sleep(2.1)  # noqa: ASYNC251
            await publishing
        assert len(server.requests) == 1


@pytest.mark.parametrize("kind", [Client, AsyncClient])
async def test_one_dead_connection_closes_the_other_idle_ones(kind: type, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retries, "TRY_S", 3600.0)
    monkeypatch.setattr(silence, "OVERDUE_S", 0.1)
    monkeypatch.setattr(silence, "SOLE_QUIET_S", 0.1)
    async with serving() as (server, url):
        with balancer([int(url.rpartition(":")[2])]) as nat:
            client = kind(nat.url, timeout_s=90)
            server.together = asyncio.Barrier(4)
            await asyncio.gather(*(call(client.purge_topic, "t") for _ in range(4)))
            server.together = None
            nat.forget()
            async with asyncio.timeout(60):
                await call(client.publish, "t", 1)
            await call(client.close)
        assert len(server.requests) == 5


def drop_all_packets(connected: Any) -> None:
    """Attaches a packet filter to the socket whose only instruction accepts no byte. Some kernels allow only root."""
    return_zero, so_attach_filter = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0)), 26
    connected.setsockopt(socket.SOL_SOCKET, so_attach_filter, struct.pack("HP", 1, ctypes.addressof(return_zero)))


def is_sending_to(accepted: Any) -> bool:
    """Returns whether Linux still has the other end of this connection, even if its process has closed it."""
    ends = f":{accepted.getpeername()[1]:04X} 0100007F:{accepted.getsockname()[1]:04X} "
    return ends in Path("/proc/net/tcp").read_text()


if sys.platform == "linux":

    @pytest.mark.parametrize("kind", [Client, AsyncClient])
    @pytest.mark.root
    async def test_a_pull_leaves_a_connection_whose_packets_get_lost(
        kind: type, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(retries, "TRY_S", 3600.0)
        monkeypatch.setattr(silence, "OVERDUE_S", 0.1)
        async with serving() as (server, url), asyncio.timeout(60):
            client = kind(url, timeout_s=90)
            await call(client.publish, "t", 1)
            drop_all_packets(server.sockets[0])
            await call(client.ask, replace(pulls.pull("t", "c", wait_ms=20_000), read=lambda _: None))
            await call(client.close)
            assert len(server.requests) == 2

    @pytest.mark.rule("P31")
    @pytest.mark.parametrize("kind", [Client, AsyncClient])
    @pytest.mark.root
    async def test_the_system_does_not_retransmit_a_deletion_after_its_retry(
        kind: type, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(silence, "OVERDUE_S", 0.1)
        async with serving() as (server, url), asyncio.timeout(60):
            client = kind(url, timeout_s=90)
            await call(client.publish, "t", 1)
            first = server.sockets[0]
            drop_all_packets(first)
            await call(client.ask, exchange.Call("DELETE", "/v1/topics/t", lambda _: None))
            assert not is_sending_to(first)
            await call(client.close)

    @pytest.mark.rule("P31")
    @pytest.mark.root
    async def test_the_system_does_not_retransmit_the_request_of_a_cancelled_call() -> None:
        async with serving() as (server, url), asyncio.timeout(60), AsyncClient(url, timeout_s=90) as client:
            await client.publish("t", 1)
            first = server.sockets[0]
            drop_all_packets(first)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(client.ask(exchange.Call("DELETE", "/v1/topics/t", lambda _: None)), 0.5)
            await asyncio.to_thread(wait_for, "the connection is gone", lambda: not is_sending_to(first), timeout=20)

    @pytest.mark.rule("P31")
    @pytest.mark.root
    async def test_the_system_does_not_retransmit_a_relayed_request_whose_link_was_closed() -> None:
        with socket.create_server(("127.0.0.1", 0)) as listening:
            loop, relaying = asyncio.get_running_loop(), Link(Contact("127.0.0.1:1"))
            relaying._dialler, relaying._reader, ended = MagicMock(tls=None), None, loop.create_future()
            with patch.object(relaying, "_opening", MagicMock()):  # A link accepts a connection only while it opens.
                await loop.create_connection(lambda: relaying, *listening.getsockname())
            with listening.accept()[0] as accepted:
                drop_all_packets(accepted)
                relaying.send(b"a deletion", lambda _, response: ended.set_result(response))
                relaying.close()
                assert await asyncio.wait_for(ended, 60) is None
                assert not is_sending_to(accepted)


async def test_a_response_that_arrived_while_the_event_loop_was_blocked_is_read() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        listening.setblocking(False)
        loop = asyncio.get_running_loop()
        async with AsyncClient(f"http://127.0.0.1:{listening.getsockname()[1]}", timeout_s=1) as client:
            purging = asyncio.create_task(client.purge_topic("t"))
            with (await loop.sock_accept(listening))[0] as connection:
                await loop.sock_recv(connection, 65_536)
                connection.send(b'HTTP/1.1 200 OK\r\nFalconQ-Node: n1\r\nContent-Length: 12\r\n\r\n{"count": 7}')
                time.sleep(1.1)  # noqa: ASYNC251
                assert await purging == 7


@pytest.mark.parametrize("kind", [Client, AsyncClient])
async def test_a_token_function_is_called_again_after_it_fails_and_cannot_outlast_the_deadline(kind: type) -> None:
    tokens, never = [None, "a"], threading.Event()
    async with serving() as (server, url):
        await publish_with(kind, url, token=lambda: tokens.pop(0))
        assert server.tokens == ["authorization: bearer a"]
        with pytest.raises(Unreachable, match="token function did not return"):
            await publish_with(kind, url, token=never.wait, timeout_s=0.1)
        never.set()
        assert len(server.requests) == 1
    with pytest.raises(TypeError, match="must be a plain one"):
        kind(url, token=asyncio.sleep)


def test_a_probe_that_outlasts_its_client_leaves_no_connection(monkeypatch) -> None:
    connection = Mock(request=lambda *_, **__: Reply(200, {}, b""))
    closed = Transport(Nodes("http://a", now=time.monotonic, chance=lambda: 0.0), Credentials(None, None), direct=False)
    monkeypatch.setattr(closed, "_connect", lambda *_: connection)
    closed.close()
    closed._probe(Probe.of(closed.nodes.all[0], LIVE, 1.0))
    connection.close.assert_called_once()
