"""A node whose turns of the loop are measured.

What lives here: `python -m bench.growth.node python -m falconq_cluster …` runs the node as it is, beside a ticker.
Rules: a turn is CPU time of the loop's thread between two ticks a millisecond apart, which other processes do not move;
those from 5 ms on are written to the file that BENCH_TURNS names, a line each: when it ended, and how long it was. The
ticker costs a tenth or more: no figure of cost per message comes from such a node.
With BENCH_STACKS a thread writes there what the loop does whenever a turn has taken 20 ms.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import time
import traceback
from collections.abc import Coroutine
from typing import Any, TextIO

import uvloop

from falconq_cluster.entry import main

TICK_S = 0.001
LEAST_MS = 5.0
LONG_MS = 20.0
WATCH_S = 0.005

_run = uvloop.run


def _measured(work: Coroutine[Any, Any, None], **arguments: Any) -> None:
    async def measured() -> None:
        with open(os.environ["BENCH_TURNS"], "a", buffering=1) as file:  # noqa: ASYNC230, PTH123 (once, at the start)
            _Ticker(file)
            await work

    _run(measured(), **arguments)


class _Ticker:
    def __init__(self, file: TextIO) -> None:
        self._file = file
        self._loop = asyncio.get_running_loop()
        self._before = time.thread_time()
        self._loop.call_later(TICK_S, self._tick)
        if stacks := os.environ.get("BENCH_STACKS"):
            clock = time.pthread_getcpuclockid(threading.get_ident())
            threading.Thread(target=self._watch, args=(stacks, clock, threading.get_ident()), daemon=True).start()

    def _watch(self, stacks: str, clock: int, loop: int) -> None:
        with open(stacks, "a", buffering=1) as file:  # noqa: PTH123
            while True:
                time.sleep(WATCH_S)
                took_ms = 1000 * (time.clock_gettime(clock) - self._before)
                if took_ms >= LONG_MS:
                    frames = traceback.extract_stack(sys._current_frames()[loop])[-9:]  # noqa: SLF001
                    file.write(
                        f"{took_ms:.0f} "
                        + " < ".join(f"{f.filename.split('/')[-1]}:{f.lineno}:{f.name}" for f in reversed(frames))
                        + "\n"
                    )

    def _tick(self) -> None:
        now = time.thread_time()
        took_ms = 1000 * (now - self._before)
        self._before = now
        if took_ms >= LEAST_MS:
            self._file.write(f"{time.time():.3f} {took_ms:.1f}\n")
        self._loop.call_later(TICK_S, self._tick)


if __name__ == "__main__":
    uvloop.run = _measured  # type: ignore[assignment]
    sys.argv = sys.argv[3:]
    main()
