"""Starts the servers of each job queue, with a publisher and a worker.

Both are the same program, `program.py`, `program.mjs` or `task_program.py`, whose arguments are its library and the
servers' address. It reads a command from each line, as a JSON array, answers with a line of JSON, and ends with its
input.

| command | what it does |
|---|---|
| `publish QUEUE LANES SECONDS` | Publishes so many single jobs at a time. It answers with `count` and `seconds`. |
| `gather QUEUE COUNT` | Python only: publishes so many at once, with 1,024 open files, and answers alike. |
| `pace QUEUE PAUSES` | Publishes one job after each of these pauses, in seconds. |
| `call QUEUE PAUSES` | After each pause, publishes a job and gets its result. It answers with the times in ms. |
| `fill QUEUE COUNT` | Publishes in batches. |
| `start QUEUE`, `stop` | Starts a worker, or stops it once it has acknowledged its jobs. |
| `handled COUNT` | Waits for so many further jobs. It answers with their `delaysMs`, and `seconds` since `start`. |

In FalconQ, the queue `real` is fair and keeps outcomes, and its jobs have one of 100 keys. In all libraries, the jobs
of the queue `results` have a result, and `handled` does not count them.

A job begins with the time of its publish, in nanoseconds of the monotonic clock that all processes share.
"""

import asyncio
import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import asyncpg
from pgqueuer import AsyncpgDriver, Queries

from bench.compare import running
from bench.falconq import ROOT, FalconQ
from bench.peers.postgres import Postgres
from bench.peers.redis import SyncingRedis
from bench.servers import Figures, Load, Servers, process_busy_s
from tests.clients import typescript
from tests.clients.tools import MODULES
from tests.cluster.support.postgres import initdb
from tests.history import export

HERE = Path(__file__).parent
BULLMQ, PGQUEUER = "BullMQ", "PGQueuer"
TYPESCRIPT_PATH = "clients/typescript"
ANSWER_S_MAX = 120


class Program:
    """A publisher or a worker."""

    def __init__(self, stack: ExitStack, command: Sequence[str | Path], tree: Path) -> None:
        environment = {name: value for name, value in os.environ.items() if not name.startswith("FALCONQ_")}
        environment["PYTHONPATH"] = str(tree)
        self._process = subprocess.Popen(
            command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=1, text=True
        )
        stack.callback(self._process.communicate)
        stack.callback(self._process.kill)

    def busy_s(self) -> float:
        return process_busy_s(self._process.pid)

    def call(self, *command: object) -> Any:
        watchdog = threading.Timer(ANSWER_S_MAX, self._process.kill)
        watchdog.start()
        try:
            print(json.dumps(command), file=self._process.stdin)
            if answer := self._process.stdout.readline():
                return json.loads(answer)
            raise ChildProcessError(f"The program failed in {command[0]}, or took more than {ANSWER_S_MAX} s.")
        finally:
            watchdog.cancel()


@dataclass
class Side:
    """One column of the tables."""

    title: str
    servers: Servers
    publisher: Program
    worker: Program
    is_node_js: bool = False
    backlog_rate: float = 0
    """The highest rate at which its worker has handled a backlog."""

    def measure(self, work: Callable[[float], Load], seconds: float) -> Figures:
        return self.servers.measure(work, seconds, lambda: self.publisher.busy_s() + self.worker.busy_s())


async def install_pgqueuer(url: str) -> None:
    connection = await asyncpg.connect(url)
    await Queries(AsyncpgDriver(connection)).install()
    await connection.close()


def name_of(tree: str, node_count: int) -> str:
    return f"{tree}, {node_count} node{'s' * (node_count > 1)}"


def typescript_name_of(tree: str) -> str:
    return f"{name_of(tree, 1)}, TypeScript"


def _typescript_project(stack: ExitStack, revision: str, tree: Path) -> Path:
    """Returns a project that has installed the client of this tree, or else of this revision."""
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    root = ROOT if tree == ROOT else export(revision, directory / "earlier", TYPESCRIPT_PATH)
    return typescript.install(directory, root / TYPESCRIPT_PATH)


def has(name: str, needs: str, *, is_there: object) -> bool:
    if not is_there:
        print(f"{name} is left out, because it needs {needs}.", file=sys.stderr)
    return bool(is_there)


def start_task_sides(stack: ExitStack, library: str, trees: Mapping[str, Path]) -> dict[str, Side]:
    """Returns a task library on one node of each tree, and on Redis if that is installed."""
    sides: dict[str, Side] = {}

    def add(name: str, servers: Servers, address: str, tree: Path) -> None:
        command = sys.executable, HERE / "task_program.py", library, address
        sides[name] = Side(name, servers, Program(stack, command, tree), Program(stack, command, tree))

    for name, tree in trees.items():
        node = stack.enter_context(running(partial(FalconQ, tree=tree, node_count=1)))
        add(name_of(name, 1), node, node.urls, tree)
    package = "taskiq-redis" if library == "taskiq" else "redis"
    has_redis = shutil.which(SyncingRedis.program) and find_spec(package.replace("-", "_"))
    if has(f"{library} on Redis", f"redis-server and the package {package}", is_there=has_redis):
        redis = stack.enter_context(running(SyncingRedis))
        add(f"Redis {redis.release()}", redis, redis.url, ROOT)
    return sides


def start_sides(stack: ExitStack, trees: Mapping[str, Path]) -> dict[str, Side]:
    """Returns the sides that are installed, and says what the others need."""
    sides: dict[str, Side] = {}
    python = (sys.executable, HERE / "program.py")

    def start(make: Callable[[Path], Servers]) -> Any:
        return stack.enter_context(running(make))

    def add(name: str, servers: Servers, *command: str | Path, tree: Path = ROOT, detail: str = "") -> None:
        publisher, worker = Program(stack, command, tree), Program(stack, command, tree)
        sides[name] = Side(name + detail, servers, publisher, worker, is_node_js=command[0] == "node")

    for name, tree in trees.items():
        for count in (1, 3):
            nodes = start(partial(FalconQ, tree=tree, node_count=count))
            add(name_of(name, count), nodes, *python, "falconq", nodes.urls, tree=tree)
    has_node = shutil.which("node")
    if has("TypeScript", "`.ci/install tools node`", is_there=has_node and (MODULES / "typescript").exists()):
        for name, tree in trees.items():
            try:
                program = shutil.copy(HERE / "program.mjs", _typescript_project(stack, name, tree))
            except subprocess.CalledProcessError:
                print(f"{typescript_name_of(name)} is left out, because it has no such client.", file=sys.stderr)
                continue
            node = start(partial(FalconQ, tree=tree, node_count=1))
            add(typescript_name_of(name), node, "node", program, "falconq", node.urls)
    package = HERE / "node_modules/bullmq/package.json"
    has_bullmq = has_node and package.exists() and shutil.which(SyncingRedis.program)
    if has(BULLMQ, "redis-server and `npm install --prefix bench/queues`", is_there=has_bullmq):
        redis = start(SyncingRedis)
        detail = f" {json.loads(package.read_text())['version']} on Redis {redis.release()}"
        add(BULLMQ, redis, "node", HERE / "program.mjs", "bullmq", redis.url, detail=detail)
    if has(PGQUEUER, "PostgreSQL", is_there=initdb()):
        database = start(Postgres)
        asyncio.run(install_pgqueuer(database.url))
        detail = f" {version('pgqueuer')} on PostgreSQL {database.release()}"
        add(PGQUEUER, database, *python, "pgqueuer", database.url, detail=detail)
    return sides
