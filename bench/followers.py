"""Compares what a publish costs one node with 200 followers and with 200 event streams: `python -m bench followers`.

The kinds take turns on the same node, with two publishers. One sends each message as soon as the previous one is
stored. The other waits until every reader has it, so that no two messages share a write, as on a quiet topic.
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

READER_COUNT, TURN_COUNT = 200, 3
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
    Kind(f"{READER_COUNT} event streams", 20, [f"consumers/c{n}/events" for n in range(READER_COUNT)]),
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


async def _turn(node: Node, client: AsyncClient, kind: Kind, *, waits_for_readers: bool) -> float:
    """Returns the node's CPU time for each publish, in ms, until every reader has all messages."""
    assert node.process is not None
    process = psutil.Process(node.process.pid)
    await client.put_topic("live")
    async with AsyncExitStack() as stack, asyncio.timeout(TURN_S_MAX):
        readers = [await stack.enter_async_context(_reader(node, f"/v1/topics/live/{path}")) for path in kind.paths]

        async def publish(count: int) -> None:
            for _ in range(count):
                await client.publish("live", MESSAGE)
            for reader in readers:
                for _ in range(count):
                    await reader.readuntil(MESSAGE.encode())

        await publish(1)  # This lets the readers settle, and does not count.
        began_s = sum(process.cpu_times()[:2])
        for count in [1] * kind.publish_count if waits_for_readers else [kind.publish_count]:
            await publish(count)
        spent_s = sum(process.cpu_times()[:2]) - began_s
    await client.delete_topic("live")
    return 1000 * spent_s / kind.publish_count


async def _compare(node: Node, *, waits_for_readers: bool) -> tuple[list[float], float]:
    """Returns the median cost of each kind, and the median ratio of event streams to followers within a turn."""
    async with AsyncClient(node.url) as client:
        turns = [
            [await _turn(node, client, kind, waits_for_readers=waits_for_readers) for kind in KINDS]
            for _ in range(TURN_COUNT)
        ]
    ratio = median(streams / followers for _, followers, streams in turns)
    return [median(costs) for costs in zip(*turns, strict=True)], ratio


def measure() -> str:
    with tempfile.TemporaryDirectory() as directory, single_node(Path(directory)) as node:
        busy, busy_ratio = asyncio.run(_compare(node, waits_for_readers=False))
        quiet, quiet_ratio = asyncio.run(_compare(node, waits_for_readers=True))
    titles = [*(kind.title for kind in KINDS), "event streams ÷ followers"]
    rows = [
        (title, f"{first:.1f}", f"{second:.1f}")
        for title, first, second in zip(titles, [*busy, busy_ratio], [*quiet, quiet_ratio], strict=True)
    ]
    heading = ("node's CPU ms for each publish", "one publish after another", "each waits for all readers")
    return markdown(heading, rows)
