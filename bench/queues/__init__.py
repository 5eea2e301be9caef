"""Measures FalconQ beside the job queues that a team would pick instead: `python -m bench queues`.

Every server syncs each write before it answers, and only our three nodes replicate. `--against` adds the nodes of
another revision, with that revision's clients.

- FalconQ has work queues. Its programs use a typed `Queue` and `Handlers`, as the README does, on Python's default
  event loop. Its clients have their default settings, and the addresses of all nodes.
- BullMQ runs on Redis with `appendfsync always`, and removes each job that has completed. It needs `redis-server`, and
  `npm install --prefix bench/queues`.
- PGQueuer runs on PostgreSQL with that server's default settings. It uses asyncpg, with a connection for each
  concurrent publish. It runs on uvloop, as its own command does.

Each side has a publisher and a worker, which are separate processes, and stay up like the servers. A job has 200 bytes,
and its handler only notes the time. A worker runs ten handlers at a time, except that PGQueuer takes its default
batches of ten, since it allows no limit that low. Ours also leases up to 250 jobs ahead, while BullMQ's holds only
its ten. The sides take turns in random order, as `compare.py` describes.

- On an idle queue, 20 jobs a second arrive at uneven intervals. A job's delay lasts from the call of its publish to the
  start of its handler, and the percentiles are those of all jobs of all turns. The servers' CPU time includes the
  acknowledgement, and whatever else they do during the turn.
- For a result, the publisher pauses likewise, and the clock stops when it has the result. PGQueuer has none.
- A backlog is published in batches beforehand. It is timed from the start of a new worker to its last handler.
  Each side gets as many jobs as last it for two seconds, or for four turns of another length.
- Publishes are single calls, which each wait for their answer, to a queue without a worker. Only our Python
  client on one node has the gathered ones, and those with keys and kept outcomes.

Dramatiq's and Taskiq's backlogs, and Celery's chords, then run on one node beside Redis (see `task_program.py`).
`starts.py` then measures how soon a developer's node is ready.
"""

import random
import re
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from bench.compare import FAILED, TURNS_MIN, Results, in_turns, noting_failure, table
from bench.falconq import FalconQ
from bench.queues import starts
from bench.queues.sides import BULLMQ, PGQUEUER, Side, name_of, start_sides, start_task_sides, typescript_name_of
from bench.servers import SEQUENTIAL, Figures, Load

ROUNDS, TURN_S = 8, 0.5
IDLE, BACKLOG, CONCURRENT = "a job on an idle queue", "a backlog", "32 publishes at a time"
REAL, GATHERED = "32 publishes at a time with keys and kept outcomes", "10,000 gathered publishes"
RESULT = "publish and wait for the result"
TASK_BACKLOGS = {"Dramatiq's backlog": "dramatiq", "Taskiq's backlog": "taskiq"}
CHORD = "a Celery chord of three"
IDLE_RATE, IDLE_LONGER = 20, 5
"""The idle queue's turns are this many times longer, so that a default run has 400 jobs for the percentiles."""
BACKLOG_LONGER, BACKLOG_SPARE, BACKLOG_MIN = 4, 1.25, 200
"""A backlog must last as long as so many turns. It has this many times the jobs that the side's best rate needs."""
GATHERED_PER_S = 20_000
"""So many publishes are gathered for each second of a turn."""
NODE_JS_WARM_UPS = {SEQUENTIAL: 8, CONCURRENT: 4}
"""These warm-ups last so many turns, because Node.js needs thousands of requests to compile its HTTP client."""
ROWS = (
    ("from publish to handler on an idle queue, median ms", IDLE, "p50"),
    ("its p99", IDLE, "p99"),
    ("the servers' CPU time for such a job, µs", IDLE, "cost"),
    (f"{RESULT}, median ms", RESULT, "p50"),
    ("its p99", RESULT, "p99"),
    *((f"{work}, jobs/s", work, "rate") for work in (BACKLOG, SEQUENTIAL, CONCURRENT, REAL)),
    (f"{GATHERED}, ms", GATHERED, "pause"),
    *((f"{work}, the client's CPU time for each, µs", work, "load_cost") for work in (BACKLOG, SEQUENTIAL, CONCURRENT)),
)
TASK_ROWS = (
    *((f"{work}, tasks/s", work, "rate") for work in TASK_BACKLOGS),
    (f"{CHORD}, median ms", CHORD, "p50"),
    *((f"{work}, the server's CPU time for each, µs", work, "cost") for work in (*TASK_BACKLOGS, CHORD)),
    *((f"{work}, the worker's CPU time for each, µs", work, "load_cost") for work in TASK_BACKLOGS),
)


def idle(side: Side, seconds: float) -> Figures:
    count, delays_ms = max(round(IDLE_RATE * IDLE_LONGER * seconds), 1), []

    def work(_: float) -> Load:
        side.publisher.call("pace", "idle", [random.uniform(0.5, 1.5) / IDLE_RATE for _ in range(count)])
        delays_ms.extend(side.worker.call("handled", count)["delaysMs"])
        return Load(count, IDLE_LONGER * seconds, 0, 0)

    side.worker.call("start", "idle")
    # The worker finds the leader, and both programs run the code of a single job often enough to compile it.
    side.worker.call("handled", side.publisher.call("publish", "idle", 1, seconds / 4)["count"])
    figures = side.measure(work, seconds)
    side.worker.call("stop")
    return figures | {"delays_ms": delays_ms}


