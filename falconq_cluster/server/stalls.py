"""Detects that this process has not run for a while, for example because of a CPU limit, swapping or SIGSTOP.

One timer serves the metrics, the gateway's guard and the node's verdicts. It runs late whatever has held the event loop
up, but only a gap in which the process has hardly used the CPU is a *stall*. Otherwise the process was just busy.
"""

from collections.abc import Callable

from falconq_cluster.server.clock import Clock, Periodic

PERIOD_MS = 200
"""This is short enough to see most delays that could cause an election, and long enough to rarely wake an idle node."""
STALL_MS, STALL_CPU_SHARE = 2 * PERIOD_MS, 0.25
"""The process has stalled if the timer has not run for this long, and it has used less than this share of that time."""
NS_PER_MS = 1_000_000


class StallDetector(Periodic):
    """Measures the gaps between the ticks of a timer. It reports nothing before `start` and after `stop`."""

    def __init__(self, clock: Clock) -> None:
        super().__init__(clock, PERIOD_MS)
        self.on_tick: Callable[[int], None] = lambda _gap_ms: None
        """Called at each tick with the time since the previous one."""
        self.on_delay: Callable[[int], None] = lambda _late_ns: None
        """Called at each tick with the time by which it is late."""
        self._ticked_ms = self._ticked_cpu_ms = self._due_ns = 0
        self._stall_ms = self._woke_ms = 0
        """The length of the last stall, and the monotonic time of its end."""

    def start(self) -> None:
        self._ticked_ms, self._due_ns = self._clock.monotonic_ms(), self._clock.monotonic_ns()
        super().start()

    def tick_if_overdue(self, gap_ms: int) -> None:
        """Ticks at once if the last tick is older than this, because a process may wake anywhere in its code."""
        if self._alarm.is_set and self._clock.monotonic_ms() - self._ticked_ms > gap_ms:
            self._tick()

    def recent_stall_ms(self, within_ms: int) -> int:
        """Returns the length of the last stall, or 0 if none has ended within this time."""
        now_ms = self._clock.monotonic_ms()
        return self._stall_until(now_ms) or (self._stall_ms if now_ms - self._woke_ms < within_ms else 0)

    def _stall_until(self, now_ms: int) -> int:
        gap_ms = now_ms - self._ticked_ms
        is_long = gap_ms > STALL_MS and self._alarm.is_set
        return gap_ms if is_long and self._clock.cpu_ms() - self._ticked_cpu_ms < gap_ms * STALL_CPU_SHARE else 0

    def _run_once(self) -> None:
        now_ns = self._clock.monotonic_ns()
        now_ms = now_ns // NS_PER_MS
        if stall_ms := self._stall_until(now_ms):
            self._stall_ms, self._woke_ms = stall_ms, now_ms
        self.on_delay(max(now_ns - self._due_ns, 0))
        self._due_ns = now_ns + (self._alarm.due_ms - now_ms) * NS_PER_MS
        gap_ms, self._ticked_ms, self._ticked_cpu_ms = now_ms - self._ticked_ms, now_ms, self._clock.cpu_ms()
        self.on_tick(gap_ms)
