"""The clock: wall time, monotonic time and timers.

Rules:
- Monotonic time never goes back, and is the only time that timers use; wall time is an untrusted hint.
- Every decision of a node that depends on time asks this clock.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Protocol


class Timer(Protocol):
    """A scheduled callback."""

    def cancel(self) -> None:
        """Cancels the callback; harmless when it already ran."""


class Clock(Protocol):
    """Reads time and runs callbacks later, all on one thread."""

    def monotonic_ms(self) -> int:
        """Milliseconds since an arbitrary start; never goes back."""

    def monotonic_ns(self) -> int:
        """The monotonic time in nanoseconds, for measuring durations that are reported to users."""

    def wall_ms(self) -> int:
        """Milliseconds since 1970, according to the machine; may jump."""

    def cpu_ms(self) -> int:
        """The CPU time that the process has used."""

    def call_later(self, delay_ms: int, callback: Callable[[], None]) -> Timer:
        """Runs the callback once, `delay_ms` from now; 0 means in the next loop iteration."""


def until_tick_ms(clock: Clock, period_ms: int) -> int:
    """Returns the delay until monotonic time is next a multiple of the period.

    Periodic tasks that use this delay run at the same moments, so the process wakes less often.
    """
    early_ms = 2  # A timer of the loop may fire a little before its tick.
    return period_ms + early_ms - (clock.monotonic_ms() + early_ms) % period_ms


class LoopClock:
    """The clock of a process: the timers of an asyncio loop, and the machine's clocks."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop

    def monotonic_ms(self) -> int:
        return time.monotonic_ns() // 1_000_000

    monotonic_ns = staticmethod(time.monotonic_ns)  # No wrapper, for speed: each request calls it twice.

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def cpu_ms(self) -> int:
        return time.process_time_ns() // 1_000_000

    def call_later(self, delay_ms: int, callback: Callable[[], None]) -> Timer:
        if delay_ms <= 0:
            return self._loop.call_soon(callback)
        return self._loop.call_later(delay_ms / 1000, callback)
