"""A deterministic discrete-event scheduler, with simulated processes and their clocks.

The `World` keeps all events in one heap and has one seeded random generator, so a seed always produces the same run.
Time jumps from one event to the next, and events with the same time run in the order in which they were scheduled. A
dead process runs no more events. A paused process runs them when it resumes.

Every I/O call and timer of a process goes through `Process.touch`, which is where an injected crash takes effect. A
crash can therefore fall between any two side effects.
"""

import random
from collections.abc import Callable
from heapq import heappop, heappush

from tests.sim.world.trace import Trace

US_PER_MS = 1000
US_PER_S = 1_000_000
EVENTS_PER_INSTANT_MAX = 20_000
"""More events than this at a single instant are reported as a livelock."""
LIBRARY_CLOCK_STEP_S = 1e-6
"""PySyncObj busy-waits for its clock to advance, so each reading adds this step. It is too small to skew timers."""
NOT_CONVERGED = "not converged"
"""A violation of liveness begins with these words."""


class Crashed(BaseException):
    """Unwinds the stack of a process that died in the middle of a call."""


class Violation(BaseException):
    """Reports a broken invariant, and ends the run.

    It is not an `Exception`, so that the product's error handlers cannot catch it.
    """


class Process:
    """One run of a program on a host, from its start to its death."""

    __slots__ = (
        "_library_clock_s", "clock", "crash_after_touches", "deferred", "is_alive", "name", "paused_until_us", "world",
    )  # fmt: skip

    def __init__(self, world: World, name: str, clock: ProcessClock) -> None:
        self.world = world
        self.name = name
        self.clock = clock
        self.is_alive = True
        self.paused_until_us = 0
        self.deferred: list[tuple[int, Event]] = []
        """The events that came due while the process was paused, each with its sequence number."""
        self.crash_after_touches = 0
        self._library_clock_s = 0.0
        clock.process = self

    def touch(self, what: str) -> None:
        """Marks an I/O call. Raises Crashed if the process is dead, or if an injected crash is due at this call."""
        if not self.is_alive:
            raise Crashed(what)
        if self.crash_after_touches:
            self.crash_after_touches -= 1
            if not self.crash_after_touches:
                self.is_alive = False
                self.world.trace.add(self.world.now_us, self.name, "died at", what)
                raise Crashed(what)

    def library_clock_s(self) -> float:
        """Returns the process's monotonic time for PySyncObj. It advances a little at every call."""
        now_s, next_s = self.clock.monotonic_us() / US_PER_S, self._library_clock_s + LIBRARY_CLOCK_STEP_S
        self._library_clock_s = next_s = max(now_s, next_s)
        return next_s


class Event:
    """A scheduled callback that can be cancelled."""

    __slots__ = ("callback", "is_cancelled", "process")

    def __init__(self, callback: Callable[[], None], process: Process | None) -> None:
        self.callback = callback
        self.process = process
        self.is_cancelled = False

    def cancel(self) -> None:
        self.is_cancelled = True


