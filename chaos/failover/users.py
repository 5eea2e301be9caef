"""Runs the client libraries as users do, with one process for each language, and records their pauses as meters.

A process gets a JSON list of its users as its last argument. Each begins at the first of its addresses. The process
reads lines of JSON: `{"user": NAME, "v": 7}` asks for a publish, and `{"hurry": true}` makes jobs take no more time. It
writes a line of JSON for each event: `published`, and `began` and `ended` with the monotonic time `t` of a job's run.
"""

import asyncio
import json
import math
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

from chaos.clients.workloads import RETRY_SECONDS, Clients
from chaos.cluster.pods import ROOT
from chaos.failover import balancer
from chaos.failover.backlog import Backlog
from chaos.local import in_background

PYTHON, TYPESCRIPT = LANGUAGES = ("Python", "TypeScript")
DIRECT, BALANCED = ROUTES = ("direct", "balanced")
PUBLISHER, NEW_CLIENT, BUSY, WAITING = KINDS = ("publisher", "new client", "busy worker", "waiting worker")
TYPESCRIPT_PROGRAM = Path(__file__).with_name("typescript_clients.mjs")
PACE_SECONDS = {PUBLISHER: 0.1, NEW_CLIENT: 0.25}
QUEUE = {"workQueue": True, "leaseMs": 5000}
CONCURRENCY, WORK_MS = 4, 500
FEED_SECONDS = 0.25


class UserError(Exception):
    """The process of a library has ended."""


@dataclass(frozen=True, slots=True)
class User:
    """A publisher or a worker. A `new client` is a publisher that makes a new client for each call."""

    name: str
    language: str
    kind: str
    urls: Sequence[str]
    topic: str
    concurrency: int
    work_ms: int


def name_of(language: str, kind: str, route: str) -> str:
    return f"{language} {kind}, {route}"


