"""The judge's clients record a request as failed only if it can't have had an effect."""

import asyncio

import pytest

from chaos.clients.workloads import Clients
from chaos.judge.history import HistoryWriter


@pytest.mark.parametrize("method", ["GET", "PUT", "DELETE", "POST"])
async def test_a_request_that_a_node_read_before_it_died_has_an_unknown_outcome(tmp_path, method):
    async def answer_once_and_die(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
        await reader.readuntil(b"\r\n\r\n")
        server.close()
        writer.close()

    async with await asyncio.start_server(answer_once_and_die, "127.0.0.1", 0) as server:
        with HistoryWriter(tmp_path / "history") as history:
            clients = Clients({"n1": f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"}, history, seed=1)
            clients.open()
            outcomes = [(await clients.request(method, "n1", "/v1/topics/t"))[0] for _ in range(3)]
            await clients.close()
    assert outcomes == ["ok", "unknown", "fail"]
