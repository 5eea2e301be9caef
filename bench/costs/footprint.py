"""What a node costs to start, when idle, and in memory."""

from __future__ import annotations

import compileall
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from statistics import median

import falconq_cluster
from bench.costs.nodes import Nodes, cpu_s, memory_mb, running
from bench.costs.waves import Waves

RUNS, IDLE_S, STORED = 5, 2, 10**6
IMPORT = "import time, falconq_cluster.entry as entry; entry.import_node(); print(time.process_time())"


def idle(nodes: Nodes) -> str:
    def wait() -> int:
        time.sleep(IDLE_S)
        return IDLE_S

    by_node = zip(*(nodes.cost_us(wait) for _ in range(RUNS)), strict=True)
    return ", ".join(f"{median(each) / 1e4:.2f}" for each in by_node) + " % of a core"


def restarts(nodes: Nodes, *, is_killed: bool) -> str:
    took, spent = [], []
    for _ in range(RUNS):
        node = nodes.by_role()[-1]
        (node.kill if is_killed else node.terminate)()
        took.append(nodes.start(node))
        spent.append(cpu_s(node))
    return f"{median(took):.2f} s; {median(spent):.2f} s of processor time"


def measure() -> Iterator[str]:
    compileall.compile_dir(falconq_cluster.__path__[0], quiet=1)  # As pip does for an installation.
    yield "| what | measured |\n|---|---|"
    imports = median(float(subprocess.check_output([sys.executable, "-c", IMPORT])) for _ in range(RUNS))
    yield f"| the interpreter's start and all imports | {imports:.2f} s of processor time |"
    with running(heartbeat_ms=100) as nodes:
        yield f"| idle with `heartbeat_ms` 100: leader, followers | {idle(nodes)} |"
    with running() as nodes:
        yield f"| idle: leader, followers | {idle(nodes)} |"
        yield f"| resident memory, empty | {max(map(memory_mb, nodes.all)):.0f} MB |"
        with closing(Waves(nodes.by_role()[0], 4)) as waves:
            waves.fill("t", STORED)
        peak = max(memory_mb(node, "VmHWM") for node in nodes.all)
        yield f"| the most while 10⁶ messages come in batches | {peak:.0f} MB |"
        yield f"| a member with those messages is ready, after `kill -9` | {restarts(nodes, is_killed=True)} |"
        yield f"| the same after SIGTERM | {restarts(nodes, is_killed=False)} |"
