"""Measures the CPU time of the dashboard's overview with 5,000 topics: `python -m bench dashboard`.

Every topic has a consumer with a backlog, and every topic changes between two samples. The sampler and the routes run
in this process, on a real state machine.
"""

import asyncio
import gc
import time
from itertools import pairwise
from statistics import median
from unittest.mock import patch

from falconq_cluster.server.node.garbage import GarbageCollection
from tests.unit.server.gateway.rig import running_gateway
from tests.unit.server.node.watched_machine import Watched

TOPICS = 5000
ROUNDS = 5


def sample(node: Watched) -> list[float]:
    """Returns the CPU clock after each step of one sample."""
    marks, call_later = [time.thread_time()], node.clock.call_later
    with patch.object(node.clock, "call_later", lambda *args: (marks.append(time.thread_time()), call_later(*args))[1]):
        node.wait()
    return marks


async def refresh(node: Watched) -> list[float]:
    """Returns the CPU clock after each loop iteration that serves the overview's requests."""
    marks = [time.thread_time()]
    requests = asyncio.gather(*map(node.get, ("activity", "topics?max=10&consumers=3&hide=dead_letter_topics")))
    while not requests.done():
        await asyncio.sleep(0)
        marks.append(time.thread_time())
    await requests
    return marks


async def measure() -> str:
    async with running_gateway(admin_tokens=["of-admins"]) as rig:
        node, names = Watched(rig), [f"t{number}" for number in range(TOPICS)]
        for name in names:
            node.put(name, 2)
            node.work(name, 1)
        node.wait()
        await refresh(node)
        GarbageCollection(asyncio.get_running_loop()).start()
        rounds = []
        for _ in range(ROUNDS):
            for name in names:
                node.put(name, 1)
            gc.collect()
            gc.freeze()
            rounds.append((sample(node), await refresh(node)))
    lines = []
    for title, runs in zip(("one sample", "one refresh"), zip(*rounds, strict=True), strict=True):
        total = median(marks[-1] - marks[0] for marks in runs)
        longest = median(max(end - start for start, end in pairwise(marks)) for marks in runs)
        lines.append(f"{title}: {1000 * total:.0f} ms, at most {1000 * longest:.1f} ms in one loop iteration")
    return "\n".join(lines)