def calls(side: Side, seconds: float) -> Figures:
    """Times single calls, each until the caller has its result. The side's worker must be running."""
    count, delays_ms = max(round(IDLE_RATE * IDLE_LONGER * seconds), 1), []

    def work(_: float) -> Load:
        pauses_s = [random.uniform(0.5, 1.5) / IDLE_RATE for _ in range(count)]
        delays_ms.extend(side.publisher.call("call", "results", pauses_s))
        return Load(count, IDLE_LONGER * seconds, 0, 0)

    side.publisher.call("call", "results", [0] * count)  # This waits for the worker, and warms up both programs.
    return side.measure(work, seconds) | {"delays_ms": delays_ms}


def result(side: Side, seconds: float) -> Figures:
    side.publisher.call("fill", "results", 1)  # A worker would wait for the queue to be created.
    side.worker.call("start", "results")
    figures = calls(side, seconds)
    side.worker.call("stop")
    return figures


def backlog(side: Side, seconds: float) -> Figures:
    """A backlog that ends too soon is followed by a larger one, since its rate would not be a sustained one."""

    def work(_: float) -> Load:
        side.worker.call("start", "backlog")
        took_s = side.worker.call("handled", count)["seconds"]
        side.worker.call("stop")
        return Load(count, took_s, 0, 0)

    least_s = BACKLOG_LONGER * seconds
    while True:
        count = max(round(BACKLOG_SPARE * side.backlog_rate * least_s), BACKLOG_MIN)
        side.publisher.call("fill", "backlog", count)
        figures = side.measure(work, seconds)
        side.backlog_rate = max(side.backlog_rate, figures["rate"])
        if count / figures["rate"] >= least_s:
            return figures


def publishes(lanes: int, queue: str = "unread") -> Callable[[Side, float], Figures]:
    return lambda side, seconds: side.measure(
        lambda _: Load(**side.publisher.call("publish", queue, lanes, seconds), p50_ms=0, p99_ms=0), seconds
    )


def gathered(side: Side, seconds: float) -> Figures:
    """A turn of another length than the default gathers more or fewer, and its time is scaled to 10,000."""
    count = round(GATHERED_PER_S * seconds)
    figures = side.measure(
        lambda _: Load(**side.publisher.call("gather", "unread", count), p50_ms=0, p99_ms=0), seconds
    )
    return figures | {"pause": 1000 * GATHERED_PER_S * TURN_S / figures["rate"]}


WORKS = {
    IDLE: idle,
    RESULT: result,
    BACKLOG: backlog,
    SEQUENTIAL: publishes(1),
    CONCURRENT: publishes(32),
    REAL: publishes(32, "real"),
    GATHERED: gathered,
}
"""The publishes come last, because their jobs stay in the one table that PGQueuer has for all queues."""


def measure(trees: Mapping[str, Path], rounds: int, seconds: float, only: str) -> Iterator[str]:
    """Yields the tables of the works whose titles match `only`."""
    if works := [title for title in WORKS if re.search(only, title)]:
        with ExitStack() as stack:
            sides = start_sides(stack, trees)
            results = _take_turns(sides, works, rounds, seconds)
        groups = [[*(name_of(tree, count) for tree in trees), BULLMQ, PGQUEUER] for count in (1, 3)]
        for names in (*groups, [*map(typescript_name_of, trees), BULLMQ]):
            if names[0] in sides:
                yield table("job queues", {sides[name].title: results[name] for name in names if name in sides}, ROWS)
    if tasks := measure_tasks(trees, rounds, seconds, only):
        yield table("task libraries", tasks, TASK_ROWS)
    yield from starts.measure(trees, max(rounds // 2, 2), only)


def measure_tasks(trees: Mapping[str, Path], rounds: int, seconds: float, only: str) -> Results:
    """Measures each task library on servers of its own, so that no other's worker is running."""
    results: Results = defaultdict(dict)
    for title, library in (TASK_BACKLOGS | {CHORD: "celery"}).items():
        if not re.search(only, title):
            continue
        print(title, file=sys.stderr, flush=True)
        with ExitStack() as stack:
            sides, work = start_task_sides(stack, library, trees), calls if title == CHORD else backlog
            for side in sides.values():
                if title == CHORD:
                    side.worker.call("start", "results")
                    stack.callback(side.worker.call, "stop")
                work(side, seconds / 4)  # This creates the queue and the connections.
            turns = in_turns({name: partial(work, side, seconds) for name, side in sides.items()}, rounds)
        for name, figures in turns.items():
            results[name][title] = figures
    return results


def _takes_part(side: Side, title: str) -> bool:
    if title == RESULT:
        return not side.title.startswith(PGQUEUER)
    if title not in (REAL, GATHERED):
        return True
    is_one_node = isinstance(side.servers, FalconQ) and len(side.servers.processes) == 1
    return is_one_node and not side.is_node_js


def _take_turns(sides: Mapping[str, Side], works: list[str], rounds: int, seconds: float) -> Results:
    results: Results = defaultdict(lambda: defaultdict(list))
    for title in works:
        print(title, file=sys.stderr, flush=True)
        names = [name for name, side in sides.items() if _takes_part(side, title)]
        # A client without a bound on its connections takes ten seconds for each turn of gathered publishes.
        for number in range(1 + (min(rounds, TURNS_MIN) if title == GATHERED else rounds)):
            for name in random.sample(names, len(names)):
                side = sides[name]
                if results[name][title] != FAILED:
                    with noting_failure(results, name, title):
                        if number:
                            results[name][title].append(WORKS[title](side, seconds))
                        else:  # This creates the queue and the connections.
                            warm_ups = NODE_JS_WARM_UPS if side.is_node_js else {}
                            WORKS[title](side, seconds * warm_ups.get(title, 0.25))
    return results
