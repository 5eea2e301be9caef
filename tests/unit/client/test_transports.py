"""Requests of both clients as a server sees them."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from falconq_cluster.client import AsyncClient, Client, UnknownOutcome


class Server:
    """Answers each request with a published message, unless it has to be silent; counts what comes."""

    def __init__(self) -> None:
        self.connection_count = 0
        self.requests: list[str] = []
        self.tokens: list[str] = []
        self.is_silent = False

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connection_count += 1
        try:
            while head := await reader.readuntil(b"\r\n\r\n"):
                lines = head.decode().lower().split("\r\n")
                length = next((int(line.split(":")[1]) for line in lines if line.startswith("content-length:")), 0)
                await reader.readexactly(length)
                self.requests.append(lines[0])
                self.tokens += [line for line in lines if line.startswith("authorization:")]
                if self.is_silent:
                    continue
                body = json.dumps({"topic": "t", "count": 1}).encode()
                writer.write(b"HTTP/1.1 200 OK\r\nFalconQ-Node: n1\r\nContent-Length: %d\r\n\r\n" % len(body) + body)
        except asyncio.IncompleteReadError:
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
