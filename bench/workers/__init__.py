"""Measures one worker process with default settings, behind a backlog: ours of each kind, and Dramatiq on Redis.

Each turn starts a program (`program.py` or `program.mjs`) with one argument, a JSON object. It prints a line when its
first job begins, lets `warmUpS` pass, measures for `seconds`, and prints a JSON object with `count`, `seconds`, `busyS`
(the time in its handlers), `cpuS` and `waitsS` (from the publish of each urgent message to its handler).
"""

import json
import random
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple
from uuid import uuid4

from bench.compare import FAILED, noting_failure, ratio, running, shown, total
from bench.falconq import FalconQ
from bench.peers.redis import Redis
from bench.servers import Figures, texts
from bench.tables import markdown
from falconq_cluster.client import Client
from falconq_cluster.client.workers.options import CONCURRENCY
from tests.clients import typescript
from tests.clients.tools import MODULES

HERE = Path(__file__).parent
WARM_UP_S, URGENT_EVERY_S, END_S = 0.3, 0.05, 120.0
DRAMATIQ = "Dramatiq on Redis"
EMPTY_RATE_MAX, DRAMATIQ_RATE_MAX, PUBLISHED_TOGETHER = 80_000, 8_000, 5_000
"""The backlogs last for these rates. A worker that is faster is measured until its backlog ends."""


class Work(NamedTuple):
    """What a turn measures."""

    title: str
    job_s: float
    leases_ahead: bool = True


EMPTY, SHORT = Work("workers: empty jobs", 0), Work("workers: jobs of 5 ms", 0.005)
NOT_AHEAD = Work("workers: jobs of 5 ms, without leasing ahead", 0.005, leases_ahead=False)
WORKS = (EMPTY, SHORT, NOT_AHEAD)


def measure(rounds: int, seconds: float, only: str) -> str:
    """Returns a table of the works whose titles match `only`, or nothing if none does."""
    works = [work for work in WORKS if re.search(only, work.title)]
    if not works:
        return ""
    results: dict[str, dict[Work, list[Figures]]] = defaultdict(lambda: defaultdict(list))
    with ExitStack() as stack:
        sides = _sides(stack)
        for work in works:
            print(work.title, file=sys.stderr, flush=True)
            names = [name for name in sides if name != DRAMATIQ or work.leases_ahead]
            for _ in range(rounds):
                for name in random.sample(names, len(names)):
                    if results[name][work] != FAILED:
                        with noting_failure(results, name, work):
                            results[name][work].append(sides[name](work, seconds))
    return report({name: results[name] for name in sides})


def _sides(stack: ExitStack) -> dict[str, Callable[[Work, float], Figures]]:
    nodes = stack.enter_context(running(FalconQ))
    ours = _Ours(stack.enter_context(Client(nodes.url)), nodes.url)
    python = (sys.executable, str(HERE / "program.py"))
    sides = {f"Python, {kind}": partial(ours.turn, (*python, kind)) for kind in ("threads", "asyncio")}
    if shutil.which("node") and (MODULES / "typescript").exists():
        project = typescript.install(Path(stack.enter_context(tempfile.TemporaryDirectory())))
        sides["TypeScript"] = partial(ours.turn, ("node", shutil.copy(HERE / "program.mjs", project)))
    else:
        print(f"TypeScript is left out, because it needs Node.js and {MODULES}.", file=sys.stderr)
    if shutil.which(Redis.program) and find_spec("redis"):
        redis = stack.enter_context(running(Redis))

        def dramatiq(work: Work, seconds: float) -> Figures:
            backlog = int((seconds + WARM_UP_S) * (CONCURRENCY / work.job_s if work.job_s else DRAMATIQ_RATE_MAX))
            return _turn((*python, "dramatiq"), work, seconds, {"url": redis.url, "backlog": backlog}, lambda: None)

        sides[DRAMATIQ] = dramatiq
    else:
        print(f"{DRAMATIQ} is left out, because it needs {Redis.program} and the package redis.", file=sys.stderr)
    return sides


