"""Runs large flows on one node whose steps are timed: `python -m bench flows`.

The first table is about the largest flow. Its first row ends last, after a restart of the node, so that a new leader
must walk through all steps at once. The second is about polls of flows whose first row is dead or postponed, the third
about polls after all rows have died and were retried, and the fourth about what watchers of flows cost other jobs.
"""

import asyncio
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from statistics import median
from typing import Any

import aiohttp

from bench.servers import anonymous_bytes
from bench.stalls.node import MeasuredNode
from bench.stalls.states import HOUR_MS, PULLED, Topic, in_lanes
from bench.tables import Row, markdown
from falconq_cluster.client import AsyncClient
from falconq_cluster.server.gateway.routes.consuming.forward import MESSAGES_MAX
from falconq_cluster.server.machine.commands.flows import FLOW_STEPS_MAX

QUIET_S = 3
POLLS, ROWS_PER_POLL = 100, 20
RETRIED_STEPS, RETRIED_PER_POLL = 10_000, 4_000
WATCHERS, WATCHED_STEPS, TURNS = 20, 6_400, 60


class Flow:
    """A job that forwards parts, each of which forwards rows. Its topics are its own."""

    def __init__(self, node: MeasuredNode, name: str) -> None:
        self.node, self.id, self.row_count = node, "", 0
        self.topics = [Topic(node, name + each) for each in ("", ".rows", ".calls", ".finals")]
        self.jobs, self.rows, self.calls, self.finals = self.topics

    async def begin(self, row_count: int, **settings: Any) -> None:
        for topic in self.topics:
            await topic.create(workQueue=True, fairness="key", **settings)
        published = await self.node.call("POST", f"{self.jobs.path}/messages", {"message": 0, "keepOutcomeMs": HOUR_MS})
        sizes = [min(MESSAGES_MAX, row_count - start) for start in range(0, row_count, MESSAGES_MAX)]
        self.id, self.row_count = published["id"], row_count
        final = {"topic": self.finals.name, "job": {"message": "final"}}
        await _forward(self.jobs, await self.jobs.lease(1), self.jobs, len(sizes), finalJob=final)
        for lease, size in zip(await self.jobs.lease(len(sizes)), sizes, strict=True):
            await _forward(self.jobs, [lease], self.rows, size)

    async def spoil(self, trouble: str) -> None:
        """Makes the next row dead or postponed."""
        kind, fields = ("reject", {}) if trouble == "dead" else ("postpone", {"delayMs": HOUR_MS})
        await self.rows.settle(kind, await self.rows.lease(1), **fields)

    async def run(self, count: int, *, is_forwarded: bool = False) -> None:
        """Lets this many rows succeed. If `is_forwarded`, each does so by a further step of its own."""
        while count > 0 and (leases := await self.rows.lease(min(count, PULLED * 10))):
            count -= len(leases)
            if is_forwarded:
                await in_lanes(_forward(self.rows, [each], self.calls, 1) for each in leases)
                await self.calls.settle("complete", await self.calls.lease(len(leases)), result=7)
            else:
                await self.rows.settle("complete", leases, result=7)

    async def retry(self) -> int:
        """Retries all dead steps, and returns their number."""
        async with AsyncClient(self.node.url) as client:
            return (await client.retry_flow(self.jobs.name, self.id)).count

    async def poll(self) -> Any:
        return await self.node.call("GET", f"{self.jobs.path}/messages/{self.id}/steps/progress")


async def measure(scale: float) -> str:
    step_count = round((FLOW_STEPS_MAX - 20) * scale)
    largest = await _largest(step_count)
    polls = [
        await _polls(step_count, trouble, is_forwarded=is_forwarded)
        for is_forwarded in (False, True)
        for trouble in ("dead", "postponed")
    ]
    retried = await _retried(round(RETRIED_STEPS * scale))
    watched = await _watchers(round(WATCHED_STEPS * scale), max(round(TURNS * scale), 1))
    tables = {
        (
            "steps",
            "longest step of the event loop in a forward, ms",
            "and otherwise, ms",
            "start of the final job, ms",
            "memory of a new leader, MB",
            "reading all results, s",
        ): [largest],
        (
            "steps",
            "each row forwards a step",
            "first row",
            "CPU time of the first poll, ms",
            "and of a later one, ms",
        ): polls,
        ("retried steps", "polls until the flow has ended", "longest poll, ms", "CPU time of all polls, ms"): [retried],
        ("other jobs/s alone", "their share of that beside the watchers", "CPU time of the watchers"): [watched],
    }
    return "\n\n".join(markdown(heading, rows, texts=0) for heading, rows in tables.items())


@asynccontextmanager
async def _node() -> AsyncIterator[MeasuredNode]:
    async with aiohttp.ClientSession() as session:
        with tempfile.TemporaryDirectory() as directory:
            node = MeasuredNode(Path(directory), session)
            try:
                with node.period("the start"):
                    await node.start()
                yield node
            finally:
                node.close()


async def _largest(row_count: int) -> Row:
    async with _node() as node:
        flow = Flow(node, "jobs")
        with node.period("the forwards") as forwards:
            await flow.begin(row_count)
        with node.period("the steps"):
            held = await flow.rows.lease(1)
            await flow.run(row_count)
        node.process.kill()
        with node.period("a new leader's start"):
            await node.start()
        with node.period("the end"):
            await asyncio.sleep(QUIET_S)
            await flow.rows.settle("complete", held, result=7)
            began_s = time.monotonic()
            [final] = (await node.call("POST", f"{flow.finals.consumer_path}/pull", {"waitMs": 20_000}))["deliveries"]
            start_ms, memory_mb = 1000 * (time.monotonic() - began_s), _memory_mb(node)
        with node.period("the results"):
            began_s = time.monotonic()
            assert await _sum_of_results(flow.finals, final["id"]) == 7 * row_count
            reading_s = time.monotonic() - began_s
        step_ms = max(each.step_ms for each in node.periods if not each.title.endswith(("start", "forwards")))
        figures = (f"{each:.0f}" for each in (forwards.step_ms, step_ms, start_ms, memory_mb))
        return f"{row_count:,}", *figures, f"{reading_s:.1f}"


