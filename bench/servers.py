"""Starts, measures and stops three servers of one kind. No process outlives the run."""

import os
import random
import re
import resource
import signal
import string
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar
from urllib.error import HTTPError

import psutil

PUBLISH, SEQUENTIAL = "single publishes, 64 connections", "one publish after the other"
BATCHES, PULL = "batches of 500", "pull 100 and acknowledge"
TIMED_BATCHES, TRACED_BATCHES = "the same with one `ttlMs`", "the same with `traceparent`"
CELERY_SEND, CELERY_WORK = "Celery `delay()`", "Celery tasks at prefetch 1"
CELERY_DEFAULTS = "Celery tasks with its defaults"
FAILOVER = "from a killed leader to the next publish"
CONNECTIONS, WORKERS, BATCH_CONNECTIONS = 64, 32, 4
MESSAGE_BYTES, BATCH, TAKEN = 256, 500, 100
"""Size of a message, messages in a batch, and messages that are taken and acknowledged together."""
MEMBERS = (0, 1, 2)
READY_S = 90.0
PAUSE_S = 0.05
QUIET_S, LOOK_S, QUIET_SHARE = 3.0, 0.04, 0.2

Figures = dict[str, Any]
"""`rate`: messages per second. `p50`, `p99`: ms per request. `cost`: µs of all servers per message. `pause`: ms.
`load_cost`: µs per message of the programs that make the load.
A turn with too few requests for percentiles of its own has the list `delays_ms` instead."""


@dataclass(frozen=True, slots=True)
class Load:
    """What clients have done."""

    count: int
    """Messages."""
    seconds: float
    p50_ms: float
    p99_ms: float


def own_busy_s() -> float:
    """Returns the CPU time of this process, and of its children that have ended, such as wrk."""
    usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)


def process_busy_s(pid: int) -> float:
    """Returns the time on the CPU clock of a process. The ticks in `/proc` are too coarse for a short turn."""
    return time.clock_gettime(~pid << 3 | 2)


def anonymous_bytes(pid: int | None = None) -> int:
    """Returns the resident memory of a process, or of this one, without mapped files such as the store's."""
    memory = psutil.Process(pid).memory_info()
    return memory.rss - memory.shared


class Servers(ABC):
    """Three members, numbered from 0."""

    program: ClassVar[str]
    """What is on the path if it is installed; with `version`, it says which one it is."""
    version: ClassVar[Sequence[str]] = ("--version",)

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def release(self) -> str:
        """Returns the installed version."""
        said = subprocess.run([self.program, *self.version], capture_output=True, text=True, check=False)
        found = re.search(r"\d+\.\d+\.\d+", said.stdout + said.stderr)
        return found[0] if found else "?"

    @abstractmethod
    def start(self) -> None:
        """Returns when all members are there and messages can be published."""

    @abstractmethod
    def works(self) -> Mapping[str, Callable[[float], Load]]:
        """Name of a measurement -> what does it for so many seconds, in this order."""

    @abstractmethod
    def fail_over(self) -> float | None:
        """Kills the leader. Milliseconds until a publish that began after it is acknowledged."""

    def prepare(self, title: str, seconds: float) -> None:  # noqa: B027
        """Does what a turn of this work needs, but should not pay for."""

    def measure(
        self, work: Callable[[float], Load], seconds: float, load_busy_s: Callable[[], float] = own_busy_s
    ) -> Figures:
        """Runs the work on quiet servers. Its cost includes what they do afterwards, such as compactions."""
        before_s, load_before_s = self._busy_s_when_quiet(), load_busy_s()
        load = work(seconds)
        load_s = load_busy_s() - load_before_s
        servers_s = self._busy_s_when_quiet() - before_s
        costs = {"cost": 1e6 * servers_s / max(load.count, 1), "load_cost": 1e6 * load_s / max(load.count, 1)}
        return {"rate": load.count / load.seconds, "p50": load.p50_ms, "p99": load.p99_ms, **costs}

    def wait_until_quiet(self) -> None:
        self._busy_s_when_quiet()

    def _busy_s_when_quiet(self) -> float:
        deadline, before = time.monotonic() + QUIET_S, -1.0
        while (busy := self.busy_s()) - before > QUIET_SHARE * LOOK_S and time.monotonic() < deadline:
            before = busy
            time.sleep(LOOK_S)
        return busy

    # Processes.

    def spawn(self, name: str, *command: str, **environment: str) -> None:
        with (self.directory / f"{name}.log").open("ab") as log:
            self.processes[name] = subprocess.Popen(
                ["setpriv", "--pdeathsig", "KILL", *command],
                cwd=self.directory,
                env=os.environ | environment,
                start_new_session=True,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def kill(self, name: str) -> None:
        """Does not wait: the system may take longer to clean up after it than the others to go on."""
        os.killpg(self.processes[name].pid, signal.SIGKILL)

    def stop(self) -> None:
        for name, process in self.processes.items():
            self.kill(name)
            process.wait()
        self.processes.clear()

    def owns(self, process: psutil.Process) -> bool:
        """Whether a process is part of a server."""
        session = os.getsid(process.pid)
        return any(each.pid == session for each in self.processes.values())

    def busy_s(self) -> float:
        """Returns the CPU time of all servers and their children so far."""
        busy_s = 0.0
        for process in psutil.process_iter():
            with suppress(OSError, psutil.Error):
                if self.owns(process):
                    times = process.cpu_times()
                    busy_s += process_busy_s(process.pid) + times.children_user + times.children_system
        return busy_s

    def until[T](self, what: str, probe: Callable[[], T | None]) -> T:
        """The first answer that is neither None nor False; servers that start refuse connections."""
        deadline = time.monotonic() + READY_S
        while True:
            try:
                found = probe()
            except (OSError, ValueError, LookupError) as error:
                found, last = None, repr(error)
                if isinstance(error, HTTPError):
                    error.close()
            else:
                last = repr(found)
            if found is not None and found is not False:
                return found
            if time.monotonic() > deadline:
                raise TimeoutError(f"{type(self).__name__}: waited {READY_S:.0f} s for {what}: {last}")
            time.sleep(PAUSE_S)


def texts(count: int, size: int = MESSAGE_BYTES) -> list[str]:
    """Messages that differ, since servers may pack what they store."""
    chance = random.Random(count)
    return ["".join(chance.choices(string.ascii_letters, k=size)) for _ in range(count)]
