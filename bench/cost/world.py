"""Makes a whole process repeatable, so that it executes the same instructions on an idle machine and on a busy one.

`install` replaces what would differ between two runs. It changes nothing in the product, and therefore works for
any revision. It must run before uvloop and the product are imported, because they keep references.

- Time is virtual, and advances by a fixed step in each iteration of the main event loop.
- Threads take turns. Each iteration runs the threads that have work, one at a time and until they wait again.
- TCP sockets are Unix sockets, which have no timers, and deliver before `send` returns.
- Random bytes come from a seed.
"""

import os
import queue
import random
import select
import selectors
import socket
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any

HOST = "127.0.0.1"
EPOCH_NS = 1_900_000_000 * 10**9
TURN_S_MAX = 120
"""A turn ends the run after this much real time."""


class Clock:
    """The virtual time, in each form that the module `time` offers."""

    def __init__(self) -> None:
        self.monotonic_ns = 0
        self.advance(1_000 * 10**9)

    def advance(self, step_ns: int) -> None:
        self.monotonic_ns = now_ns = self.monotonic_ns + step_ns
        self.monotonic = self.perf_counter = now_ns / 1e9
        self.time_ns = EPOCH_NS + now_ns
        self.time = self.time_ns / 1e9


clock = Clock()
_threads: list[Thread] = []
_turn_ended = threading.Lock()


class Thread(threading.Thread):
    """A thread that runs only while the main thread waits for it."""

    def start(self) -> None:
        self.has_work: Callable[[], object] = lambda: True
        self.turn = threading.Lock()
        self.turn.acquire()
        _threads.append(self)
        super().start()

    def run(self) -> None:
        self.turn.acquire()
        try:
            super().run()
        finally:
            _threads.remove(self)
            _turn_ended.release()

    def join(self, timeout: float | None = None) -> None:
        deadline = float("inf") if timeout is None else clock.monotonic + timeout
        _wait_until(lambda: self not in _threads or clock.monotonic >= deadline)


def give_turns() -> None:
    """Runs each thread that has work. Only the main thread calls this."""
    for thread in _threads.copy():
        if thread.has_work():
            thread.turn.release()
            if not _turn_ended.acquire(timeout=TURN_S_MAX):
                raise SystemExit(f"The thread {thread.name} waits in a way that bench/cost/world.py does not know.")


def _wait_until(has_work: Callable[[], object]) -> None:
    thread = threading.current_thread()
    assert isinstance(thread, Thread), "The main thread must not block."
    thread.has_work = has_work
    _turn_ended.release()
    thread.turn.acquire()


class _Queue(queue.SimpleQueue[Any]):
    def get(self, block: bool = True, timeout: float | None = None) -> Any:  # noqa: FBT001, FBT002
        assert timeout is None, "A queue's timeout is not simulated."
        if block and self.empty():
            _wait_until(self.qsize)
        return self.get_nowait()


class _Selector(selectors.EpollSelector):
    """Gives the event loop of another thread one iteration in each turn."""

    def __init__(self) -> None:
        super().__init__()
        self._events = select.poll()
        self._events.register(self.fileno(), select.POLLIN)

    def select(self, timeout: float | None = None) -> Any:
        deadline = float("inf") if timeout is None else clock.monotonic + timeout
        _wait_until(lambda: clock.monotonic >= deadline or self._events.poll(0))
        return super().select(0)


class _Socket(socket.socket):
    """A Unix socket that passes for TCP. Its ports are known only within this process."""

    def __init__(self, family: int = -1, type: int = -1, proto: int = -1, fileno: int | None = None) -> None:  # noqa: A002
        if family == socket.AF_INET and fileno is None:
            family, proto = socket.AF_UNIX, 0
        super().__init__(family, type, proto, fileno)

    def bind(self, address: Any) -> None:
        super().bind(self._name(address))

    def connect(self, address: Any) -> None:
        super().connect(self._name(address))

    def setsockopt(self, level: int, *arguments: Any) -> None:
        if level == socket.SOL_SOCKET:
            super().setsockopt(level, *arguments)

    def getsockname(self) -> tuple[str, int]:
        return HOST, int(super().getsockname()[-5:] or 0)

    def getpeername(self) -> tuple[str, int]:
        return HOST, int(super().getpeername()[-5:] or 0)

    @staticmethod
    def _name(address: tuple[str, int]) -> str:
        return f"\0falconq-cost-{os.getpid():010}-{address[1]:05}"


def install() -> None:
    """Changes this process for good."""
    for name in vars(clock):
        setattr(time, name, partial(getattr, clock, name))
    sys.modules["pysyncobj.monotonic"] = time  # That module would read the system's clock through ctypes.
    _turn_ended.acquire()
    sys.setswitchinterval(TURN_S_MAX)
    threading.Thread, queue.SimpleQueue, selectors.DefaultSelector = Thread, _Queue, _Selector
    socket.socket = _Socket
    os.urandom = random._urandom = random.Random(0).randbytes  # noqa: SLF001 (`SystemRandom` reads this name)
