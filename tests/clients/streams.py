"""Messages that flow all the time: two producers, and two readers that follow them.

Rules: a message has a name of its own, so that a lost one and one that was stored twice are both seen.
"""

import asyncio
import json
import signal
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager

from falconq_cluster.client import AsyncClient
from tests.cluster.support.processes import node_environment
from tests.cluster.support.waiting import until

TOPIC = "stream"
PACE_S = 0.02


class Streams:
    """What was published, and what each reader has seen."""

    def __init__(self, urls: list[str]) -> None:
        self._urls = urls
        self._is_over = asyncio.Event()
        self.published: set[str] = set()
        self._seen: tuple[set[str], set[str]] = set(), set()
        self._producing = [asyncio.create_task(way) for way in (self._produce(), self._produce_by_command())]
        self._reading = [asyncio.create_task(way) for way in (self._follow(), self._follow_by_command())]

    async def end(self) -> None:
        """Stops publishing, and waits until both readers have seen everything."""
        self._is_over.set()
        await asyncio.gather(*self._producing)

        async def all_is_seen() -> bool:
            assert not any(reader.done() for reader in self._reading), self._reading
            return all(seen >= self.published for seen in self._seen)

        await until("all messages were read", all_is_seen)
        assert all(seen == self.published for seen in self._seen)

    async def close(self) -> None:
        tasks = (*self._producing, *self._reading)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _names(self, kind: str) -> AsyncIterator[str]:
        while not self._is_over.is_set():
            name = f"{kind} {len(self.published)}"
            self.published.add(name)
            yield name
            await asyncio.sleep(PACE_S)

    async def _produce(self) -> None:
        async with AsyncClient(self._urls) as client, client.producer(TOPIC) as producer:
            async for name in self._names("async"):
                await producer.publish(name)

    async def _produce_by_command(self) -> None:
        async with self._falconq("publish", TOPIC, "--json") as process:
            assert process.stdin is not None
            async for name in self._names("command"):
                process.stdin.write(f'"{name}"\n'.encode())
                await process.stdin.drain()
            process.stdin.close()
            printed, _ = await process.communicate()
        assert json.loads(printed)["failed"] == 0

    async def _follow(self) -> None:
        async with AsyncClient(self._urls) as client, aclosing(client.events(TOPIC, "async")) as events:
            async for message in events:
                self._seen[0].add(message.message)

    async def _follow_by_command(self) -> None:
        async with self._falconq("consume", TOPIC, "command", "--follow", "--all") as process:
            assert process.stdout is not None
            async for line in process.stdout:
                self._seen[1].add(json.loads(line))

    @asynccontextmanager
    async def _falconq(self, *words: str) -> AsyncIterator[Process]:
        """The command, which Ctrl-C ends."""
        environment = node_environment({"url": ",".join(self._urls)})
        command = [sys.executable, "-m", "falconq_cluster", *words]
        process = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE, env=environment)
        try:
            yield process
        finally:
            if process.returncode is None:
                process.send_signal(signal.SIGINT)
            await process.communicate()
