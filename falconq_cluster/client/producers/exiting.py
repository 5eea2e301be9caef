"""Flushes the producers that still have messages or errors when the program ends.

Rules:
- A producer is in `unfinished` for as long as it has messages to send or errors to raise.
- If a flush fails, its error is logged and the program's exit code is 120. Python ignores what an exit handler raises,
  and `os._exit` would skip the program's other handlers and lose what its open files have buffered. So this module
  lets the last flush of `sys.stderr` fail, for which Python documents that exit code.
- A child process may be terminated or run no exit handlers, and a pool tells nobody its exit code. Its producers
  therefore flush after each message, except inside their `with` block, so that their caller gets the error.
"""

import atexit
import os
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Any

from falconq_cluster.client.log import log
from falconq_cluster.client.producers.accumulator import Reports

QUIET_WAIT_S = 1.0
"""How long the end of the program waits for a producer before it says so."""


class Exit:
    """What one process must do at its end."""

    def __init__(self) -> None:
        self.unfinished: dict[Callable[[], None], Reports] = {}
        """The function that flushes each producer, with the producer's reports."""
        self.is_over = False
        """Whether the producers have been flushed, so that nothing would send a later message."""

    def flush(self) -> None:
        self.is_over = True
        for flush, reports in self.unfinished.copy().items():
            notice = threading.Timer(QUIET_WAIT_S, reports.log_waiting)
            with suppress(RuntimeError):  # Some versions of Python start no thread while they exit.
                notice.start()
            try:
                flush()
            except Exception as error:  # noqa: BLE001 (the other producers must still be flushed)
                log.error("A producer of topic %s failed, and the program has ended: %s", reports.topic, error)
                sys.stderr = _FailingAtExit(sys.stderr)
            finally:
                notice.cancel()


class _FailingAtExit:
    """A stream whose flush fails once all exit handlers have run."""

    def __init__(self, stream: Any) -> None:
        self._stream, self._is_finalizing = stream, sys.is_finalizing

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def flush(self) -> None:
        self._stream.flush()
        if self._is_finalizing():
            raise OSError("a producer's messages were not stored")


def this_exit() -> Exit:
    """Returns the `Exit` of this process. That of a forked process has none of its parent's producers."""
    return _exit_of(os.getpid())


@cache
def _exit_of(_process_id: int) -> Exit:
    return Exit()


atexit.register(lambda: this_exit().flush())
