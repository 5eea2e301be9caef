"""Measures what ordinary options cost beside the plain case: `python -m bench options`.

Each tree has one node, and an application with that tree's client, a typed `Queue` and `Handlers`. A turn fills a new
queue, and measures only its drain. The cases of all trees take turns in random order, as `compare.py` describes. The
size of a backlog is proportional to the length of a turn.

The last work retries dead jobs by their ids, and counts the bytes that the node writes, including its compactions.
"""

import re
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path

import psutil

from bench.compare import Results, in_turns, running, table
from bench.falconq import FalconQ
from bench.queues.sides import HERE, Program, Side
from bench.servers import Figures, Load

ROUNDS, TURN_S = 5, 0.5
JOB_BYTES, DEAD_JOB_BYTES = 200, 20_000


@dataclass(frozen=True, kw_only=True)
class Case:
    """How a backlog is published and handled."""

    jobs_per_s: int = 6000
    """The backlog has so many jobs for each second of a turn."""
    has_keys: bool = False
    """Whether its jobs have one of 100 keys, which take turns."""
    has_limit: bool = False
    """Whether one of those keys may have only five jobs in flight."""
    has_results: bool = False
    is_published_singly: bool = False
    batch: int | None = None


PLAIN, KEYS, RESULTS = "no option", "100 keys", "results of jobs from batches"
LIMIT, BATCHES, SINGLE_RESULTS = "one key has a limit", "batch=8", "results of singly published jobs"
APPLICATION = "singly published, with results and one key's limit"
CASES = {
    PLAIN: Case(),
    BATCHES: Case(batch=8),
    KEYS: Case(has_keys=True),
    LIMIT: Case(has_keys=True, has_limit=True),
    RESULTS: Case(jobs_per_s=2400, has_results=True),
    SINGLE_RESULTS: Case(jobs_per_s=2400, has_results=True, is_published_singly=True),
    APPLICATION: Case(jobs_per_s=2400, has_keys=True, has_limit=True, has_results=True, is_published_singly=True),
}
PLAIN_CASES = {LIMIT: KEYS, BATCHES: PLAIN, SINGLE_RESULTS: RESULTS}
"""The case with which each option is compared."""
DEAD, DEAD_CASE = "retrying dead jobs of 20 kB", Case(jobs_per_s=800)
ROWS = (
    *((f"{title}, the node's CPU time against {plain}", title, "ratio") for title, plain in PLAIN_CASES.items()),
    (f"{DEAD}, bytes written for each byte", DEAD, "written"),
    *((f"{title}, jobs/s", title, "rate") for title in (*CASES, DEAD)),
    *((f"{title}, the node's CPU time for each, µs", title, "cost") for title in (*CASES, DEAD)),
    *((f"{title}, log entries for 1,000 jobs", title, "entries") for title in CASES),
)


def _timed(side: Side, command: str, count: int) -> Figures:
    """Measures a command that must return `count`."""

    def work(_: float) -> Load:
        began_at = time.monotonic()
        if (done_count := side.worker.call(command)) != count:
            raise ValueError(f"{command} has handled {done_count} of {count} jobs.")
        return Load(count, time.monotonic() - began_at, 0, 0)

    return side.measure(work, 0)


def backlog(side: Side, case: Case, seconds: float) -> Figures:
    count = max(round(case.jobs_per_s * seconds), 1)
    side.worker.call("fill", count, JOB_BYTES, asdict(case))
    first_index = side.worker.call("index")
    figures = _timed(side, "drain", count)
    entry_count = side.worker.call("index") - first_index - 1
    side.worker.call("delete")
    return figures | {"entries": 1000 * entry_count / count}


def dead_jobs(side: Side, seconds: float) -> Figures:
    count = max(round(DEAD_CASE.jobs_per_s * seconds), 1)
    [node] = [psutil.Process(each.pid) for each in side.servers.processes.values()]
    side.worker.call("fill", count, DEAD_JOB_BYTES, asdict(DEAD_CASE))
    side.worker.call("reject")
    side.servers.wait_until_quiet()  # The node first moves the jobs to its dead letters.
    side.worker.call("note_dead_ids")
    before_bytes = node.io_counters().write_chars
    figures = _timed(side, "retry", count)
    written_bytes = node.io_counters().write_chars - before_bytes
    side.worker.call("delete")
    return figures | {"written": written_bytes / (count * DEAD_JOB_BYTES)}


def _start(stack: ExitStack, name: str, tree: Path) -> Side:
    node = stack.enter_context(running(partial(FalconQ, tree=tree, node_count=1)))
    program = Program(stack, [sys.executable, HERE / "options_program.py", node.urls], tree)
    return Side(name, node, program, program)


def take_turns(trees: Mapping[str, Path], rounds: int, seconds: float, only: str) -> Results:
    """Measures the works whose titles match `only`, and the cases with which they are compared."""
    wanted = [title for title in (*CASES, DEAD) if re.search(only, title)]
    titles = dict.fromkeys([*wanted, *(PLAIN_CASES[title] for title in wanted if title in PLAIN_CASES)])
    works: dict[tuple[str, str], Callable[[], Figures]] = {}
    with ExitStack() as stack:
        for name, tree in trees.items():
            side = _start(stack, name, tree)
            backlog(side, CASES[PLAIN], seconds)  # This opens the connections, and warms both programs up.
            for title in titles:
                work = partial(dead_jobs, side) if title == DEAD else partial(backlog, side, CASES[title])
                works[name, title] = partial(work, seconds)
        turns = in_turns(works, rounds)
    results: Results = defaultdict(dict)
    for (name, title), figures in turns.items():
        if title in PLAIN_CASES:
            for own, plain in zip(figures, turns[name, PLAIN_CASES[title]], strict=True):
                own["ratio"] = own["cost"] / plain["cost"]
        results[name][title] = figures
    return results


def measure(trees: Mapping[str, Path], rounds: int, seconds: float, only: str) -> str:
    results = take_turns(trees, rounds, seconds, only)
    return table("a backlog on one node", results, ROWS) if results else ""
