"""Five clients as their users write with them: two of Python, the command line, curl, and the TypeScript client.

Rules: each is given all nodes, the leader first, and repeats as its guide says; none knows of any trouble.
"""

import asyncio
import json
from asyncio.subprocess import PIPE, Process
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from typer.testing import CliRunner, Result

from falconq_cluster.cli.main import app
from falconq_cluster.cli.shell.output import EXIT_UNAVAILABLE, EXIT_UNKNOWN
from falconq_cluster.client import AsyncClient, Client, Message, RejectMessage, RetryLater
from tests.clients.scenario import CONSUMER, REASON, Job, verdict
from tests.cluster.support.processes import node_environment

LEASE_MS = 10_000
"""A lease must outlast two starts of the command on a busy machine. Messages of a lost response return after it."""
WAIT_MS = 1_000
AGAIN = {0, 429, 503, 504}
"""Statuses after which another node is asked; 0: none answered."""
LEASE_LOST = 409


def key(job: Job) -> str:
    return f"job-{job['number']}"


def build(message: Message, done: list[int]) -> None:
    """The handler of both workers in Python."""
    said = verdict(message.message, message.delivery_count)
    if said == "reject":
        raise RejectMessage(REASON)
    if said == "nack":
        raise RetryLater(0)
    done.append(message.message["number"])


@asynccontextmanager
async def running(*command: str | Path, **environment: str) -> AsyncIterator[Process]:
    """A process that is gone afterwards."""
    process = await asyncio.create_subprocess_exec(*command, env={**node_environment({}), **environment}, stdout=PIPE)
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


@dataclass(frozen=True, slots=True)
class Async:
    urls: list[str]

    async def publish(self, topic: str, jobs: Sequence[Job]) -> None:
        async with AsyncClient(self.urls) as client:
            for job in jobs:
                await client.publish(topic, job, idempotency_key=key(job))

    async def work(self, topic: str, done: list[int]) -> None:
        async with AsyncClient(self.urls) as client:
            worker = client.worker(topic, CONSUMER, lease_ms=LEASE_MS, wait_ms=WAIT_MS)

            @worker.handler
            async def handle(message: Message) -> None:
                build(message, done)

            await worker.run()


@dataclass(frozen=True, slots=True)
class Plain:
    urls: list[str]

    async def publish(self, topic: str, jobs: Sequence[Job]) -> None:
        def publish() -> None:
            with Client(self.urls) as client:
                for job in jobs:
                    client.publish(topic, job, idempotency_key=key(job))

        await asyncio.to_thread(publish)

    async def work(self, topic: str, done: list[int]) -> None:
        worker = Client(self.urls).worker(topic, CONSUMER, lease_ms=LEASE_MS, wait_ms=WAIT_MS)

        @worker.handler
        def handle(message: Message) -> None:
            build(message, done)

        try:
            await asyncio.to_thread(worker.run)
        finally:
            worker.stop()


class Command:
    """`falconq`, in threads of this process: its start costs more than what it does."""

    _lease = ("--lease", str(LEASE_MS / 1000))

    def __init__(self, urls: list[str]) -> None:
        self._environment = {"FALCONQ_URL": ",".join(urls)}
        self._turn = asyncio.Lock()
        """What it prints is caught for one at a time."""

    async def publish(self, topic: str, jobs: Sequence[Job]) -> None:
        for job in jobs:
            code = None
            while code in {None, EXIT_UNAVAILABLE, EXIT_UNKNOWN}:  # The command may be repeated, with this key.
                words = ("publish", topic, json.dumps(job), "--idempotency-key", key(job), "--timeout", "1")
                code = (await self._run(*words)).exit_code
            assert code == 0, job

    async def work(self, topic: str, done: list[int]) -> None:
        while True:
            pulled = await self._run("pull", topic, CONSUMER, "--max", "9", "--wait", "0.5", *self._lease)
            groups = defaultdict(list)
            for line in pulled.stdout.splitlines():
                delivery = json.loads(line)
                groups[verdict(delivery["message"], delivery["deliveryCount"])].append(line)
            done += [json.loads(line)["message"]["number"] for line in groups["ack"]]
            for said, lines in groups.items():
                flags = {"ack": (), "nack": ("--nack", "--delay", "0"), "reject": ("--reject", REASON)}[said]
                await self._run("ack", topic, CONSUMER, *flags, typed="\n".join(lines))

    async def _run(self, *words: str, typed: str = "") -> Result:
        async with self._turn:
            call = partial(CliRunner().invoke, app, words, env=self._environment, input=typed)
            running = asyncio.create_task(asyncio.to_thread(call))
            try:
                return await asyncio.shield(running)
            finally:
                # Also when it is cancelled: until it ends, it has the environment and the output of the process.
                await asyncio.wait([running])


class Curl:
    """One node after the other, until one does it."""

    def __init__(self, urls: list[str]) -> None:
        self._urls = [*urls]

    async def publish(self, topic: str, jobs: Sequence[Job]) -> None:
        for job in jobs:
            await self._post(f"/v1/topics/{topic}/messages", {"message": job}, f"Idempotency-Key: {key(job)}")

    async def work(self, topic: str, done: list[int]) -> None:
        consumer = f"/v1/topics/{topic}/consumers/{CONSUMER}"
        while True:
            pulled = await self._post(f"{consumer}/pull", {"max": 9, "waitMs": WAIT_MS, "leaseMs": LEASE_MS})
            for delivery in pulled.get("deliveries", []):
                said = verdict(delivery["message"], delivery["deliveryCount"])
                if said == "ack":
                    done.append(delivery["message"]["number"])
                lease = delivery["lease"]["id"]
                settled = lease if said == "ack" else {"id": lease} | ({"reason": REASON} if said == "reject" else {})
                await self._post(f"{consumer}/ack", {said: [settled]})

    async def _post(self, path: str, body: object, *headers: str) -> dict[str, Any]:
        lines = [word for header in ("Content-Type: application/json", *headers) for word in ("-H", header)]
        how = ("-s", "--max-time", "10", "-w", "\n%{http_code}", "-d", json.dumps(body), *lines)
        while True:
            async with running("curl", *how, self._urls[0] + path) as curl:
                text, _, status = (await curl.communicate())[0].decode().rpartition("\n")
            if int(status) not in AGAIN:
                break
            self._urls.append(self._urls.pop(0))
            await asyncio.sleep(0.2)
        # A lease is lost if the try before, whose answer was, has settled it.
        assert int(status) < 400 or int(status) == LEASE_LOST, text
        return dict(json.loads(text or "{}"))


@dataclass(frozen=True, slots=True)
class TypeScript:
    """The compiled program of scenario.ts."""

    urls: list[str]
    program: Path

    async def publish(self, topic: str, jobs: Sequence[Job]) -> None:
        async with self._node(topic, json.dumps(jobs)) as node:
            assert await node.wait() == 0

    async def work(self, topic: str, done: list[int]) -> None:
        async with self._node(topic) as node:
            assert node.stdout is not None
            async for line in node.stdout:
                done.append(int(line))  # noqa: PERF401 (others look at it meanwhile)
            raise AssertionError(f"the worker ended with {await node.wait()}")

    def _node(self, *words: str) -> AbstractAsyncContextManager[Process]:
        return running("node", self.program, *words, FALCONQ_URL=",".join(self.urls), LEASE_MS=str(LEASE_MS))
