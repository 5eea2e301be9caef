"""A rolling upgrade under load, from this release to one that knows an operation and a stored row more, and back.

What lives here: clients that repeat what fails, and what operators do meanwhile.
Rules: both releases are installed from wheels. No request of a client fails, and no message is lost or stored twice.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import count
from pathlib import Path
from types import TracebackType
from typing import Self

import pytest

from falconq_cluster.client import AsyncClient
from falconq_cluster.client.calls.building import nothing, path
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.client.errors import OperationUnknown
from falconq_cluster.errors import EXIT_CONFIGURATION
from tests.cluster.harness import Cluster, store_dump
from tests.cluster.ledger import Ledger
from tests.cluster.processes import Node
from tests.cluster.releases import NOTE_KEY, Release, next_release, this_release
from tests.cluster.waiting import until

TOPIC, CONSUMER = "jobs", "workers"
PUBLISHERS = 4
PACE_SECONDS = 0.05
BATCH, LEASE_MS = 200, 5000


class Load:
    """Publishers and a worker that use the Python client; an error that it raises fails the test."""

    def __init__(self, nodes: list[Node], ledger: Ledger) -> None:
        self._client = AsyncClient([node.url for node in nodes])
        self._ledger = ledger
        self._is_over = False
        self._publishers: list[asyncio.Task[None]] = []
        self._worker: asyncio.Task[None] | None = None
        self.processed: set[str] = set()

    async def __aenter__(self) -> Self:
        self._publishers = [asyncio.create_task(self._publish(f"p{number}")) for number in range(PUBLISHERS)]
        self._worker = asyncio.create_task(self._work())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """All that was published is processed."""
        self._is_over = True
        try:
            if error is None:
                await asyncio.gather(*self._publishers)
                await until("all is processed", self._has_processed_all)
        finally:
            for task in self._tasks:
                task.cancel()
            await self._client.close()

    @property
    def _tasks(self) -> list[asyncio.Task[None]]:
        return self._publishers if self._worker is None else [*self._publishers, self._worker]

    async def goes_on(self) -> None:
        """Waits until messages that are published from now on are processed."""
        published = self._ledger.size + PUBLISHERS

        async def probe() -> bool:
            for task in self._tasks:
                if task.done():
                    task.result()
            return len(self.processed) > published

        await until("the load goes on", probe)

    async def _has_processed_all(self) -> bool:
        assert self._worker is not None
        if self._worker.done():
            self._worker.result()
        return len(self.processed) == self._ledger.size

    async def _publish(self, name: str) -> None:
        for number in count():
            if self._is_over:
                return
            message = f"{name}-{number}"
            done = await self._client.publish(TOPIC, message)
            answer = {"partitionID": done.partition, "offset": done.offset, "priority": done.priority}
            self._ledger.note(TOPIC, message, kind="acknowledged", node="any", answer=answer)
            await asyncio.sleep(PACE_SECONDS)

    async def _work(self) -> None:
        while True:
            messages = await self._client.pull(TOPIC, CONSUMER, count=BATCH, wait_ms=100, lease_ms=LEASE_MS)
            leases = {message.lease.id: message.message for message in messages if message.lease is not None}
            if leases:
                await self._client.settle(TOPIC, CONSUMER, ack=leases)
            self.processed.update(leases.values())


async def put_note(node: Node, text: str) -> None:
    """Asks for what only the next release can do."""
    async with AsyncClient(node.url) as client:
        await client.ask(Call("PUT", path("v1", "topics", TOPIC, "note"), nothing, text.encode()))


async def change(cluster: Cluster, node: Node, release: Release) -> None:
    """As operators do it: stopped cleanly, and the next one only when this one is ready."""
    if node.is_running:
        assert await asyncio.to_thread(node.terminate) == 0, node.log_tail()
    node.start(**release.environment)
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


async def test_a_rolling_upgrade_and_a_roll_back_lose_nothing_and_what_is_new_works_once_all_nodes_have_it(
    make_cluster: Callable[..., Cluster], tmp_path: Path, ledger: Ledger
) -> None:
    old = await asyncio.to_thread(this_release, tmp_path)
    new = await asyncio.to_thread(next_release, tmp_path)
    cluster = make_cluster()
    nodes = first, second, third = [cluster[name] for name in cluster.members]
    for node in nodes:
        node.start(**old.environment)
    await cluster.wait_ready()
    async with Load(nodes, ledger) as load:
        await expect(cluster, version=old.reads_version, awaited=[], releases=[old.name] * 3)

        await change(cluster, first, new)
        await load.goes_on()
        await expect(cluster, version=old.reads_version, awaited=["n2", "n3"], releases=[new.name, old.name, old.name])
        told = await asyncio.to_thread(cluster.cli, "cluster", "status", "--url", first.url)
        assert f"version {old.reads_version}; it rises when n2, n3 can read the next" in told.stdout, told
        with pytest.raises(OperationUnknown, match=r"waits for n2, n3; install this release on all nodes"):
            await put_note(first, "too early")

        await change(cluster, first, old)  # Not yet too late to go back.
        await load.goes_on()
        for node in nodes:
            await change(cluster, node, new)
            await load.goes_on()
        await expect(cluster, version=new.reads_version, awaited=[], releases=[new.name] * 3)
        for node in nodes:
            await put_note(node, f"of {node.name}")

        assert await asyncio.to_thread(third.terminate) == 0
        third.start(**old.environment)  # Too late.
        assert await asyncio.to_thread(third.wait) == EXIT_CONFIGURATION, third.log_tail()
        assert f"release {old.name} reads up to {old.reads_version}: install the release" in third.log_tail()
        await load.goes_on()
        await change(cluster, third, new)
        await put_note(second, "the last")
    assert await cluster.verify(ledger, TOPIC) == len(load.processed)
    await asyncio.to_thread(third.terminate)
    assert b"the last" in store_dump(third)[NOTE_KEY + TOPIC.encode()]
