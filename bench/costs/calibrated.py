"""Processor time for a message, in rounds of a calibration loop: a figure that can be compared between machines.

Rules:
- Only time in user mode counts: what a sync costs the kernel differs too much between disks.
- The loop runs before and after each piece of work, and the best of three runs counts: other work only adds time.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

from bench.costs.nodes import PATIENT, Nodes, publishes, running
from bench.costs.waves import Waves

RUNS, LOOP_ROUNDS = 3, 100_000


def round_s() -> float:
    """What one round takes: calls, small objects and a table, like a node's own code."""
    table: dict[bytes, tuple[int, str]] = {}
    began = time.thread_time()
    for number in range(LOOP_ROUNDS):
        table[(number * 7919 % 50_000).to_bytes(8)] = number, f"m{number}"
    return (time.thread_time() - began) / LOOP_ROUNDS


def user_s(nodes: Nodes) -> float:
    stats = [Path(f"/proc/{node.process.pid}/stat").read_text() for node in nodes.all if node.process]
    return sum(int(stat.rpartition(")")[2].split()[11]) for stat in stats) / os.sysconf("SC_CLK_TCK")


def in_rounds(nodes: Nodes, work: Callable[[], int]) -> float:
    before, spent = round_s(), user_s(nodes)
    count = work()
    return (user_s(nodes) - spent) / count / ((before + round_s()) / 2)


def ratios() -> dict[str, float]:
    """Work -> rounds that a message costs three nodes together."""
    requests, consumer = publishes(["t"]), "/v1/topics/t/consumers/c"
    with running(**PATIENT) as nodes:
        leader = nodes.by_role()[0]
        with closing(Waves(leader, 1)) as one, closing(Waves(leader, 64)) as many:
            works: dict[str, Callable[[], int]] = {
                "batches of 500": lambda: one.fill("t", 40_000),
                "pull 100 and acknowledge": lambda: one.take([consumer] * 80, 100),
                "publish, 1 connection": lambda: len(one.send(requests[:200])),
                "publish, 64 connections": lambda: len(many.send(requests, 6)),
            }
            return {name: min(in_rounds(nodes, work) for _ in range(RUNS)) for name, work in works.items()}


def measure() -> Iterator[str]:
    yield "| work | rounds for a message |\n|---|---:|"
    for name, ratio in ratios().items():
        yield f"| {name} | {ratio:,.0f} |"
