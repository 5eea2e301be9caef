"""Runs the largest flow on one node whose steps are timed: `python -m bench flows`.

The job forwards parts, and each part forwards steps. The first step ends last, after a restart of the node, so that a
new leader must walk through all steps at once. A flow of a hundredth of the size shows what does not grow with it.
"""

from __future__ import annotations

import asyncio
import re
import tempfile
import time
from pathlib import Path

import aiohttp

from bench.stalls.node import MeasuredNode
from bench.stalls.states import HOUR_MS, PULLED, Topic
from falconq_cluster.machine.commands.flows import FLOW_STEPS_MAX

FAN_OUT = 399
QUIET_S = 3


async def measure(scale: float) -> str:
    lines = [
        (
            "| steps | start of the final job, ms | longest step of the event loop, ms | memory of a new leader, MB "
            "| slowest and median progress call, ms | reading all results, s |"
        ),
        "|---:|---:|---:|---:|---:|---:|",
    ]
    async with aiohttp.ClientSession() as session:
        for share in (0.01, 1):
            with tempfile.TemporaryDirectory() as directory:
                node = MeasuredNode(Path(directory), session)
                try:
                    lines.append(await _run(node, max(1, round(FLOW_STEPS_MAX * scale * share / (FAN_OUT + 1)))))
                finally:
                    node.close()
    return "\n".join(lines)


async def _run(node: MeasuredNode, part_count: int) -> str:
    jobs, steps, finals = topics = [Topic(node, name) for name in ("jobs", "jobs.steps", "jobs.finals")]
    with node.period("the start"):
        await node.start()
        for topic in topics:
            await topic.create(workQueue=True)
    with node.period("the forwards"):
        first = (await node.call("POST", f"{jobs.path}/messages", {"message": 0, "keepOutcomeMs": HOUR_MS}))["id"]
        final = {"topic": finals.name, "job": {"message": "final"}}
        await _forward(jobs, *await jobs.lease(1), jobs, part_count, finalJob=final)
        for lease in await jobs.lease(part_count):
            await _forward(jobs, lease, steps, FAN_OUT)
    progress_ms, held = [], await steps.lease(1)
    with node.period("the steps"):
        while leases := await steps.lease(PULLED * 10):
            await steps.settle("complete", leases, result=7)
            began_s = time.monotonic()
            await node.call("GET", f"{jobs.path}/messages/{first}/steps/progress")
            progress_ms.append(1000 * (time.monotonic() - began_s))
    node.process.kill()
    with node.period("a new leader's start"):
        await node.start()
    with node.period("the end"):
        await asyncio.sleep(QUIET_S)
        await steps.settle("complete", held, result=7)
        began_s = time.monotonic()
        [final] = (await node.call("POST", f"{finals.consumer_path}/pull", {"waitMs": 20_000}))["deliveries"]
        start_ms, memory_mb = 1000 * (time.monotonic() - began_s), _memory_mb(node)
    with node.period("the results"):
        began_s = time.monotonic()
        assert await _sum_of_results(finals, final["id"]) == 7 * part_count * FAN_OUT
        reading_s = time.monotonic() - began_s
    step_ms = max(period.step_ms for period in node.periods if not period.title.endswith("start"))
    progress = f"{max(progress_ms):.0f} and {sorted(progress_ms)[len(progress_ms) // 2]:.0f}"
    count = part_count * (FAN_OUT + 1)
    return f"| {count:,} | {start_ms:.0f} | {step_ms:.0f} | {memory_mb:.0f} | {progress} | {reading_s:.1f} |"


async def _forward(source: Topic, lease: str, target: Topic, count: int, **fields: object) -> None:
    body = {"ack": [lease], "topic": target.name, "messages": [{"message": n} for n in range(count)], **fields}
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
    status = Path(f"/proc/{node.process.process.pid}/status").read_text()
    return int(re.findall(r"RssAnon:\s+(\d+)", status)[0]) / 1000
