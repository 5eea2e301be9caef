"""A node that times each callback of its loop: `python -m bench.costs.timed_node python -m falconq_cluster …`.

Rules:
- A callback is a step of a task, a timer, or the handling of bytes or connections; its time is that of the thread.
- SIGUSR1 writes what was counted to the file that BENCH_TURNS names.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import uvloop

from falconq_cluster.entry import import_node, main

PLACE_OF_CALLBACK = {"call_soon": 0, "call_soon_threadsafe": 0, "call_later": 1, "add_reader": 1}
NAMED_MS = 10


class Callbacks:
    """Counts callbacks by their whole milliseconds, and names the long ones."""

    def __init__(self) -> None:
        self._counts: Counter[int] = Counter()
        self._longest: dict[str, float] = {}
        self._is_inside = False

    def run(self, callback: Callable[..., object], *arguments: object) -> object:
        """Runs the callback; one that another calls counts for that one."""
        if self._is_inside:
            return callback(*arguments)
        self._is_inside, began = True, time.thread_time()
        try:
            return callback(*arguments)
        finally:
            self._is_inside, took_ms = False, 1000 * (time.thread_time() - began)
            self._counts[int(took_ms)] += 1
            if took_ms >= NAMED_MS:
                task = getattr(callback, "__self__", None)
                name = getattr(task.get_coro() if isinstance(task, asyncio.Task) else callback, "__qualname__", "?")
                self._longest[name] = max(took_ms, self._longest.get(name, 0))

    def write(self, *_: object) -> None:
        """Writes all since the last time."""
        file = Path(os.environ["BENCH_TURNS"])
        file.with_suffix(".new").write_text(json.dumps([self._counts, self._longest]))
        file.with_suffix(".new").rename(file)
        self._counts, self._longest = Counter(), {}

    def watch_loop(self, method: str, place: int) -> None:
        """Times what is scheduled by this method of the loop."""
        schedule = getattr(uvloop.Loop, method)

        def timed(loop: object, *words: Any, **named: Any) -> Any:
            return schedule(loop, *words[:place], partial(self.run, words[place]), *words[place + 1 :], **named)

        setattr(uvloop.Loop, method, timed)

    def watch_protocols(self, kind: type) -> None:
        """Times the bytes that this protocol and all below it receive."""
        if received := vars(kind).get("data_received"):
            kind.data_received = lambda protocol, data: self.run(received, protocol, data)
        for below in kind.__subclasses__():
            self.watch_protocols(below)


if __name__ == "__main__":
    import_node()
    callbacks = Callbacks()
    for name_and_place in PLACE_OF_CALLBACK.items():
        callbacks.watch_loop(*name_and_place)
    callbacks.watch_protocols(asyncio.Protocol)
    signal.signal(signal.SIGUSR1, callbacks.write)
    sys.argv = sys.argv[3:]
    main()
