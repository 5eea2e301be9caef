"""Work of many at once: batches, large reads, what is due together, and a mixed load.

What lives here: five measurements of what a crowd costs.
Rules: a rate counts what the node says that it acknowledged; a turn is CPU time of the loop's thread.
"""

from __future__ import annotations

import asyncio
import statistics
import time
from datetime import UTC, datetime
from typing import Any

from bench.growth.figures import Row, Scale
from bench.growth.mixed import Mixed
from bench.growth.rig import Rig, cluster_of_three, rss_mb, wrk

BATCH = 100
LEASED = 50_000
PULL = 400
MESSAGE = "x" * 256


async def batches(scale: Scale) -> list[Row]:
    """Batches of 100 messages from ever more connections."""
    rows = []
    befores = {
        64: "4,630 msg/s, longest turn 195 ms, an election",
        256: "4,081 msg/s, longest turn 646 ms, 1,250 refused",
        512: "2,918 msg/s, longest turn 1,540 ms, 36,200 refused; elections in other runs",
    }
    async with cluster_of_three(scale) as rig:
        for connections, before in befores.items():
            rows.append(await _batches(rig, scale.of(connections, 32), scale.of(12, 1), before))
            if scale.is_quick:
                break
    return rows


async def _batches(rig: Rig, connections: int, seconds: int, before: str) -> Row:
    node = await rig.leader()
    counts, cpu_s = await rig.begin(), rig.cpu_s(node)
    names = ("falconq_published_messages_total", "falconq_broker_refused_operations_total")
    at_first = [await rig.cluster.metric(node, name) for name in names]
    url = f"{node.url}/v1/topics/t{connections}/messages:batch"
    result = await wrk(url, seconds, connections, "load.lua", "batch", str(BATCH))
    await rig.leader()
    published, refused = [await rig.cluster.metric(node, name) - old for name, old in zip(names, at_first, strict=True)]
    spent_us = 1e6 * (rig.cpu_s(node) - cpu_s) / max(published, 1)
    return Row(
        f"batches of {BATCH} from {connections} connections",
        before,
        f"{published / result['seconds']:,.0f} msg/s, {spent_us:.0f} us of the node's CPU a message, "
        f"p50 {result['p50_ms']:,.0f} p99 {result['p99_ms']:,.0f} ms, "
        f"longest turn {counts.longest_ms():.0f} ms, refused: {refused:.0f}, lost: {result['lost']:.0f}, "
        f"{rss_mb(node):.0f} MB, elections: {await counts.elections()}",
    )


async def reads(scale: Scale) -> list[Row]:
    """Large peeks from many connections, of the node that leads."""
    rows = []
    async with cluster_of_three(scale) as rig:
        node = await rig.leader()
        for _ in range(4):
            body = [{"message": MESSAGE}] * 500
            await rig.request("POST", f"{node.url}/v1/topics/t/messages:batch", json=body)
        for connections, before in ((128, "longest turn 651 ms, an election"), (512, "longest turn 2,211 ms")):
            counts = await rig.begin()
            url, at_once = f"{node.url}/topic/t/peek?batch=1000", scale.of(connections, 32)
            result = await wrk(url, scale.of(8, 1), at_once, "load.lua", "get")
            await rig.leader()
            rate = result["requests"] / result["seconds"]
            rows.append(
                Row(
                    f"peek of 1,000 messages from {at_once} connections",
                    before,
                    f"{rate:.0f} a second, longest turn {counts.longest_ms():.0f} ms, "
                    f"elections: {await counts.elections()}",
                )
            )
            if scale.is_quick:
                break
    return rows


async def delayed(scale: Scale) -> list[Row]:
    """Messages that are due at one moment, and such that are due soon after each other."""
    before = "44 s; publishes of others p50 115 ms"
    async with cluster_of_three(scale) as rig:
        rows = [await _delayed(rig, scale, "together", "due at one moment", apart_ms=0, before=before)]
        if not scale.is_quick:
            how = "due within a second, each of a batch at its own ms"
            rows.append(await _delayed(rig, scale, "apart", how, apart_ms=1, before="not measured"))
        return rows


