"""Runs a node's command, with a planted leak: at SIGUSR1 it makes cycles that die after the node has frozen them.

The collection that frees them takes longer than an election timeout, as it would with a large state.
"""

import runpy
import signal
import sys
import threading
import time

CYCLE_COUNT = 600_000
PAUSE_SECONDS = 2.5


class Slow:
    def __init__(self):
        self.own = self

    def __del__(self):
        time.sleep(PAUSE_SECONDS)


def leak():
    held = [Slow()]
    while len(held) < CYCLE_COUNT:
        for _ in range(2000):
            held.append(cycle := [])
            cycle.append(cycle)
        time.sleep(0.005)  # The node goes on serving, and freezes them.


if __name__ == "__main__":
    signal.signal(signal.SIGUSR1, lambda *_: threading.Thread(target=leak, daemon=True).start())
    _, _, _, *sys.argv = sys.argv
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
