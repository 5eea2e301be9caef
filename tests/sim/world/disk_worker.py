"""A simulated disk thread, which implements `raft.ports.DiskWorker`.

Jobs run one at a time, in order. Each step of a job is a separate event whose delay depends on the disk's current
speed. Other events run between the steps, so a crash can interrupt a job between any two of them.
"""

from collections import deque
from collections.abc import Callable, Sequence

from tests.sim.world.disk_speed import DiskSpeed
from tests.sim.world.time import Process, World

HUNG_STEP_US = 20_000

Steps = Sequence[Callable[[], None]]
Done = Callable[[BaseException | None], None]


class SimDiskWorker:
    """The disk thread of one process."""

    def __init__(self, world: World, process: Process, speed: DiskSpeed) -> None:
        self._world = world
        self._process = process
        self._speed = speed
        self._jobs: deque[tuple[Steps, Done]] = deque()
        self._is_busy = False

    def submit(self, steps: Steps, done: Done) -> None:
        self._process.touch("submit")
        self._jobs.append((list(steps), done))
        if not self._is_busy:
            self._start()

    def _start(self) -> None:
        if not self._jobs:
            self._is_busy = False
            return
        self._is_busy = True
        steps, done = self._jobs.popleft()
        self._step(steps, 0, done)

    def _step(self, steps: Steps, number: int, done: Done) -> None:
        if number == len(steps):
            self._world.at(self._world.random.randrange(100), lambda: self._finish(done, None), self._process)
            return
        duration_us = self._duration_us() + (0 if number else self._speed.job_us)
        self._world.at(duration_us, lambda: self._run(steps, number, done), self._process)

    def _run(self, steps: Steps, number: int, done: Done) -> None:
        if self._speed.hung_until_us > self._world.now_us:
            # Poll in short intervals, because the fault may be healed early.
            delay_us = min(self._speed.hung_until_us - self._world.now_us, HUNG_STEP_US)
            self._world.at(delay_us, lambda: self._run(steps, number, done), self._process)
            return
        try:
            steps[number]()
        except Exception as error:  # noqa: BLE001  # the worker hands any error to `done`
            failure = error
            self._world.at(0, lambda: self._finish(done, failure), self._process)
            return
        self._step(steps, number + 1, done)

    def _finish(self, done: Done, error: BaseException | None) -> None:
        # The next job starts without waiting for the callback, as it would in a real thread.
        self._start()
        done(error)

    def _duration_us(self) -> int:
        speed, random = self._speed, self._world.random
        duration_us = speed.step_us + int(speed.jitter_us * random.random())
        if speed.slow_share and random.random() < speed.slow_share:
            duration_us += int(speed.slow_us * random.random())
        return duration_us
