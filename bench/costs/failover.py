"""The pause after the leader is killed, many times over."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator
from contextlib import closing
from statistics import median

from bench.costs.nodes import publishes, running
from bench.costs.waves import Waves

KILLS = 30


def measure(kills: int = KILLS) -> Iterator[str]:
    requests, pauses = publishes(["t"])[:64], []
    with running() as nodes:
        for number in range(kills):
            leader, *followers = nodes.by_role()
            with closing(Waves(followers[number % 2], 8)) as waves:
                waves.send(requests)
                began = time.perf_counter()
                leader.send(signal.SIGKILL)
                waves.send(requests[:1])
                pauses.append(1000 * (time.perf_counter() - began))
            leader.wait()
            nodes.start(leader)
    yield "| kills | best | median | worst |\n|---:|---:|---:|---:|"
    yield f"| {kills} | {min(pauses):.0f} ms | {median(pauses):.0f} ms | {max(pauses):.0f} ms |"
