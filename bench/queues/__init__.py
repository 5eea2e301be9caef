"""Measures FalconQ beside the job queues that a team would pick instead: `python -m bench queues`.

Every server syncs each write before it answers, and only our three nodes replicate. `--against` adds one node and
three of another revision, with that revision's Python client.

- FalconQ has work queues. Its clients have their default settings, and the addresses of all nodes.
- BullMQ runs on Redis with `appendfsync always`, and removes each job that has completed. It needs `redis-server`, and
  `npm install --prefix bench/queues`.
- PGQueuer runs on PostgreSQL with that server's default settings. It uses asyncpg, with a connection for each
  concurrent publish. Both Python libraries run on uvloop, as PGQueuer's own command does.

Each side has a publisher and a worker, which are separate processes, and stay up like the servers. A job has 200 bytes,
and its handler only notes the time. A worker runs ten handlers at a time, except that PGQueuer takes its default
batches of ten, since it allows no limit that low. The sides take turns in random order, as `compare.py` describes.

- On an idle queue, 20 jobs a second arrive at uneven intervals. A job's delay lasts from the call of its publish to the
  start of its handler, and the percentiles are those of all jobs of all turns. The servers' CPU time includes the
  acknowledgement, and whatever else they do during the turn.
- A backlog is published in batches beforehand. It is timed from the start of a new worker to its last handler.
- Publishes are single calls, which each wait for their answer, to a queue without a worker.

`starts.py` then measures how soon a developer's node is ready.
"""

from __future__ import annotations

import random
import re
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path

from bench.compare import FAILED, Results, noting_failure, table
from bench.queues import starts
from bench.queues.sides import BULLMQ, PGQUEUER, TYPESCRIPT, Side, name_of, start_sides
from bench.servers import SEQUENTIAL, Figures, Load

ROUNDS, TURN_S = 8, 0.5
IDLE, BACKLOG, CONCURRENT = "a job on an idle queue", "a backlog", "32 publishes at a time"
IDLE_RATE, IDLE_LONGER = 20, 5
"""The idle queue's turns are this many times longer, so that a default run has 400 jobs for the percentiles."""
BACKLOG_PER_S = 10_000
"""A backlog has this many jobs for each second of a turn."""
WARM_UPS = {SEQUENTIAL: 8, CONCURRENT: 8}
"""These warm-ups last so many turns, because Node.js needs thousands of requests to compile its `fetch`."""
ROWS = (
    ("from publish to handler on an idle queue, median ms", IDLE, "p50"),
    ("its p99", IDLE, "p99"),
    ("the servers' CPU time for such a job, µs", IDLE, "cost"),
    *((f"{work}, jobs/s", work, "rate") for work in (SEQUENTIAL, CONCURRENT, BACKLOG)),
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
    figures = side.servers.measure(work, seconds)
    side.worker.call("stop")
    return figures | {"delays_ms": delays_ms}


def backlog(side: Side, seconds: float) -> Figures:
    count = round(BACKLOG_PER_S * seconds)

    def work(_: float) -> Load:
        side.worker.call("start", "backlog")
        took_s = side.worker.call("handled", count)["seconds"]
        side.worker.call("stop")
        return Load(count, took_s, 0, 0)

    side.publisher.call("fill", "backlog", count)
    return side.servers.measure(work, seconds)


def publishes(lanes: int) -> Callable[[Side, float], Figures]:
    return lambda side, seconds: side.servers.measure(
        lambda _: Load(**side.publisher.call("publish", "unread", lanes, seconds), p50_ms=0, p99_ms=0), seconds
    )


WORKS = {IDLE: idle, BACKLOG: backlog, SEQUENTIAL: publishes(1), CONCURRENT: publishes(32)}
"""The publishes come last, because their jobs stay in the one table that PGQueuer has for all queues."""


def measure(trees: Mapping[str, Path], rounds: int, seconds: float, only: str) -> Iterator[str]:
    """Yields the tables of the works whose titles match `only`."""
    if works := [title for title in WORKS if re.search(only, title)]:
        with ExitStack() as stack:
            sides = start_sides(stack, trees)
            results = _take_turns(sides, works, rounds, seconds)
        groups = [[*(name_of(tree, count) for tree in trees), BULLMQ, PGQUEUER] for count in (1, 3)]
        for names in (*groups, [TYPESCRIPT, BULLMQ]):
            if names[0] in sides:
                yield table("job queues", {sides[name].title: results[name] for name in names if name in sides}, ROWS)
    yield from starts.measure(trees, max(rounds // 2, 2), only)


def _take_turns(sides: Mapping[str, Side], works: list[str], rounds: int, seconds: float) -> Results:
    results: Results = defaultdict(lambda: defaultdict(list))
    for title in works:
        print(title, file=sys.stderr, flush=True)
        for number in range(1 + rounds):
            for name in random.sample(list(sides), len(sides)):
                if results[name][title] != FAILED:
                    with noting_failure(results, name, title):
                        if number:
                            results[name][title].append(WORKS[title](sides[name], seconds))
                        else:  # This creates the queue and the connections.
                            WORKS[title](sides[name], seconds * WARM_UPS.get(title, 0.25))
    return results
