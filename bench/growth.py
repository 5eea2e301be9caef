"""Measures CPU per message with the usual backlog, topics and connections, and with ten times as many of each."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterator
from functools import partial

from bench.compare import running
from bench.falconq import FalconQ
from bench.servers import CONNECTIONS, TAKEN, Load

BACKLOG, TOPICS, FACTOR = 100_000, 50, 10


def row(title: str, sides: tuple[tuple[FalconQ, Callable[[float], Load]], ...], rounds: int, seconds: float) -> str:
    for _, work in sides:
        work(1)  # Creates the topics.
    turns = [[nodes.measure(work, seconds)["cost"] for nodes, work in sides] for _ in range(rounds)]
    usual, large = (statistics.median(side) for side in zip(*turns, strict=True))
    return f"| {title} | {usual:.1f} | {large:.1f} | {large / usual:.2f} |"


def measure(rounds: int, seconds: float) -> Iterator[str]:
    yield "| CPU per message, µs | usual | ten times | ratio |\n|---|---:|---:|---:|"
    with running(FalconQ) as usual, running(FalconQ) as large:
        scales = ((usual, 1), (large, FACTOR))
        cases: dict[str, Callable[[FalconQ, int], Callable[[float], Load]]] = {
            f"publish to {TOPICS} topics": lambda nodes, scale: partial(
                nodes.shaped, "plain", TOPICS * scale, CONNECTIONS
            ),
            f"publish on {CONNECTIONS} connections": lambda nodes, scale: partial(
                nodes.shaped, "plain", 1, CONNECTIONS * scale
            ),
        }
        for title, case in cases.items():
            yield row(title, tuple((nodes, case(nodes, scale)) for nodes, scale in scales), rounds, seconds)
        usual.batches(1)
        while usual.backlog() < BACKLOG:
            usual.batches(1)
        large.batches(1)
        while large.backlog() < FACTOR * usual.backlog():
            large.batches(1)
        behind = f"behind {usual.backlog():,} messages"
        yield row(f"publish {behind}", tuple((nodes, nodes.singles) for nodes, _ in scales), rounds, seconds)
        yield row(
            f"pull {behind}", tuple((nodes, partial(nodes.pull, TAKEN, 8)) for nodes, _ in scales), rounds, seconds
        )
