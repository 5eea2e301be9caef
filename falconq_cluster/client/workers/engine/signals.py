"""Signals that stop a worker. They bypass the event loop, so they also arrive while a handler blocks it."""

import os
import signal
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager

REPEAT_S = 0.5
"""A signal this soon after the first is ignored as a duplicate.

`timeout` and `uv run` pass on a signal that the worker has already got as a member of their process group.
"""


class StopSignals:
    """A signal handler that calls `stop` for the first signal, and `abort` for a later one."""

    def __init__(self, stop: Callable[[], None], abort: Callable[[], None]) -> None:
        self._stop, self._abort = stop, abort
        self._first_at: float | None = None
        self.first: int | None = None
        self.second: int | None = None
        """`first` and `second` are the numbers of the signals that have come, or None."""

    @property
    def has_come(self) -> bool:
        """Whether there was a signal."""
        return self._first_at is not None

    def __call__(self, number: int, _frame: object) -> None:
        if self._first_at is None:
            self._first_at, self.first = time.monotonic(), number
            self._stop()
        elif time.monotonic() - self._first_at > REPEAT_S:
            self.second = number
            self._abort()


@contextmanager
def handling(numbers: Iterable[signal.Signals], handler: Callable[[int, object], None]) -> Iterator[None]:
    """Handles these signals, and restores their handlers afterwards. Only the main thread can do that."""
    with ExitStack() as handlers:
        for number in numbers:
            before = signal.signal(number, handler)
            handlers.callback(signal.signal, number, signal.SIG_DFL if before is None else before)
        yield


_fork = threading.local()


def _before_fork() -> None:
    """Holds back the signals that stop a worker, because Python would drop one that a new process gets at once."""
    _fork.numbers = [each for each in signal.Signals if isinstance(signal.getsignal(each), StopSignals)]
    _fork.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _fork.numbers)


def _after_fork() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _fork.mask)


def _restore_defaults() -> None:
    """Restores the default action of the stop signals in a forked child.

    A Python signal handler can't run during a native call, so with the worker's, `terminate()` might not end the child.
    """
    for number in _fork.numbers:
        signal.signal(number, signal.SIG_DFL)
        signal.set_wakeup_fd(-1)  # Otherwise this process's signals would reach its parent's event loop.
    _after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_restore_defaults)
