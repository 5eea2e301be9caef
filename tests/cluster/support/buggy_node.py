"""Runs a node's command, with a planted bug: after SIGUSR1 its next entry fails, and its store's check takes long.

The check goes on when the process gets SIGUSR2.
"""

import runpy
import signal
import sys
import time

from falconq_cluster.server.raft.replica import Replica
from falconq_cluster.server.storage.leveldb import LevelStore

may_go_on = []


def slow_check(_store):
    while not may_go_on:
        time.sleep(0.01)
        yield 1


def plant(*_):
    Replica.apply = None
    LevelStore.check = slow_check


if __name__ == "__main__":
    signal.signal(signal.SIGUSR1, plant)
    signal.signal(signal.SIGUSR2, lambda *_: may_go_on.append(True))
    _, _, _, *sys.argv = sys.argv
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
