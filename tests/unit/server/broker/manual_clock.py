"""A clock that a test moves."""

import heapq
from collections.abc import Callable

START_MS = 1_700_000_000_000


class ManualTimer:
    def __init__(self, callback: Callable[[], None]) -> None:
        self.callback: Callable[[], None] | None = callback

    def cancel(self) -> None:
        self.callback = None


class ManualClock:
    """Moves by hand; timers of one moment run in the order in which they were set."""

    def __init__(self) -> None:
        self.now_ms = 1_000
        self._timers: list[tuple[int, int, ManualTimer]] = []
        self._count = 0

    def monotonic_ms(self) -> int:
        return self.now_ms

    def monotonic_ns(self) -> int:
        return self.now_ms * 1_000_000

    def cpu_ms(self) -> int:
        return 0

    def wall_ms(self) -> int:
        return START_MS + self.now_ms

    def call_later(self, delay_ms: int, callback: Callable[[], None]) -> ManualTimer:
        timer = ManualTimer(callback)
        self._count += 1
        heapq.heappush(self._timers, (self.now_ms + delay_ms, self._count, timer))
        return timer

    def run_due(self) -> bool:
        """Whether anything ran."""
        has_run = False
        while self._timers and self._timers[0][0] <= self.now_ms:
            timer = heapq.heappop(self._timers)[2]
            if timer.callback is not None:
                callback, timer.callback = timer.callback, None
                callback()
                has_run = True
        return has_run

    @property
    def live_count(self) -> int:
        return sum(timer.callback is not None for _, _, timer in self._timers)