async def _polls(step_count: int, trouble: str, *, is_forwarded: bool) -> Row:
    """Polls a flow near its end, while a few rows succeed between the polls."""
    async with _node() as node:
        flow, costs_ms = Flow(node, "jobs"), []
        await flow.begin(step_count // (1 + is_forwarded))
        await flow.spoil(trouble)
        await flow.run(flow.row_count - POLLS * ROWS_PER_POLL, is_forwarded=is_forwarded)
        await asyncio.sleep(QUIET_S)
        for _ in range(POLLS + 1):
            began_ms = 1000 * node.cpu_s()
            found = await flow.poll()
            costs_ms.append(1000 * node.cpu_s() - began_ms)
            await flow.run(ROWS_PER_POLL, is_forwarded=is_forwarded)
        assert found["total"] - found["succeeded"] == 2, found  # The first row and the final job remain.
        cells = "yes" if is_forwarded else "no", trouble, f"{costs_ms[0]:.0f}", f"{sum(costs_ms[1:]) / POLLS:.1f}"
        return f"{found['total']:,}", *cells


async def _retried(row_count: int) -> Row:
    """Retries a flow whose rows have all died. It is then polled once a second, while they succeed in large parts."""
    async with _node() as node:
        flow = Flow(node, "jobs")
        await flow.begin(row_count)
        while leases := await flow.rows.lease(PULLED):
            await flow.rows.settle("reject", leases)
        assert await flow.retry() == row_count
        times_ms, cost_ms = [], 0.0
        while True:
            began_s, began_cpu_s = time.monotonic(), node.cpu_s()
            found = await flow.poll()
            times_ms.append(1000 * (time.monotonic() - began_s))
            cost_ms += 1000 * (node.cpu_s() - began_cpu_s)
            if found["ended"]:
                break
            await flow.run(RETRIED_PER_POLL)
            if leases := await flow.finals.lease(1):
                await flow.finals.settle("ack", leases)
            await asyncio.sleep(began_s + 1 - time.monotonic())
        assert (found["flowStatus"], found["succeeded"]) == ("succeeded", found["total"]), found
        return f"{row_count:,}", len(times_ms), f"{max(times_ms):.0f}", f"{cost_ms:.0f}"


async def _watchers(step_count: int, turn_count: int) -> Row:
    """Each watcher polls a flow of its own once a second. Those flows go on as slowly in the turns without polls.

    A turn lasts a second, and is compared with its neighbour, because a machine's speed drifts by more than a tenth.
    """
    async with _node() as node:
        flows, others = [Flow(node, f"jobs{number}") for number in range(WATCHERS)], Topic(node, "others")
        await others.create(workQueue=True)
        for flow in flows:
            await flow.begin(step_count // 2)
            await flow.spoil("dead")
            for _ in range((flow.row_count - 2 * turn_count - 2) // PULLED):  # Single forwards would take minutes.
                await _forward(flow.rows, await flow.rows.lease(PULLED), flow.calls, PULLED, sources=[*range(PULLED)])
                await flow.calls.settle("complete", await flow.calls.lease(PULLED), result=7)
            await flow.poll()

        async def tend(flow: Flow, *, is_watched: bool) -> None:
            await asyncio.sleep(flows.index(flow) / (WATCHERS + 2))
            await flow.run(1, is_forwarded=True)
            if is_watched:
                await flow.poll()

        async def work(until_s: float) -> int:
            count = 0
            while time.monotonic() < until_s:
                await others.publish(20)
                await others.settle("ack", leases := await others.lease(20))
                count += len(leases)
            return count

        rates: dict[bool, list[float]] = {False: [], True: []}
        for is_watched in (False, True) * turn_count:
            working = asyncio.gather(*(work(time.monotonic() + 1) for _ in range(8)))
            await asyncio.gather(*(tend(flow, is_watched=is_watched) for flow in flows))
            rates[is_watched].append(sum(await working))
        cost_ms = 0.0
        for flow in flows:
            await flow.run(1, is_forwarded=True)
            began_ms = 1000 * node.cpu_s()
            await flow.poll()
            cost_ms += 1000 * node.cpu_s() - began_ms
        share = median(watched / alone for alone, watched in zip(rates[False], rates[True], strict=True))
        return f"{median(rates[False]):,.0f}", f"{share:.2f}", f"{cost_ms / 1000:.1%}"


async def _forward(source: Topic, leases: list[str], target: Topic, count: int, **fields: object) -> None:
    messages = [{"message": {"row": n, "email": "someone@example.com"}, "partitionKey": "acme"} for n in range(count)]
    body = {"ack": leases, "topic": target.name, "messages": messages, **fields}
    await source.node.call("POST", f"{source.consumer_path}/forward", body)


async def _sum_of_results(finals: Topic, final: str) -> int:
    total, after = 0, "0"
    while after is not None:
        page = await finals.node.call("GET", f"{finals.path}/messages/{final}/steps?of=awaited&after={after}")
        total, after = total + sum(step["result"] for step in page["steps"] if step["last"]), page["next"]
    return total


def _memory_mb(node: MeasuredNode) -> float:
    """Returns the process's own memory, without the mapped files of its store."""
    assert node.process.process is not None
    return anonymous_bytes(node.process.process.pid) / 10**6