class Users:
    """One user for each language, kind and route."""

    def __init__(self, clients: Clients, urls: Sequence[str], leader_url: str, sound_node: str) -> None:
        """All users begin at the first of the `urls`. Jobs are published at `sound_node`."""
        self._clients = clients
        self._sound_node = sound_node
        self._users: list[User] = []
        for language in LANGUAGES:
            for kind in KINDS:
                # A lasting Python client moves to the leader, so it stays at a follower only without that address.
                moves = language == PYTHON and kind != NEW_CLIENT
                direct = [url for url in urls if not moves or url == urls[0] or url != leader_url]
                for route, known in ((DIRECT, direct), (BALANCED, [balancer.URL])):
                    topic = clients.topic if kind in PACE_SECONDS else f"{language}-{kind.split()[0]}-{route}".lower()
                    name, work_ms = name_of(language, kind, route), WORK_MS if kind == BUSY else 0
                    self._users.append(User(name, language, kind, known, topic, CONCURRENCY, work_ms))
        self._workers = [user for user in self._users if user.kind not in PACE_SECONDS]
        self._backlogs = {user.name: Backlog(CONCURRENCY) for user in self._workers}
        self._inputs: dict[str, asyncio.StreamWriter] = {}
        self._results: dict[str, asyncio.Future[dict[str, Any]]] = {}
        self._waiting_since: dict[str, int] = {}
        self._have_published: set[str] = set()
        self._ended: set[str] = set()
        self._measured_until = math.inf

    @property
    def repeat_count(self) -> int:
        return sum(backlog.repeat_count for backlog in self._backlogs.values())

    @property
    def stranded_count(self) -> int:
        return sum(backlog.stranded_count for backlog in self._backlogs.values())

    @asynccontextmanager
    async def running(self, typescript: list[str], logs: Path) -> AsyncIterator[None]:
        """Runs the users during the block. A pause that is still going on at its end is recorded too."""
        for user in self._workers:
            await self._call("PUT", f"/v1/topics/{user.topic}", json=QUEUE)
            await self._call("PUT", f"/v1/topics/{user.topic}/consumers/default", json={})
        python = [sys.executable, "-m", "chaos.failover.python_clients"]
        async with self._process(PYTHON, python, logs), self._process(TYPESCRIPT, typescript, logs):
            for user in self._users:
                self._clients.note("info", "meter", node=user.name)
                if user.kind in PACE_SECONDS:
                    self._clients.start_clients(partial(self._publish, user), 1)
            await asyncio.gather(*(self._add_jobs(user, 1) for user in self._workers))
            try:
                yield
            finally:
                now = time.monotonic_ns()
                for name, since in self._waiting_since.items():
                    self._record(name, now - since)
                for name, backlog in self._backlogs.items():
                    self._record(name, backlog.pause_until(now))

    async def have_all_begun(self) -> bool:
        """Returns whether each publisher has published, and each worker has finished a job. Raises: UserError."""
        return len(self._have_published) + len(self._workers) == len(self._users) and await self.are_drained()

    async def fill(self, seconds: float) -> None:
        """Gives the busy workers enough jobs for this long."""
        count = int(seconds * CONCURRENCY * 1000 / WORK_MS)
        await asyncio.gather(*(self._add_jobs(user, count) for user in self._workers if user.kind == BUSY))

    async def feed(self, until: asyncio.Event) -> None:
        """Publishes jobs for the waiting workers at a fixed pace, however slowly the cluster responds."""
        async with asyncio.TaskGroup() as publishes:
            while not until.is_set():
                for user in self._workers:
                    if user.kind == WAITING:
                        publishes.create_task(self._add_jobs(user, 1))
                await asyncio.sleep(FEED_SECONDS)

    def end_measuring(self) -> None:
        """Ignores the pauses that begin from now on. Those under way still count in full."""
        self._measured_until = time.monotonic_ns()

    def hurry(self) -> None:
        for language in LANGUAGES:
            self._send(language, hurry=True)

    async def are_drained(self) -> bool:
        """Returns whether all jobs are acknowledged, so that none can run again. Raises: UserError."""
        if self._ended:
            raise UserError(f"the process of the {min(self._ended)} clients has ended")
        if not all(backlog.is_empty for backlog in self._backlogs.values()):
            return False
        paths = (f"/v1/topics/{user.topic}?consistency=linearizable" for user in self._workers)
        return not any([(await self._call("GET", path))["stored"]["messages"] for path in paths])

    async def _add_jobs(self, user: User, count: int) -> None:
        jobs = [self._clients.new_value() for _ in range(count)]
        body = [{"message": job} for job in jobs]
        headers = {"Idempotency-Key": f"b{jobs[0]}", "Prefer": "handling=lenient"}
        while True:
            reply = await self._call("POST", f"/v1/topics/{user.topic}/messages:batch", json=body, headers=headers)
            if all("offset" in result for result in reply["results"]):
                break
            await asyncio.sleep(RETRY_SECONDS)
        for job in jobs:
            self._backlogs[user.name].published(job, time.monotonic_ns())

    async def _call(self, method: str, path: str, **arguments: Any) -> dict[str, Any]:
        """Retries until the request succeeds. The run's own deadline ends it."""
        while True:
            kind, reply, _ = await self._clients.request(method, self._sound_node, path, **arguments)
            if kind == "ok":
                return reply
            await asyncio.sleep(RETRY_SECONDS)

    async def _publish(self, user: User, client: int) -> bool:
        """A call that fails does not end the pause, which lasts until another call succeeds."""
        clients, v = self._clients, self._clients.new_value()
        self._waiting_since.setdefault(user.name, time.monotonic_ns())
        self._results[user.name] = asyncio.get_running_loop().create_future()
        clients.note("invoke", "publish", p=client, v=v, topic=user.topic, node=user.name, keyed=True)
        self._send(user.language, user=user.name, v=v)
        result = await self._results[user.name]
        if "error" in result:
            clients.note("unknown", "publish", p=client, detail=result["error"][:100])
            return False
        clients.note("ok", "publish", p=client, partition=result["partition"], offset=result["offset"])
        self._record(user.name, time.monotonic_ns() - self._waiting_since.pop(user.name))
        self._have_published.add(user.name)
        await asyncio.sleep(PACE_SECONDS[user.kind])
        return True

    def _send(self, language: str, **order: object) -> None:
        self._inputs[language].write(json.dumps(order).encode() + b"\n")

    def _record(self, name: str, waited_ns: int) -> None:
        if time.monotonic_ns() - waited_ns < self._measured_until:
            self._clients.note("info", "waited", node=name, waited=waited_ns)

    def _take(self, report: Mapping[str, Any]) -> None:
        name = report["user"]
        if report["event"] == "began":
            self._record(name, self._backlogs[name].began(report["job"], int(report["t"]), report["deliveryCount"]))
        elif report["event"] == "ended":
            self._backlogs[name].ended(report["job"], int(report["t"]))
        elif not (result := self._results[name]).cancelled():
            result.set_result(dict(report))

    @asynccontextmanager
    async def _process(self, language: str, command: list[str], logs: Path) -> AsyncIterator[None]:
        users = json.dumps([asdict(user) for user in self._users if user.language == language])
        with (logs / f"{language.lower()}.log").open("wb") as log:
            process = await asyncio.create_subprocess_exec(
                *command, users, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, cwd=ROOT
            )
        assert process.stdin is not None
        self._inputs[language] = process.stdin

        async def read() -> None:
            assert process.stdout is not None
            async for line in process.stdout:
                self._take(json.loads(line))
            self._ended.add(language)

        try:
            async with in_background(read()):
                yield
        finally:
            if process.returncode is None:
                process.kill()
            await process.communicate()
