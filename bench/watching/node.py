"""A node that measures what its own telemetry costs: `python -m bench.watching.node serve …`.

Rules:
- After SIGUSR1 it switches counting and tracing on and off, in slices of time. Two processes differ by more than the
  figure that is sought; two neighbouring slices of one process do not.
- It writes what it has measured as lines of JSON, into files of its working directory.
"""

from __future__ import annotations

import asyncio
import gc
import json
import random
import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from falconq_cluster.broker.limits import BrokerMetrics
from falconq_cluster.broker.proposals.recent_entries import RecentEntries
from falconq_cluster.entry import main
from falconq_cluster.gateway.telemetry.requests import AnsweredRequests
from falconq_cluster.node.node import Node
from falconq_cluster.telemetry import Metrics

SLICE_S = 0.02
COUNTING = (AnsweredRequests.add, BrokerMetrics.count_published, RecentEntries.applied)
"""What a publish runs for metrics, traces and the slow log."""
START, SCRAPE = Node.start, Metrics.scrape


def skip(*_arguments: object) -> None:
    """Stands in for what counts."""


def note(file: str, line: object) -> None:
    with Path(file).open("a") as output:
        print(json.dumps(line), file=output)


def exporting_s() -> float:
    """Processor time of the thread that sends spans."""
    threads = [each.ident or 0 for each in threading.enumerate() if each.name.startswith("Otel")]
    return sum(time.clock_gettime(time.pthread_getcpuclockid(each)) for each in threads)


async def alternate(node: Node) -> None:
    """Notes (seconds of the loop, publishes) of both kinds of slices, about once a second."""
    real = [method.__code__ for method in COUNTING]
    [partition] = node.machine.state.topics["bench"].partitions
    while True:
        sums, exported_s = {"on": [0.0, 0], "off": [0.0, 0]}, exporting_s()
        for kind in (kind for _ in range(25) for kind in random.sample(list(sums), 2)):
            # Setting an attribute of a class would make Python drop its specialised code for all of its methods.
            for method, code in zip(COUNTING, real, strict=True):
                method.__code__ = code if kind == "on" else skip.__code__
            began_s, offset = time.thread_time(), partition.next_offset
            await asyncio.sleep(SLICE_S)
            last = partition.next_offset
            while partition.next_offset == last:  # noqa: ASYNC110 (all slices end at the same point of an entry's way)
                await asyncio.sleep(0.001)
            sums[kind][0] += time.thread_time() - began_s
            sums[kind][1] += partition.next_offset - offset
        note("slices", sums | {"exporting": exporting_s() - exported_s})


def start(node: Node) -> None:
    START(node)
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGUSR1, lambda: loop.create_task(alternate(node)))


def scrape(metrics: Metrics, **options: Any) -> Iterator[bytes]:
    """Notes the processor time of each part, and how much of it went into collecting garbage."""
    turns, collections, marks_s = [], [], []

    def mark(_phase: str, _details: object) -> None:
        marks_s.append(time.thread_time())

    gc.callbacks.append(mark)
    began_s = time.thread_time()
    for part in SCRAPE(metrics, **options):
        turns.append(time.thread_time() - began_s)
        collections.append(sum(marks_s[1::2]) - sum(marks_s[::2]))
        yield part
        marks_s.clear()
        began_s = time.thread_time()
    gc.callbacks.remove(mark)
    note("scrapes", turns)
    note("collections", collections)


if __name__ == "__main__":
    Node.start, Metrics.scrape = start, scrape
    main()
