"""No collection of garbage scans the whole state, and frozen cycles are freed in the end."""

from __future__ import annotations

import subprocess
import sys

GROWTH = """
import gc, sys, weakref
from falconq_cluster.node import garbage

class Cycle:
    def __init__(self):
        self.own = self

scanned = []
def count(phase, info):
    if phase == "start":
        scanned.append(sum(len(gc.get_objects(each)) for each in range(info["generation"] + 1)))

has_followers = True
garbage.FREEZES_MAX = 3
garbage.GarbageCollection(lambda: has_followers).start()
gc.callbacks.append(count)
cycle = Cycle()
is_alive, state = weakref.ref(cycle), []
for step in range(2):
    for _ in range(10):
        state += [[] for _ in range(30_000)]
        gc.collect()
    del cycle
    print(max(scanned), is_alive() is not None)
    has_followers = cycle = False
"""


def test_a_leader_scans_only_new_objects_and_a_follower_frees_old_cycles():
    """This needs a process of its own, because it changes the collector."""
    printed = subprocess.run([sys.executable, "-c", GROWTH], capture_output=True, text=True, check=True).stdout
    (most_scanned, is_alive_at_first), (_, is_alive_later) = (line.split() for line in printed.splitlines())
    assert int(most_scanned) < 100_000
    assert (is_alive_at_first, is_alive_later) == ("True", "False")
