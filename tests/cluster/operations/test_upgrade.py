"""A rolling upgrade under load from the real release 0.1.0, with a roll back before the point of no return.

No request of a client fails, and no message is lost or stored twice.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import count
from pathlib import Path
from types import TracebackType
from typing import Self

import pytest

from falconq_cluster import __version__
from falconq_cluster.client import AsyncClient
from falconq_cluster.client.errors import OperationUnknown
from falconq_cluster.errors import EXIT_CONFIGURATION
from falconq_cluster.machine.versions import LATEST_VERSION
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.ledger import Ledger
from tests.cluster.support.processes import Node
from tests.cluster.support.releases import Release, earlier_release
from tests.cluster.support.sqs import Queue, open_endpoints, refused, sqs_client, sqs_url
from tests.cluster.support.waiting import until
from tests.history import RELEASE_0_1_0
from tests.stored.legacy import KEYED, send

TOPIC, CONSUMER = "jobs", "workers"
OLD, OLD_VERSION = "0.1.0", 7
KEYED_COUNT = 8
"""The number of messages in `KEYED`."""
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


async def purge_delayed(node: Node) -> int:
    """Requests what only this release can do."""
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


async def test_a_rolling_upgrade_and_a_roll_back_lose_nothing_and_what_is_new_works_once_all_nodes_have_it(
    make_cluster: Callable[..., Cluster], tmp_path: Path, ledger: Ledger
) -> None:
    old = earlier_release(RELEASE_0_1_0, tmp_path)
    cluster = make_cluster()
    nodes = first, second, third = [cluster[name] for name in cluster.members]
    open_endpoints(cluster)
    sqs = sqs_client(sqs_url(first), tries=5)
    for node in nodes:
        node.start(**old.environment)
    async with Http(is_checked=False) as cluster.http:
        await cluster.wait_ready()
        async with Load(nodes, ledger) as load:
            await expect(cluster, version=OLD_VERSION, awaited=[], releases=[OLD] * 3)
            await publish_keyed(first, 1)
            await send(first, "POST", "/v1/topics/older/messages", {"message": "from 0.1.0"})

            await change(cluster, first)
            await expect(cluster, version=OLD_VERSION, awaited=["n2", "n3"], releases=[__version__, OLD, OLD])
            await publish_keyed(first, 2)
            # The new release leads while the old one applies its entries.
            await send(second, "POST", "/v1/cluster/leader", {"to": first.name})
            await publish_keyed(second, 3)
            await load.goes_on()
            with pytest.raises(OperationUnknown, match="n2, n3"):
                await purge_delayed(first)
            with refused("AWS.SimpleQueueService.UnsupportedOperation"):
                await asyncio.to_thread(Queue, sqs, "older")

            await change(cluster, first, old)  # It is not too late to go back.
            for stage, node in enumerate(nodes, start=4):
                await change(cluster, node)
                await publish_keyed(node, stage)
                await load.goes_on()
            await expect(cluster, version=LATEST_VERSION, awaited=[], releases=[__version__] * 3)
            await publish_keyed(second, 6)
            assert await purge_delayed(second) == KEYED_COUNT + 6
            assert await asyncio.to_thread(lambda: Queue(sqs, "older").bodies()) == ["from 0.1.0"]

            assert await asyncio.to_thread(third.terminate) == 0
            third.start(**old.environment)  # Now it is too late.
            assert await asyncio.to_thread(third.wait) == EXIT_CONFIGURATION, third.log_tail()
            assert f"release {OLD} reads up to {OLD_VERSION}: install the release" in third.log_tail()
            await change(cluster, third)
        assert await cluster.verify(ledger, TOPIC) == len(load.processed)
