"""A rolling upgrade under load from the real release 0.10.0, with a roll back before the point of no return.

No request of that release's client fails, and no message is lost or stored twice.
"""

import asyncio
import json
import os
import sys
from asyncio.subprocess import PIPE
from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import Self

from falconq_cluster import __version__
from falconq_cluster.client import AsyncClient
from falconq_cluster.common.errors import EXIT_CONFIGURATION
from falconq_cluster.server.machine.versions import LATEST_VERSION
from tests.cluster.support import numbered_load
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.ledger import Ledger
from tests.cluster.support.numbered_load import PUBLISHERS
from tests.cluster.support.processes import Node
from tests.cluster.support.releases import Release, earlier_release
from tests.cluster.support.waiting import until
from tests.history import RELEASE_0_10_0
from tests.stored.legacy import KEYED, send

TOPIC = "jobs"
OLD = "0.10.0"
OLD_VERSION = 15
KEYED_COUNT = 8
"""The number of messages in `KEYED`."""


class Load:
    """Runs `numbered_load` with a release's client. An error that it raises fails the test."""

    def __init__(self, nodes: list[Node], ledger: Ledger, release: Release) -> None:
        self._command = sys.executable, numbered_load.__file__, TOPIC, *(node.url for node in nodes)
        self._environment = os.environ | release.environment
        self._ledger = ledger
        self._stopped_count = 0
        self.processed: set[str] = set()

    async def __aenter__(self) -> Self:
        self._process = await asyncio.create_subprocess_exec(
            *self._command, stdin=PIPE, stdout=PIPE, env=self._environment
        )
        self._reading = asyncio.create_task(self._read())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """All that was published is processed."""
        try:
            if error is None:
                assert self._process.stdin is not None
                self._process.stdin.close()
                await self._until("the publishers have stopped", lambda: self._stopped_count == PUBLISHERS)
                await self._until("all is processed", lambda: len(self.processed) == self._ledger.size)
        finally:
            if self._process.returncode is None:
                self._process.kill()
            await self._process.wait()
            await self._reading

    async def goes_on(self) -> None:
        """Waits until messages that are published from now on are processed."""
        published = self._ledger.size + PUBLISHERS
        await self._until("the load goes on", lambda: len(self.processed) > published)

    async def _until(self, what: str, is_true: Callable[[], bool]) -> None:
        async def probe() -> bool:
            assert not self._reading.done(), "the load has failed"
            return is_true()

        await until(what, probe)

    async def _read(self) -> None:
        assert self._process.stdout is not None
        async for line in self._process.stdout:
            event, message, answer = json.loads(line)
            if event == "published":
                self._ledger.note(TOPIC, message, kind="acknowledged", node="any", answer=answer)
            elif event == "processed":
                self.processed.add(message)
            else:
                self._stopped_count += 1


async def purge_delayed(node: Node) -> int:
    """Returns how many messages the keyed publishes have stored."""
    async with AsyncClient(node.url) as client:
        return await client.purge_topic("scheduled", delayed=True)


async def publish_keyed(node: Node, count: int) -> None:
    """Sends the same keyed publishes each time, and `count` numbered ones, of which a later stage sends more."""
    for path, body, headers in KEYED:
        await send(node, "POST", path.replace("jobs", "scheduled"), body, headers)
    for number in range(count):
        await send(node, "POST", "scheduled/messages", {"message": number}, {"Idempotency-Key": f"stage-{number}"})


async def change(cluster: Cluster, node: Node, release: Release | None = None) -> None:
    """Restarts the node as an operator would, with an earlier release or else with this one."""
    if node.is_running:
        assert await asyncio.to_thread(node.terminate) == 0, node.log_tail()
    node.start(**release.environment if release else {})
    await cluster.wait_ready(node.name)


async def expect(cluster: Cluster, *, version: int, awaited: list[str], releases: list[str]) -> None:
    """Waits until every node says so."""

    async def probe() -> bool:
        views = await cluster.views() or []
        found = [
            (view["clusterVersion"], view["awaitedUpgrades"], [node["version"] for node in view["nodes"]])
            for view in views
        ]
        return found == [(version, awaited, releases)] * len(cluster.nodes)

    await until(f"version {version}, waiting for {awaited}, with {releases}", probe)


async def test_a_rolling_upgrade_and_a_roll_back_lose_nothing(
    make_cluster: Callable[..., Cluster], tmp_path: Path, ledger: Ledger
) -> None:
    old = earlier_release(RELEASE_0_10_0, tmp_path)
    cluster = make_cluster()
    nodes = first, second, third = [cluster[name] for name in cluster.members]
    for node in nodes:
        node.start(**old.environment)
    async with Http(is_checked=False) as cluster.http:
        await cluster.wait_ready()
        async with Load(nodes, ledger, old) as load:
            await expect(cluster, version=OLD_VERSION, awaited=[], releases=[OLD] * 3)
            await publish_keyed(first, 1)

            await change(cluster, first)
            await expect(cluster, version=OLD_VERSION, awaited=["n2", "n3"], releases=[__version__, OLD, OLD])
            await publish_keyed(first, 2)
            # The new release leads while the old one applies its entries.
            await send(second, "POST", "/v1/cluster/leader", {"to": first.name})
            await publish_keyed(second, 3)
            await load.goes_on()

            await change(cluster, first, old)  # It is not too late to go back.
            for stage, node in enumerate(nodes, start=4):
                await change(cluster, node)
                await publish_keyed(node, stage)
                await load.goes_on()
            await expect(cluster, version=LATEST_VERSION, awaited=[], releases=[__version__] * 3)
            await publish_keyed(second, 6)
            assert await purge_delayed(second) == KEYED_COUNT + 6

            assert await asyncio.to_thread(third.terminate) == 0
            third.start(**old.environment)  # Now it is too late.
            assert await asyncio.to_thread(third.wait) == EXIT_CONFIGURATION, third.log_tail()
            assert f"release {OLD} reads up to {OLD_VERSION}: install the release" in third.log_tail()
            await change(cluster, third)
        assert await cluster.verify(ledger, TOPIC) == len(load.processed)
