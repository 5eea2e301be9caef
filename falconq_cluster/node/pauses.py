"""Pauses of the process: stalls of its event loop, and collections of garbage.

Rules:
- A stall is seen by a timer that runs late, whatever held it up: long work, a collection, or another process.
"""

from __future__ import annotations

import gc

from falconq_cluster.clock import Clock, Timer, until_tick_ms
from falconq_cluster.telemetry import Metrics

PERIOD_MS = 200
"""The period of the timer whose lateness reveals stalls of the event loop.

It is short enough to see every stall that could cause an election, and long enough to rarely wake an idle node.
"""


class PauseWatch:
    """Times the pauses from `start` to `stop`."""

    def __init__(self, clock: Clock, metrics: Metrics) -> None:
        self._clock = clock
        self._delays = metrics.loop_delay
        self._collections = [metrics.gc_pauses.labels(str(number)) for number in range(len(gc.get_threshold()))]
        self._due_ns = self._collection_began_ns = 0
        self._timer: Timer | None = None

    def start(self) -> None:
        gc.callbacks.append(self._time_collection)
        self._set_timer()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            gc.callbacks.remove(self._time_collection)

    def _set_timer(self) -> None:
        delay_ms = until_tick_ms(self._clock, PERIOD_MS)
        self._due_ns = self._clock.monotonic_ns() + delay_ms * 1_000_000
        self._timer = self._clock.call_later(delay_ms, self._time_loop)

    def _time_loop(self) -> None:
        self._delays.add(max(self._clock.monotonic_ns() - self._due_ns, 0))
        self._set_timer()

    def _time_collection(self, phase: str, info: dict[str, int]) -> None:
        """Times a garbage collection. The collector calls this on any thread, but never on two at once."""
        if phase == "start":
            self._collection_began_ns = self._clock.monotonic_ns()
        else:
            self._collections[info["generation"]].add(self._clock.monotonic_ns() - self._collection_began_ns)
