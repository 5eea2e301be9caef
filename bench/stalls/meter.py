"""Runs a node, and records the long steps of its event loop: `python -m bench.stalls.meter FILE serve ...`.

A timer of one millisecond stands for the heartbeat. The CPU time that the loop's thread uses between two of its calls
is one step. A profiling signal samples the loop's stack meanwhile, which names the cause.
"""

import asyncio
import atexit
import gc
import json
import signal
import sys
import threading
import time
from collections import Counter
from pathlib import Path
from types import FrameType
from typing import TextIO

from bench.layout import product_module

TICK_S, SAMPLE_S = 0.001, 0.004
RECORDED_MS_MIN = 3
PACKAGE = "/falconq_cluster/"
COMMON_SHARE = 0.5
"""The cause is the innermost function that is on the stack in this share of a step's samples."""


class Meter:
    """Writes a line for each long step: its start by `time.monotonic`, its CPU time in ms, and its cause."""

    def __init__(self, output: TextIO) -> None:
        self._output = output
        self._loop, self._thread = asyncio.get_running_loop(), threading.get_ident()
        self._began_s, self._began_cpu_s = time.monotonic(), time.thread_time()
        self._stacks: list[list[str]] = []
        self._collections_ms: Counter[int] = Counter()
        self._collection_began_s = self._foreign_ms = 0.0

    def start(self) -> None:
        gc.callbacks.append(self._time_collection)
        signal.signal(signal.SIGPROF, lambda _, frame: self._stacks.append(_names(frame)))
        signal.siginterrupt(signal.SIGPROF, False)
        signal.setitimer(signal.ITIMER_PROF, SAMPLE_S, SAMPLE_S)
        atexit.register(signal.setitimer, signal.ITIMER_PROF, 0)
        self._loop.call_later(TICK_S, self._tick)

    def _tick(self) -> None:
        step_ms = 1000 * (time.thread_time() - self._began_cpu_s) + self._foreign_ms
        if step_ms >= RECORDED_MS_MIN:
            print(json.dumps([self._began_s, step_ms, self._cause(step_ms)]), file=self._output, flush=True)
        self._stacks, self._foreign_ms = [], 0.0
        self._collections_ms.clear()
        self._began_s, self._began_cpu_s = time.monotonic(), time.thread_time()
        self._loop.call_later(TICK_S, self._tick)

    def _cause(self, step_ms: float) -> str:
        if self._collections_ms.total() >= COMMON_SHARE * step_ms:
            return f"garbage collection of generation {max(self._collections_ms)}"
        stacks = [stack for stack in self._stacks if stack]
        counts = Counter(name for stack in stacks for name in dict.fromkeys(stack))
        common = {name for name, count in counts.items() if count >= COMMON_SHARE * len(stacks)}
        best = max(([name for name in stack if name in common] for stack in stacks), key=len, default=[])
        innermost = Counter(stack[0] for stack in stacks)
        others = [name for name, _ in innermost.most_common(2) if name not in common]
        return " < ".join(best[:3] or ["many pieces"]) + (f", with {' and '.join(others)}" if others else "")

    def _time_collection(self, phase: str, info: dict[str, int]) -> None:
        if phase == "start":
            self._collection_began_s = time.thread_time()
            return
        spent_ms = 1000 * (time.thread_time() - self._collection_began_s)
        self._collections_ms[info["generation"]] += spent_ms
        if threading.get_ident() != self._thread:
            self._foreign_ms += spent_ms  # A collection on another thread stops the loop too.


def _names(frame: FrameType | None) -> list[str]:
    """Returns the node's functions on the stack, from the innermost to the loop."""
    names = []
    while frame is not None:
        module = frame.f_code.co_filename.partition(PACKAGE)[2].removeprefix("server/").removesuffix(".py")
        if module and module not in ("process", "app", "cli/entry", "entry", "cli/node/serve"):
            names.append(f"{module}:{frame.f_code.co_name}")
        frame = frame.f_back
    return names


def main() -> None:
    entry = product_module("cli.entry")
    entry.import_node()
    node_class = product_module("server.node.node").Node  # Only now: a node imports its libraries in its own way.
    start = node_class.start
    with Path(sys.argv[1]).open("a") as output:
        sys.argv[1:] = sys.argv[sys.argv.index("serve") :]

        def start_with_meter(node: object) -> None:
            """Loading the state comes before this, and keeps nobody waiting: the node is not a member yet."""
            Meter(output).start()
            start(node)

        node_class.start = start_with_meter
        entry.main()


if __name__ == "__main__":
    main()
