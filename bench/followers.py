"""Compares what a publish costs one node with 200 followers and with 200 event streams: `python -m bench followers`.

The kinds take turns on the same node. Each publish waits until every reader has its message, so no two share a write.
"""

import asyncio
import tempfile
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from statistics import median
from typing import NamedTuple

import psutil

from bench.tables import markdown
from falconq_cluster.client import AsyncClient
from tests.cluster.support.processes import Node
from tests.cluster.support.single import single_node

READER_COUNT, TURN_COUNT = 200, 5
RATIO_MIN = 20
MESSAGE = "a message for all readers"
TURN_S_MAX = 300


class Kind(NamedTuple):
    title: str
    publish_count: int
    """Enough publishes that a turn takes many ticks of the CPU clock."""
    paths: list[str]
    """Each reader's path below that of the topic."""


KINDS = (
    Kind("no readers", 300, []),
    Kind(f"{READER_COUNT} followers", 100, ["stream?offset=now&live=sse"] * READER_COUNT),
    Kind(f"{READER_COUNT} event streams", 10, [f"consumers/c{n}/events" for n in range(READER_COUNT)]),
)


@asynccontextmanager
async def _reader(node: Node, path: str) -> AsyncIterator[asyncio.StreamReader]:
    reader, writer = await asyncio.open_connection("127.0.0.1", node.http_port)
    try:
        writer.write(f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        head = await reader.readuntil(b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 200"), head
        yield reader
    finally:
        writer.close()


async def _turn(node: Node, client: AsyncClient, kind: Kind) -> float:
    """Returns the node's CPU time for each publish, in ms."""
    assert node.process is not None
    process = psutil.Process(node.process.pid)
    await client.put_topic("live")
    async with AsyncExitStack() as stack, asyncio.timeout(TURN_S_MAX):
        readers = [await stack.enter_async_context(_reader(node, f"/v1/topics/live/{path}")) for path in kind.paths]
        began_s = 0.0
        for number in range(-1, kind.publish_count):  # The first publish lets the readers settle, and does not count.
            if not number:
                began_s = sum(process.cpu_times()[:2])
            await client.publish("live", MESSAGE)
            for reader in readers:
                await reader.readuntil(MESSAGE.encode())
        spent_s = sum(process.cpu_times()[:2]) - began_s
    await client.delete_topic("live")
    return 1000 * spent_s / kind.publish_count


async def _costs(node: Node) -> list[list[float]]:
    async with AsyncClient(node.url) as client:
        return [[await _turn(node, client, kind) for kind in KINDS] for _ in range(TURN_COUNT)]


def measure() -> tuple[str, bool]:
    """Returns the report, and whether followers cost at most a twentieth of event streams."""
    with tempfile.TemporaryDirectory() as directory, single_node(Path(directory)) as node:
        turns = asyncio.run(_costs(node))
    rows = [
        (kind.title, f"{median(costs):.1f}", f"{min(costs):.1f} to {max(costs):.1f}")
        for kind, costs in zip(KINDS, zip(*turns, strict=True), strict=True)
    ]
    ratio = median(streams / followers for _, followers, streams in turns)
    table = markdown(("one topic with", "node's CPU ms for each publish", f"range of {TURN_COUNT} turns"), rows)
    verdict = f"Event streams cost {ratio:.1f} times as much as followers. The goal is at least {RATIO_MIN}."
    return f"{table}\n\n{verdict}", ratio >= RATIO_MIN
