"""The base of the workloads whose requests run as tasks of a node, through its real `Broker`."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any, ClassVar

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.token_quota import TokenQuota
from falconq_cluster.server.broker.async_engine import AsyncEngine
from falconq_cluster.server.broker.broker import Broker
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.broker.quotas.token_quotas import Usage
from falconq_cluster.server.storage.store import StoreClosedError
from tests.sim.clients.publishers import Clients
from tests.sim.clients.workload import DEADLINES_MS, Workload, ignore
from tests.sim.world.cluster import Host, SimCluster
from tests.sim.world.nodes import RunningNode
from tests.sim.world.time import US_PER_MS, Crashed, Violation

STEPS_APART = 8
SILENCE_MS = 500
"""A client waits this much longer than its deadline before it gives up."""
UNKNOWN_OUTCOME = FalconQError("unknown_outcome", "the node did not respond")
NO_CONNECTION = FalconQError("not_ready", "the node is down")


@dataclass(slots=True)
class BrokerNode:
    """The broker of one process. It also serves as the account of the clients' access token."""

    broker: Broker
    engine: BrokerEngine
    awaited: AsyncEngine
    usage: Usage | None = None
    token_quota: TokenQuota | None = None

    def sees(self, _topic: str) -> bool:
        return True


BrokerCall = Callable[[BrokerNode, int], Awaitable[Any]]
"""Makes a request to a node, with a deadline."""


class BrokerClients(Workload):
    """Unlike `_submit`, its requests are also sent after `stop`."""

    deadlines_ms: ClassVar[Sequence[int]] = DEADLINES_MS

    def __init__(self, cluster: SimCluster, clients: Clients, random: Random) -> None:
        super().__init__(cluster, clients, random)
        self._burst_us = self._burst_size = 0
        """The time of the latest request, and the number of requests at that time."""
        self._nodes: dict[RunningNode, BrokerNode] = {}

    def _limit(self, node: BrokerNode) -> None:
        """Gives a process the quotas of the clients' token, before their first request to it."""

    def _request(
        self, host: Host, request: BrokerCall, then: Callable[[Any], None] = ignore, *, uses: Sequence[str] = ()
    ) -> None:
        """Runs the request as a task of the node. `then` is called once, with its result or its error."""
        within_ms, is_open = self._random.choice(self.deadlines_ms), True
        position = self._burst_size if self._world.now_us == self._burst_us else 0
        self._burst_us, self._burst_size = self._world.now_us, position + 1

        def end(result: object) -> None:
            nonlocal is_open
            if is_open:
                is_open = False
                if isinstance(result, FalconQError) and result.code.status == 500:
                    raise Violation(f"{host.name} had an internal error: {result.message}")
                self._world.note("client", "gets", f"{getattr(result, 'code', type(result).__name__)} at {host.name}")
                self.feature_counts.update(() if isinstance(result, FalconQError) else uses)
                then(result)

        def ended(task: asyncio.Task[Any]) -> None:
            error = None if task.cancelled() else task.exception()
            if task.cancelled() or isinstance(error, Crashed) or not task.get_loop().process.is_alive:
                return
            if isinstance(error, StoreClosedError):
                error = FalconQError("unknown_outcome", "the gateway says so while a snapshot replaces the store")
            if error is not None and not isinstance(error, FalconQError):
                self._world.at(0, partial(self._world.on_error, task.get_loop().process, error))
            else:
                self._world.at(0, partial(end, error or task.result()))

        async def serve(node: BrokerNode) -> object:
            # Some requests take several loop iterations to reach the log. This keeps a burst in its random order.
            for _ in range(position * STEPS_APART):
                await asyncio.sleep(0)
            return await request(node, node.engine.clock.monotonic_ms() + within_ms)

        def begin() -> None:
            asyncio.get_running_loop().create_task(serve(self._node(host))).add_done_callback(ended)

        if self._cluster.run_as(host, begin):
            self._world.at((within_ms + SILENCE_MS) * US_PER_MS, partial(end, UNKNOWN_OUTCOME))
        else:
            self._world.at(US_PER_MS, partial(end, NO_CONNECTION))

    def _node(self, host: Host) -> BrokerNode:
        running, loop, brokers = host.node, asyncio.get_running_loop(), self._clients.brokers
        assert isinstance(running, RunningNode)
        if running not in self._nodes:
            engine = running.node.engine
            if running not in brokers:
                brokers[running] = Broker(engine, loop)
            self._nodes[running] = BrokerNode(brokers[running], engine, AsyncEngine(engine, loop))
            self._limit(self._nodes[running])
        return self._nodes[running]

    def _until_ok(self, request: BrokerCall, then: Callable[[], None]) -> None:
        """Retries the request through any node until it succeeds."""

        def answered(result: object) -> None:
            self._soon(partial(self._until_ok, request, then) if isinstance(result, FalconQError) else then, 20)

        self._request(self._any_host(), request, answered)
