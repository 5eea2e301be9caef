"""Keeps each run of Python's garbage collector short, however large the state is.

A collection stops the loop for about 0.5 ms for each thousand objects that it scans, and ten thousand topics are more
than a million objects. So whenever many objects have become old, they are collected once and then frozen: later
collections skip them. Reference counting still frees a frozen object, unless it is part of a cycle.

A node should have no cycles that outlast an iteration of its loop. If a bug or a library makes some,
node/resources/leaks.py frees them.
"""

import asyncio
import gc

from falconq_cluster.server.clock import Clock
from falconq_cluster.server.telemetry import Metrics

THRESHOLDS = (20_000, 0, 2**30)
"""The arguments of `gc.set_threshold`.

The first is high, because requests in progress consist of many objects. The last is never reached, so Python never
starts a full collection on its own.
"""
OLDEST = 2
OLD_COUNT_MAX = 10_000


def time_collections(clock: Clock, metrics: Metrics) -> None:
    """Has each collection timed from now on. The collector may run on any thread, but never on two at once."""
    histograms = [metrics.gc_pauses.labels(str(number)) for number in range(len(THRESHOLDS))]
    began_ns = 0

    def note(phase: str, info: dict[str, int]) -> None:
        nonlocal began_ns
        if phase == "start":
            began_ns = clock.monotonic_ns()
        else:
            histograms[info["generation"]].add(clock.monotonic_ns() - began_ns)

    gc.callbacks.append(note)


class GarbageCollection:
    """Steers the collector of this process from `start` on."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._is_freeze_due = False

    def start(self) -> None:
        gc.freeze()
        gc.set_threshold(*THRESHOLDS)
        gc.callbacks.append(self._collected)

    def _collected(self, phase: str, info: dict[str, int]) -> None:
        """Schedules `_freeze` once the oldest generation has many objects. The collector calls this on any thread.

        A log entry may be being applied at that moment. Freezing at once would keep the temporary reference cycles of
        that work in memory, because frozen objects are not collected.
        """
        if phase == "start" or not info["generation"] or self._is_freeze_due or self._loop.is_closed():
            return
        if len(gc.get_objects(OLDEST)) > OLD_COUNT_MAX:
            self._is_freeze_due = True
            # The short delay gives the freeze a loop iteration of its own.
            self._loop.call_soon_threadsafe(self._loop.call_later, 0.001, self._freeze)

    def _freeze(self) -> None:
        gc.collect()
        gc.freeze()
        self._is_freeze_due = False