async def _delayed(rig: Rig, scale: Scale, topic: str, how: str, *, apart_ms: int, before: str) -> Row:
    count, size = scale.of(100_000, 2_000), 1000
    node = await rig.leader()
    due = time.time() + scale.of(40, 5)
    url = f"{node.url}/v1/topics/{topic}/messages:batch"
    gate = asyncio.Semaphore(4)
    body = [{"message": MESSAGE, "dueAt": _written(due - apart_ms * number / 1000)} for number in range(size)]

    async def send() -> None:
        async with gate:
            status, answer = await rig.request("POST", url, json=body)
            if status != 200 or any("offset" not in result for result in answer["results"]):
                raise SystemExit(f"a batch of delayed messages failed: {status} {str(answer)[:300]}")

    await asyncio.gather(*(send() for _ in range(count // size)))
    if time.time() > due - apart_ms * size / 1000:
        raise SystemExit("the messages were not there before they were due; the machine is too busy")
    await asyncio.sleep(max(due - time.time(), 0))
    counts = await rig.begin()
    others = Others(rig)
    while await _stored(rig, topic) < count:
        if time.time() > due + 120:
            raise SystemExit(f"{await _stored(rig, topic)} of {count} are there two minutes late")
        await asyncio.sleep(0.05)
    late = time.time() - due
    took_ms = await others.stop()
    return Row(
        f"{count:,} delayed messages {how}: how late the last one is",
        before,
        f"{late:.1f} s; publishes of others p50 {statistics.median(took_ms or [0.0]):.0f} ms; "
        f"longest turn {counts.longest_ms():.0f} ms, elections: {await counts.elections()}",
    )


def _written(at: float) -> str:
    """A moment as clients write it."""
    return datetime.fromtimestamp(at, UTC).isoformat(timespec="milliseconds")


class Others:
    """A client that publishes all the time, until it is stopped."""

    def __init__(self, rig: Rig) -> None:
        self._rig = rig
        self._is_stopping = False
        self._took_ms: list[float] = []
        self._task = asyncio.create_task(self._run())

    async def _run(self) -> None:
        node = await self._rig.leader()
        while not self._is_stopping:
            began = time.monotonic()
            await self._rig.request("POST", f"{node.url}/topic/others/publish", json={"message": MESSAGE})
            self._took_ms.append(1000 * (time.monotonic() - began))
            await asyncio.sleep(0.02)

    async def stop(self) -> list[float]:
        """Milliseconds of each publish."""
        self._is_stopping = True
        await self._task
        return self._took_ms


async def _stored(rig: Rig, topic: str) -> int:
    node = await rig.leader()
    _, body = await rig.request("GET", f"{node.url}/topics/{topic}/partitions")
    return sum(row["nextOffset"] for row in body["partitions"]) if body else 0


async def leases(scale: Scale) -> list[Row]:
    """Leases that end at one moment, with pulls that wait for what they held."""
    count = scale.of(LEASED, 1_000)
    async with cluster_of_three(scale) as rig:
        node = await rig.leader()
        topic = f"{node.url}/v1/topics/work"
        await rig.must("PUT", topic, json={"maxInFlight": LEASED})
        for _ in range(count // 1000):
            await rig.request("POST", f"{topic}/messages:batch", json=[{"message": MESSAGE}] * 1000)
        end = time.time() + scale.of(25, 5)
        held = 0
        while held < count:
            body: dict[str, Any] = {"max": PULL, "leaseMs": max(int(1000 * (end - time.time())), 1000)}
            _, answer = await rig.request("POST", f"{topic}/consumers/c/pull", json=body)
            held += len(answer["deliveries"]) if answer else 0
            if time.time() > end:
                raise SystemExit(f"only {held} of {count} were leased in time; the machine is too busy")
        await asyncio.sleep(max(end - time.time() - 3, 0))
        counts = await rig.begin()
        body = {"max": PULL, "waitMs": 20_000, "leaseMs": 30_000}
        waits = [rig.request("POST", f"{topic}/consumers/c/pull", json=body) for _ in range(50)]
        waiting = asyncio.gather(*waits)
        await asyncio.sleep(max(end - time.time(), 0))
        others = Others(rig)
        answers = await waiting
        late = time.time() - end
        took_ms = sorted(await others.stop()) or [0.0]
        got = sum(len(answer["deliveries"]) for _, answer in answers if answer)
        return [
            Row(
                f"{count:,} leases that end at one moment, 50 pulls of {PULL} that wait",
                "turns of 240 ms (leader) and 376 ms (follower), two elections; 2.8 s; publishes p99 0.9-1.1 s",
                f"longest turn {counts.longest_ms():.0f} ms, elections: {await counts.elections()}; {got:,} messages "
                f"after {late:.1f} s; publishes p99 {took_ms[int(0.99 * len(took_ms))]:.0f} ms",
            )
        ]


async def mixed(scale: Scale) -> list[Row]:
    """All kinds of clients for three minutes."""
    seconds = scale.of(180, 2)
    async with cluster_of_three(scale) as rig:
        leader = await rig.leader()
        batching, other = await rig.cluster.followers()
        load = Mixed(rig, leader, batching)
        await load.prepare()
        counts = await rig.begin()
        done = await load.run(seconds)
        nodes = (("leader", leader, 69), ("follower with batch clients", batching, 68), ("other follower", other, 45))
        counted = ("278 / 60 / 41", "156 / 72 / 54", "3 / 3 / 0")
        elections = await counts.elections()
        return [
            Row(
                f"longest turn in {seconds} s of mixed load: {name}; turns of 10 / 20 / 50 ms and more",
                f"{before} ms; {times}",
                f"{counts.longest_ms(node):.0f} ms; {counts.longer_counts(node)}",
            )
            for (name, node, before), times in zip(nodes, counted, strict=True)
        ] + [
            Row(
                "what was done meanwhile",
                "390 publishes, 3,200 batch messages a second; elections: 0",
                f"{done}; elections: {elections}",
            )
        ]
