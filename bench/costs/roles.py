"""What a single publish costs the leader and the followers, by the node that is asked."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from statistics import median

from bench.costs.nodes import Nodes, publishes, running

RUNS, SECONDS = 3, 2
ASKED = {"the leader": (0,), "a follower": (1,), "all three": (0, 1, 2)}


def publish(nodes: Nodes, roles: Sequence[int], connections: int) -> int:
    by_role, requests = nodes.by_role(), publishes(["t"])
    with ThreadPoolExecutor() as pool:
        return sum(pool.map(lambda role: nodes.repeat(by_role[role], requests, SECONDS, connections), roles))


def measure() -> Iterator[str]:
    yield "| asked | connections to each | leader: µs | follower | follower | publishes/s with a core each |"
    yield "|---|---:|---:|---:|---:|---:|"
    with running() as nodes:
        for connections in (64, 512):
            works = [partial(publish, nodes, roles, connections) for roles in ASKED.values()]
            runs = [[nodes.cost_us(work) for work in works] for _ in range(RUNS)]
            for title, *costs in zip(ASKED, *runs, strict=True):
                each = [median(of_node) for of_node in zip(*costs, strict=True)]
                cells = " | ".join(f"{cost:.1f}" for cost in each)
                yield f"| {title} | {connections} | {cells} | {1e6 / max(each):,.0f} |"
