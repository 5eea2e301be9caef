"""Runs blocking disk work in a thread, off the event loop, and measures how long syncs take.

Rules:
- Jobs run one at a time, in the order of their submission; `done` runs on the loop, in the same order.
- Every submitted job runs, also when the worker is stopped after it.
- A node whose disk stalled does not campaign until a sync was fast again (P7).
"""

import asyncio
import contextlib
import contextvars
import queue
import threading
import time
from collections.abc import Callable, Sequence

import msgspec

HUNG_STALLS = 6
"""A sync is considered hung after this many times `stall_ms`.

A follower whose disk is only slow still counts toward a majority.
"""


class _Job(msgspec.Struct, frozen=True):
    steps: tuple[Callable[[], None], ...]
    done: Callable[[BaseException | None], None]


class ThreadDiskWorker:
    """Runs disk work in a dedicated thread and reports to the loop."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        *,
        name: str = "falconq-disk",
        observe: Callable[[float], None] | None = None,
    ) -> None:
        """`observe` gets the duration of each job that succeeded, in seconds, in the thread."""
        self._loop = loop
        self._observe = observe
        self._jobs: queue.SimpleQueue[_Job | None] = queue.SimpleQueue()
        self._is_stopped = False
        # Without it `done` would run in the thread's empty context, and its log lines would lack the node's fields.
        self._context = contextvars.copy_context()
        # A daemon: a disk that hangs forever must not keep a stopped process alive.
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def submit(self, steps: Sequence[Callable[[], None]], done: Callable[[BaseException | None], None]) -> None:
        """Run the steps in order in the worker, then `done(error)` on the loop; the first error ends the job.

        Raises: RuntimeError after `stop`.
        """
        if self._is_stopped:
            raise RuntimeError("the disk worker is stopped")
        self._jobs.put(_Job(tuple(steps), done))

    def stop(self, timeout_ms: int = 5000) -> bool:
        """Refuse new jobs and wait for the submitted ones; False when they take longer than the timeout."""
        if not self._is_stopped:
            self._is_stopped = True
            self._jobs.put(None)
        self._thread.join(timeout_ms / 1000)
        return not self._thread.is_alive()

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None:
            error: BaseException | None = None
            started = time.perf_counter()
            try:
                for step in job.steps:
                    step()
                if self._observe is not None:
                    self._observe(time.perf_counter() - started)
            except BaseException as raised:  # noqa: BLE001 - also StopProcess: `done` decides what to do.
                error = raised
            # A closed loop means that the process is ending: the bytes are on disk, and `done` is no longer needed.
            with contextlib.suppress(RuntimeError):
                self._loop.call_soon_threadsafe(job.done, error, context=self._context)


class DiskHealth:
    """Times syncs, and the switch to a snapshot's store: a disk that stalls must not hold up the cluster (P7)."""

    def __init__(self, *, slow_ms: int, stall_ms: int, now_ms: Callable[[], int]) -> None:
        self._slow_ms, self._stall_ms = slow_ms, stall_ms
        self._now_ms = now_ms
        self._started_ms: int | None = None
        self._ended_ms: int | None = None
        """When the disk finished the sync; the loop may learn of it much later."""
        self._streak_ms = 0
        """The total duration of the latest consecutive slow syncs. A fast sync resets it to 0."""
        self.last_sync_ms = 0

    def sync_started(self, steps: Sequence[Callable[[], None]]) -> list[Callable[[], None]]:
        """Start timing a sync. Of the returned steps, the last one also notes, in its thread, when the disk finished.

        The loop's delay must not count as the disk's: a throttled process would suspect its disk forever.
        """
        self._started_ms, self._ended_ms = self._now_ms(), None
        *first, last = steps

        def last_and_note() -> None:
            last()
            self._ended_ms = self._now_ms()

        return [*first, last_and_note]

    def sync_finished(self) -> int:
        """End a successful sync and return its duration in milliseconds. This may change `is_suspect`."""
        took_ms = self.last_sync_ms = self.waited_ms()
        self._started_ms = None
        self._streak_ms = self._streak_ms + took_ms if took_ms >= self._slow_ms else 0
        return took_ms

    @property
    def is_suspect(self) -> bool:
        """Whether one sync, or several slow ones in a row, have lasted `stall_ms`. One that is not slow ends that."""
        waited_ms = self.waited_ms()
        return self._streak_ms + (waited_ms if waited_ms >= self._slow_ms else 0) >= self._stall_ms

    def is_stalled(self) -> bool:
        """Whether the last sync or the running one has lasted `stall_ms` by itself."""
        return self.pace_ms() >= self._stall_ms

    def pace_ms(self) -> int:
        """Returns how long a sync takes now, going by the last one and the running one."""
        return max(self.last_sync_ms, self.waited_ms())

    def is_hung(self) -> bool:
        """Whether the running sync has lasted so long that no commit should wait for it."""
        return self.waited_ms() >= HUNG_STALLS * self._stall_ms

    def waited_ms(self) -> int:
        """Duration of the running sync so far; 0 without one."""
        started, ended = self._started_ms, self._ended_ms
        return 0 if started is None else (self._now_ms() if ended is None else ended) - started
