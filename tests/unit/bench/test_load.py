"""A load as a server sees it, and what it says of a server that hangs, fails or leaves."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest
from typer.testing import CliRunner

from falconq_cluster.cli.bench.benchmark import is_local
from falconq_cluster.cli.bench.load import Load, Running
from falconq_cluster.cli.bench.workloads import BATCH, CONSUME, MIXED, PUBLISH, PULL, Plan
from falconq_cluster.cli.main import app
from falconq_cluster.client.connections.credentials import Credentials

PROBLEM = b'{"code": "backpressure", "status": 429}'
Behave = Callable[[int], tuple[int, float]]
"""Number of a request -> status and seconds to wait. Status 0 closes the connection."""


class Server:
    """Answers what nodes answer, unless it is told to misbehave."""

    def __init__(self, behave: Behave) -> None:
        self.behave = behave
        self.asked: Counter[str] = Counter()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while head := (await reader.readuntil(b"\r\n\r\n")).decode():
                length = int(head.lower().split("content-length: ")[1].split("\r\n")[0])
                await reader.readexactly(length)
                target = head.split()[1]
                kind = target.partition("?")[0].rpartition("/")[2]
                is_measured = target != "/v1/cluster"
                self.asked[kind] += is_measured
                status, seconds = self.behave(self.asked.total()) if is_measured else (503, 0)
                await asyncio.sleep(seconds)
                if status == 0:
                    break
                body = self.answer(kind) if status == 200 else PROBLEM
                # In two parts, as networks may deliver it.
                writer.write(b"HTTP/1.1 %d X\r\ncontent-le" % status)
                await asyncio.sleep(0)
                writer.write(b"ngth: %d\r\n\r\n%b" % (len(body), body))
        except asyncio.IncompleteReadError, ConnectionError, IndexError:
            pass
        finally:
            writer.close()

    def answer(self, kind: str) -> bytes:
        is_empty = self.asked[kind] % 3 == 0
        if kind == "consume":
            return b'{"count": 0}' if is_empty else b'{"count": 7}'
        if kind == "pull":
            return b'{"deliveries": []}' if is_empty else b'{"deliveries": [{"lease": {"id": "a"}}]}'
        return b"{}"


@asynccontextmanager
async def serving(behave: Behave) -> AsyncIterator[tuple[Server, str]]:
    server = Server(behave)
    listening = await asyncio.start_server(server.serve, "127.0.0.1", 0)
    try:
        yield server, f"http://127.0.0.1:{listening.sockets[0].getsockname()[1]}"
    finally:
        listening.close()


async def measured(
    *urls: str,
    enough: Callable[[Running], bool] = lambda _: False,
    workload: str = PUBLISH,
    connections: int = 4,
    rate: float | None = None,
    seconds: float = 60,
) -> Running:
    """A load that ended when there was enough of it."""
    plan = Plan(workload=workload, topic="t", message_bytes=10, batch=5)
    how: dict[str, Any] = {"connections": connections, "rate": rate, "warm_up_s": 0, "seconds": seconds}
    running = Running(Load(plan=plan, urls=urls, credentials=Credentials(), **how))
    working = asyncio.create_task(running.run())
    while not working.done():
        if enough(running):
            running.stop()
        await asyncio.wait((working,), timeout=0.005)
    await working
    return running


@pytest.mark.parametrize(
    ("workload", "operations", "asked"),
    [
        (PUBLISH, {"publish"}, {"messages"}),
        (BATCH, {"batch"}, {"messages:batch"}),
        (CONSUME, {"consume"}, {"consume", "seek"}),
        (PULL, {"pull", "ack"}, {"pull", "ack", "seek"}),
        (MIXED, {"publish", "consume", "pull", "ack"}, {"messages", "consume", "pull", "ack", "seek"}),
    ],
)
async def test_each_workload_measures_what_it_says(workload: str, operations: set[str], asked: set[str]) -> None:
    async with serving(lambda _: (200, 0.001)) as (server, url):
        running = await measured(url, workload=workload, enough=lambda _: asked <= set(server.asked))
    assert {each.name for each in running.figures.operations()} == operations
    assert set(server.asked) == asked
    assert running.figures.message_count > 0
    assert not running.figures.errors


async def test_at_a_fixed_rate_requests_that_waited_for_a_server_that_hangs_count_from_when_they_were_due() -> None:
    async with serving(lambda number: (200, 0.5 if number == 1 else 0)) as (server, url):
        running = await measured(url, connections=1, rate=100, enough=lambda _: server.asked.total() > 60)
    latencies = running.figures.recent(running.now_s, seconds=60)
    # One request hung. Of those that became due meanwhile, half had to wait for at least a quarter of a second.
    assert sum(count for us, count in latencies.counts.items() if us > 240_000) >= 20


async def test_errors_are_counted_by_code_and_a_connection_that_breaks_goes_on_at_the_next_node() -> None:
    async with (
        serving(lambda number: (429 if number % 2 else 200, 0.001)) as (_, url),
        serving(lambda _: (0, 0)) as (_, broken),
    ):
        running = await measured(
            broken,
            url,
            connections=2,
            enough=lambda running: (
                {"no_answer", "backpressure"} <= set(running.figures.errors) and running.figures.message_count > 0
            ),
        )
    assert set(running.figures.errors) == {"no_answer", "backpressure"}
    assert running.figures.errors["no_answer"] == 1


async def test_what_was_never_sent_is_an_error() -> None:
    async with serving(lambda _: (200, 0.2)) as (_, url):
        running = await measured(url, connections=1, rate=1000, seconds=0.1)
    assert running.figures.errors["not_sent"] > 50


def test_a_cluster_elsewhere_is_loaded_only_if_the_user_agrees() -> None:
    assert is_local("localhost:8080,http://127.0.0.1:8081, https://[::1]:8082")
    assert not is_local("http://localhost:8080,http://10.0.0.1:8080")
    done = CliRunner().invoke(app, ["bench", "--url", "http://falconq.example:1"], input="n\n")
    assert done.exit_code == 1
    assert "Put load on the cluster at http://falconq.example:1?" in done.stderr