class World:
    """The state that a whole run shares: the time, the event queue, the random generator and the trace."""

    def __init__(self, seed: str) -> None:
        self.random = random.Random(seed)
        self.now_us = 0
        self.trace = Trace()
        self.current: Process | None = None
        self.on_crash: Callable[[Process], None] = lambda process: None
        self.on_error: Callable[[Process, BaseException], None] = _raise
        self.after_event: Callable[[Process], None] = lambda process: None
        self._heap: list[tuple[int, int, Event]] = []
        self._order = 0
        self._instant_count = 0

    def at(self, delay_us: int, callback: Callable[[], None], process: Process | None = None) -> Event:
        """Schedules the callback `delay_us` from now. If it belongs to a process, it is dropped when that dies."""
        event = Event(callback, process)
        self._order = order = self._order + 1
        heappush(self._heap, (self.now_us + delay_us if delay_us > 0 else self.now_us, order, event))
        return event

    def run(self, until_us: int, *, stop: Callable[[], bool] | None = None) -> bool:
        """Runs events until `until_us`, or until `stop` returns true after an event. Returns whether `stop` did."""
        heap = self._heap
        while heap and heap[0][0] <= until_us:
            time_us, order, event = heappop(heap)
            if event.is_cancelled:
                continue
            process = event.process
            if process is not None:
                if not process.is_alive:
                    continue
                if process.paused_until_us > time_us:
                    process.deferred.append((order, event))
                    continue
            if time_us > self.now_us:
                self.now_us = time_us
                self._instant_count = 0
            else:
                self._count_instant()
            if process is None:
                event.callback()
            else:
                self.enter(process, event.callback)
            if stop is not None and stop():
                return True
        if until_us > self.now_us:
            self.now_us = until_us
            self._instant_count = 0
        return False

    def pause(self, process: Process, duration_us: int) -> None:
        """Suspends the process, and defers the events that come due meanwhile."""
        process.paused_until_us = max(process.paused_until_us, self.now_us + duration_us)
        self.at(duration_us, lambda: self.resume(process, is_early=False))

    def resume(self, process: Process, *, is_early: bool = True) -> None:
        """Resumes a process and runs its deferred events in order. Without `is_early`, its pause must be over."""
        if is_early:
            process.paused_until_us = min(process.paused_until_us, self.now_us)
        if process.paused_until_us > self.now_us:
            return
        deferred, process.deferred = process.deferred, []
        for order, event in deferred:
            heappush(self._heap, (self.now_us, order, event))

    def enter(self, process: Process, call: Callable[[], None]) -> None:
        """Runs `call` as the process, and passes a crash or an exception in it to `on_crash` or `on_error`."""
        outer, self.current = self.current, process
        try:
            call()
        except Crashed:
            if outer is process:
                raise  # A client called the process from one of its own callbacks. The outer call must unwind too.
            self.on_crash(process)
        except Violation:
            raise
        except BaseException as error:  # noqa: BLE001  # the top-level handler of a simulated process
            self.on_error(process, error)
        else:
            if process.is_alive:
                self.after_event(process)
        finally:
            self.current = outer

    def note(self, who: str, what: str, detail: object = "", fingerprint: bytes = b"") -> None:
        """Adds an event to the trace."""
        self.trace.add(self.now_us, who, what, detail, fingerprint)

    def happens(self, probability: float) -> bool:
        """Returns True with the given probability."""
        return self.random.random() < probability

    def _count_instant(self) -> None:
        self._instant_count += 1
        if self._instant_count > EVENTS_PER_INSTANT_MAX:
            raise Violation(f"livelock: {EVENTS_PER_INSTANT_MAX} events at {self.now_us} us")


class ProcessClock:
    """The clocks of a process, which implement `clock.Clock`. Both can drift, and the wall clock can also jump."""

    def __init__(self, world: World, *, rate: float, wall_offset_us: int) -> None:
        self._world = world
        self._rate = rate
        self._mark_us = world.now_us
        self._mark_monotonic_us = float(world.now_us)
        self.wall_offset_us = wall_offset_us
        self.process: Process | None = None

    @property
    def rate(self) -> float:
        """The clock's speed, in local microseconds per simulated microsecond."""
        return self._rate

    @rate.setter
    def rate(self, rate: float) -> None:
        self._mark_monotonic_us = self.monotonic_us()
        self._mark_us = self._world.now_us
        self._rate = rate

    def monotonic_us(self) -> float:
        return self._mark_monotonic_us + (self._world.now_us - self._mark_us) * self._rate

    def monotonic_ms(self) -> int:
        # This is a hot path, so `monotonic_us` is inlined.
        return int(self._mark_monotonic_us + (self._world.now_us - self._mark_us) * self._rate) // US_PER_MS

    def monotonic_ns(self) -> int:
        return int(self.monotonic_us() * 1000)

    def cpu_ms(self) -> int:
        return 0

    def wall_ms(self) -> int:
        return (int(self.monotonic_us()) + self.wall_offset_us) // US_PER_MS

    def call_later(self, delay_ms: int, callback: Callable[[], None]) -> Event:
        if self.process is not None:
            self.process.touch("timer")
        return self._world.at(int(delay_ms * US_PER_MS / self._rate), callback, self.process)


def _raise(process: Process, error: BaseException) -> None:
    raise error
