"""Crowds of clients: those that do nothing, those that do not read, and those that come while others are busy.

What lives here: four measurements of connections.
Rules: sockets are plain, so that a client costs next to nothing; each measurement closes what it opened.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import statistics
import time
from collections.abc import Iterator
from contextlib import contextmanager

from bench.growth.figures import Row, Scale
from bench.growth.rig import Rig, cluster_of_three, rss_mb, wrk
from tests.cluster.processes import Node

MIB = 1 << 20
LIVEZ = b"GET /livez HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n"
PROBE_SECONDS = 3.0
"""A kubelet's usual patience."""


@contextmanager
def sockets(nodes: list[Node], count: int, request: bytes = b"", *, buffer_bytes: int = 0) -> Iterator[None]:
    """So many connections, spread over the nodes, each with the request sent and nothing read."""
    made: list[socket.socket] = []
    try:
        for number in range(count):
            client = socket.socket()
            made.append(client)
            if buffer_bytes:
                client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, buffer_bytes)
            with contextlib.suppress(OSError):  # A full node resets it: that is what is counted.
                client.connect(("127.0.0.1", nodes[number % len(nodes)].http_port))
                client.sendall(request)
        yield
    finally:
        for client in made:
            client.close()


async def probe(node: Node) -> float | None:
    """Milliseconds until /livez on a new connection answers 200; None when it does not in a kubelet's time."""
    began = time.monotonic()
    writer: asyncio.StreamWriter | None = None
    try:
        async with asyncio.timeout(PROBE_SECONDS):
            reader, writer = await asyncio.open_connection("127.0.0.1", node.http_port)
            writer.write(LIVEZ)
            answer = await reader.read()
    except (OSError, TimeoutError):
        return None
    finally:
        if writer is not None:
            writer.close()
    return 1000 * (time.monotonic() - began) if answer.startswith(b"HTTP/1.1 200") else None


async def idle(scale: Scale) -> list[Row]:
    """Idle connections beyond what a process may open by default, and writes that need files."""
    count, batches = scale.of(10_000, 300), scale.of(30, 5)
    async with cluster_of_three(scale, flush_entries=20) as rig:
        nodes = rig.running()
        counts = await rig.begin()
        leader = await rig.leader()
        with sockets(nodes, count):
            kept = 0
            for number in range(batches):
                body = [{"message": f"{number}" + "x" * 10_000}] * 100
                status, _ = await rig.request("POST", f"{leader.url}/v1/topics/t/messages:batch", json=body)
                kept += status == 200
            held = sum([await rig.cluster.metric(node, "falconq_http_open_connections") for node in rig.running()])
            alive, elections = len(rig.running()), await counts.elections()
    return [
        Row(
            f"{count:,} idle connections on three nodes, soft limit of 1,024 files; then batches of 1 MB",
            "with 1,200 of them all three nodes ended after 6 batches",
            f"{alive} of 3 nodes alive, {held:,.0f} connections held, {kept} of {batches} batches acknowledged, "
            f"elections: {elections}",
        )
    ]


async def full(scale: Scale) -> list[Row]:
    """Probes on a node whose places are all taken."""
    count = scale.of(91, 10)
    async with cluster_of_three(scale, connections_max=200) as rig:
        node = await rig.leader()
        with sockets([node], 400):
            took_ms = [await probe(node) for _ in range(count)]
    answered = [took for took in took_ms if took is not None]
    return [
        Row(
            "/livez beyond 200 idle connections of connections_max 200",
            "0 of 91 answered",
            f"{len(answered)} of {count} answered, the slowest after {max(answered, default=0):.0f} ms",
        )
    ]


async def unread(scale: Scale) -> list[Row]:
    """Clients that ask for 4 MiB and never read."""
    count, seconds = scale.of(500, 30), scale.of(30, 1)
    async with cluster_of_three(scale) as rig:
        node = await rig.leader()
        body = [{"message": "x" * 20_000}] * 100
        for _ in range(3):
            await rig.request("POST", f"{node.url}/v1/topics/large/messages:batch", json=body)
        counts = await rig.begin()
        before, most, unread_most, held = rss_mb(node), 0.0, 0.0, 0.0
        peek = b"GET /topic/large/peek?batch=1000 HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n"
        with sockets([node], count, peek, buffer_bytes=4096):
            until = time.monotonic() + seconds
            while time.monotonic() < until:
                most = max(most, rss_mb(node))
                unread_most = max(unread_most, await rig.cluster.metric(node, "falconq_http_unread_bytes"))
                await asyncio.sleep(0.2)
            held = await rig.cluster.metric(node, "falconq_http_unread_bytes")
        longest_ms, elections = counts.longest_ms(node), await counts.elections()
    return [
        Row(
            f"{count} clients that ask for 4 MiB each and never read: memory of the node",
            "97 -> 4,089 MB for as long as they stay",
            f"{before:.0f} -> {most:.0f} MB at most; {unread_most / MIB:.0f} MiB waited at most, "
            f"{held / MIB:.0f} MiB after {seconds:.0f} s; longest turn {longest_ms:.0f} ms, elections: {elections}",
        )
    ]


async def accepting(scale: Scale) -> list[Row]:
    """New connections beside busy ones."""
    rows = []
    async with cluster_of_three(scale) as rig:
        for busy, before in ((scale.of(256, 32), "14.6 s"), (scale.of(512, 64), "19.8 s")):
            rows.append(await _accepting(rig, scale, busy, before))
    return rows


async def _accepting(rig: Rig, scale: Scale, busy: int, before: str) -> Row:
    node = await rig.leader()
    seconds = scale.of(12, 2)
    load = asyncio.create_task(wrk(f"{node.url}/topic/busy/publish", seconds, busy, "load.lua", "publish"))
    await asyncio.sleep(1)
    began = time.monotonic()
    count = scale.of(200, 50)
    took_ms = await asyncio.gather(*(probe(node) for _ in range(count)))
    whole = time.monotonic() - began
    await load
    answered = [took for took in took_ms if took is not None]
    return Row(
        f"{count} new connections beside {busy} that publish: until the last has its answer",
        before,
        f"{whole:.1f} s, median {statistics.median(answered) if answered else 0:.0f} ms, "
        f"unanswered after 3 s: {count - len(answered)}",
    )