class _Ours:
    """Each turn has a new consumer. Those of empty jobs share a topic, which takes long to fill."""

    def __init__(self, client: Client, url: str) -> None:
        self._client, self._url = client, url

    def turn(self, command: Sequence[str], work: Work, seconds: float) -> Figures:
        client, topic = self._client, uuid4().hex if work.job_s else "empty"
        backlog = int((seconds + 2 * WARM_UP_S) * (CONCURRENCY / work.job_s if work.job_s else EMPTY_RATE_MAX))
        messages = texts(PUBLISHED_TOGETHER)
        for _ in range(client.put_topic(topic).stored_count, backlog, len(messages)):
            client.publish_batch(topic, messages)
        publish = partial(client.publish, topic, priority="high")
        fields = {"url": self._url, "topic": topic, "consumer": uuid4().hex, "leasesAhead": work.leases_ahead}
        return _turn(command, work, seconds, fields, lambda: work.job_s and publish(time.time()))


def _turn(
    command: Sequence[str], work: Work, seconds: float, fields: dict[str, Any], publish_urgent: Callable[[], object]
) -> Figures:
    argument = json.dumps(fields | {"jobS": work.job_s, "warmUpS": WARM_UP_S, "seconds": seconds})
    with subprocess.Popen([*command, argument], stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        watchdog = threading.Timer(seconds + END_S, process.kill)
        watchdog.start()
        try:
            process.stdout.readline()
            end = time.monotonic() + WARM_UP_S + seconds
            while time.monotonic() + 2 * URGENT_EVERY_S < end:
                time.sleep(random.uniform(0, 2 * URGENT_EVERY_S))
                publish_urgent()
            found = json.loads(process.stdout.readline())
            process.wait()
        finally:
            watchdog.cancel()
            process.kill()
    figures = {"rate": found["count"] / found["seconds"], "cost": 1e6 * found["cpuS"] / found["count"]}
    figures["busy"] = 100 * found["busyS"] / CONCURRENCY / found["seconds"]
    if waits := found["waitsS"]:
        figures |= {"wait": 1000 * statistics.median(waits), "longest": 1000 * max(waits)}
    return figures


def report(results: dict[str, dict[Work, list[Figures]]]) -> str:
    def figure(work: Work, key: str) -> list[str]:
        turns = [[turn for turn in found.get(work, ()) if key in turn] for found in results.values()]
        of = (lambda each: max(turn[key] for turn in each)) if key == "longest" else partial(total, key=key)
        failed = ["failed" if found.get(work) == FAILED else "" for found in results.values()]
        return [shown(of(each)) if each else instead for each, instead in zip(turns, failed, strict=True)]

    def against_dramatiq(name: str) -> str:
        theirs = results.get(DRAMATIQ, {}).get(EMPTY, ())
        is_known = name != DRAMATIQ and len(results[name].get(EMPTY, ())) == len(theirs) > 1
        return "{:.1f} ({:.1f} to {:.1f})".format(*ratio(results[name][EMPTY], theirs, "rate")) if is_known else ""

    rows = {
        "empty jobs per second": figure(EMPTY, "rate"),
        "the same against Dramatiq": list(map(against_dramatiq, results)),
        "the worker's CPU per empty job, µs": figure(EMPTY, "cost"),
        "jobs of 5 ms: handlers are busy, %": figure(SHORT, "busy"),
        "the same without leasing ahead": figure(NOT_AHEAD, "busy"),
        "an urgent message behind those starts after, median ms": figure(SHORT, "wait"),
        "its median without leasing ahead": figure(NOT_AHEAD, "wait"),
        "its maximum": figure(SHORT, "longest"),
        "its maximum without leasing ahead": figure(NOT_AHEAD, "longest"),
    }
    return markdown(("one worker process", *results), [(label, *cells) for label, cells in rows.items() if any(cells)])
