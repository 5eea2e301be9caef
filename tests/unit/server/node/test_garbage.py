"""No collection of garbage scans the whole state."""

import subprocess
import sys

GROWTH = """
import asyncio, gc, weakref
from falconq_cluster.server.node.resources import garbage
from falconq_cluster.server.node.resources import leaks

class Cycle:
    def __init__(self):
        self.own = self

def count(phase, info):
    if phase == "start":
        scanned.append(sum(len(gc.get_objects(each)) for each in range(info["generation"] + 1)))

async def main():
    collection = garbage.GarbageCollection(asyncio.get_running_loop())
    collection.start()
    gc.callbacks.append(count)
    cycle, state = Cycle(), []
    is_alive = weakref.ref(cycle)
    for _ in range(10):
        state += [[] for _ in range(45_000)]
        while collection._is_freeze_due:
            await asyncio.sleep(0.001)
    cycle = None
    gc.collect()
    print(max(scanned), is_alive() is not None)
    leaks.ThisProcess().collect()
    print(len(gc.get_objects()), is_alive() is not None)

scanned = []
asyncio.run(main())
"""


def test_collections_scan_only_new_objects_and_a_full_one_frees_old_cycles():
    """This needs a process of its own, because it changes the collector."""
    printed = subprocess.run([sys.executable, "-c", GROWTH], capture_output=True, text=True, check=True).stdout
    (most_scanned, is_alive_at_first), (unfrozen, is_alive_later) = (line.split() for line in printed.splitlines())
    assert max(int(most_scanned), int(unfrozen)) < 150_000
    assert (is_alive_at_first, is_alive_later) == ("True", "False")
