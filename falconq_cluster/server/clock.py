"""The clock: wall time, monotonic time and timers.

Rules:
- Monotonic time never goes back, and is the only time that timers use; wall time is an untrusted hint.
- Every decision of a node that depends on time asks this clock.
"""

import asyncio
import time
from abc import ABC, abstractmethod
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


class Alarm:
    """A timer that its owner sets again and again. At most one call of the callback is pending.

    The alarm and its owner form a reference cycle, so it suits only owners that last as long as the node.
    """

    def __init__(self, clock: Clock, callback: Callable[[], None]) -> None:
        self._clock, self._callback = clock, callback
        self._timer: Timer | None = None
        self.is_set = False
        self.due_ms = 0
        """The monotonic time for which the alarm was last set."""

    def set(self, delay_ms: int) -> None:
        """Has the callback run after this delay, in place of any pending call."""
        self.cancel()
        self.is_set, self.due_ms = True, self._clock.monotonic_ms() + delay_ms
        self._timer = self._clock.call_later(delay_ms, self._ring)

    def set_within(self, delay_ms: int) -> None:
        """Has the callback run after this delay, unless it is already due by then."""
        if not self.is_set or self._clock.monotonic_ms() + delay_ms < self.due_ms:
            self.set(delay_ms)

    def cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer, self.is_set = None, False

    def _ring(self) -> None:
        self._timer, self.is_set = None, False
        self._callback()


class Periodic(ABC):
    """A background task that runs at `start`, and then at each multiple of its period until `stop`."""

    def __init__(self, clock: Clock, period_ms: int) -> None:
        self._clock, self._period_ms = clock, period_ms
        self._alarm = Alarm(clock, self._tick)

    def start(self) -> None:
        self._tick()

    def stop(self) -> None:
        self._alarm.cancel()

    def _tick(self) -> None:
        self._alarm.set(until_tick_ms(self._clock, self._period_ms))  # A run that fails does not end the task.
        self._run_once()

    @abstractmethod
    def _run_once(self) -> None: ...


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
