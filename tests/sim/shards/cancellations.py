"""Cancels requests and the nodes' own calls at random points, and checks that nothing else is affected.

The nodes are busy meanwhile: bytes arrive between two iterations of their loops, and work waits for its turn. That
opens the gaps between a cancellation and its handling. The other HTTP clients of the run become impatient too.
"""

import asyncio
from functools import partial
from itertools import count
from random import Random
from typing import Any

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.machine.commands.directory import NOWHERE
from falconq_cluster.server.shards.transport.calls import Call
from falconq_cluster.server.shards.transport.pool import Pool
from tests.sim.clients.publishers import Clients
from tests.sim.clients.workload import Workload
from tests.sim.shards.groups import Group, Groups, begin, state_of
from tests.sim.shards.serving import Serving
from tests.sim.world.cluster import Host
from tests.sim.world.time import US_PER_S, Process, Violation

TOPIC_US = 2 * US_PER_S
"""The clients go on to a new topic this often, because only new ones are placed in the shards that were added."""
BURST_PAUSE_S, BURST_CLIENTS_MAX, BURST_REQUESTS = 0.7, 16, 4
PATIENCES_S = (0.01, 0.03, 0.03, 0.1, 0.1, 1)
ITERATIONS_US_MAX, PIECES_NS_MAX = (2000, 20_000, 40_000), (1, 1, 5_000_000)
"""Each burst draws how long its node's iterations and pieces of work take at most."""
QUIET_ITERATION_US_MAX = 300
END_WITHIN_S = 60
"""Every request and call has ended this long after the clients have stopped."""


class Cancellations(Workload):
    """`done_count` is the number of requests and calls that were cancelled."""

    def __init__(self, cluster: Group, clients: Clients, random: Random) -> None:
        super().__init__(cluster, clients, random)
        self._groups: Groups = cluster.groups
        self._is_healed = False
        self._numbers = count()
        self._unfinished: dict[int, tuple[Serving | None, str]] = {}
        """The requests of these clients, and the calls of each node."""
        self._busy_host, self._iteration_us_max, self._piece_ns_max = "", 1, 1
        self._job_ids: dict[str, str] = {}
        self._groups.on_serving = self._make_impatient
        self._groups.patience_s = partial(self._patience_s, 0.1)
        self._groups.world.iteration_us = self._iteration_us

    def start(self) -> None:
        self._task = self._groups.world.loop_of(self._groups.outside).create_task(self._play())

    def heal(self) -> None:
        self._is_healed = True

    def is_finished(self) -> bool:
        if self._task.done():
            self._task.result()
        return self._task.done()

    def _is_busy(self, process: Process) -> bool:
        return process.name == self._busy_host and not self._is_healed

    def _iteration_us(self, process: Process) -> int:
        return self._random.randrange(self._iteration_us_max if self._is_busy(process) else QUIET_ITERATION_US_MAX)

    def _patience_s(self, share: float) -> float | None:
        """Returns when to cancel, or None. Most steps of a request come within milliseconds, and some much later."""
        random = self._random
        return None if self._is_healed or random.random() > share else random.random() * random.choice(PATIENCES_S)

    def _make_impatient(self, node: Serving) -> None:
        random, worked_ns = self._random, 0

        def now_ns() -> int:
            """Work takes no virtual time, so the budget gets a clock of its own."""
            nonlocal worked_ns
            worked_ns += random.randrange(self._piece_ns_max) if self._is_busy(node.loop.process) else 0
            return worked_ns

        node.service.work.now_ns = now_ns
        node.delay_turns(lambda: self._iteration_us(node.loop.process) / US_PER_S)
        new_pool = node.shards.peers.new_pool

        def impatient_pool(*arguments: Any) -> Pool:
            pool = new_pool(*arguments)
            pool.call = partial(self._call, node, pool)
            return pool

        node.shards.peers.new_pool = impatient_pool

    async def _call(self, node: Serving, pool: Pool, call: Call, result: type, within_ms: int) -> object:
        """Makes a node's call. To its caller, a cancelled one looks like one whose response was lost."""
        self._unfinished[number := next(self._numbers)] = node, f"the call {type(call).__name__} to {pool.shard}"
        try:
            async with asyncio.timeout(self._patience_s(0.1)):
                return await Pool.call(pool, call, result, within_ms)
        except TimeoutError:
            self.done_count += 1
            raise FalconQError("shard_unavailable", "the call was cancelled", details={"shard": pool.shard}) from None
        finally:
            del self._unfinished[number]

    async def _play(self) -> None:
        random, clients = self._random, []
        while not self._is_over:
            topic = f"impatient{self._groups.world.now_us // TOPIC_US}"
            if host := self._host_for(topic):
                self._busy_host = host.name
                self._iteration_us_max, self._piece_ns_max = map(random.choice, (ITERATIONS_US_MAX, PIECES_NS_MAX))
                clients += [begin(self._send_some(host, topic)) for _ in range(random.randint(1, BURST_CLIENTS_MAX))]
            await asyncio.sleep(random.expovariate(1 / BURST_PAUSE_S))
        await self._check_end()
        await asyncio.gather(*clients)

    def _host_for(self, topic: str) -> Host | None:
        """Returns any host, and mostly one that relays the topic's requests."""
        hosts = [host for group in self._groups.groups.values() for host in group.live_hosts()]
        relaying = [host for host in hosts if (state := state_of(host)).directory.shard_of(topic) != state.shard_number]
        hosts = [host for host in (*hosts, *relaying * 3) if state_of(host).shard_number != NOWHERE] or hosts
        return self._random.choice(hosts) if hosts else None

    async def _send_some(self, host: Host, topic: str) -> None:
        for _ in range(BURST_REQUESTS):
            await asyncio.sleep(self._random.random() * 0.01)
            if not self._is_over:
                await self._request(host, topic)

    async def _request(self, host: Host, topic: str) -> None:
        random, path = self._random, f"/v1/topics/{topic}"
        publish = "POST", f"{path}/messages", {"message": 1}
        method, target, body = random.choice(
            (
                *[publish] * 12,
                ("POST", f"{path}/messages:batch", [{"message": 1}] * 3),
                ("POST", f"{path}/consumers/c/pull", {"waitMs": 300, "autoCommit": True, "max": 20}),
                ("POST", f"{path}/consumers/d/pull", {"waitMs": 300, "leaseMs": 3_600_000}),
                ("POST", "/v1/pull", {"topics": ["impatient*"], "consumer": "d", "waitMs": 300, "leaseMs": 3_600_000}),
                ("GET", f"{path}/consumers/e/events", None),
                ("GET", f"{path}/messages/{self._job_ids.get(topic, '1.0')}?consumer=d&waitMs=300", None),
                ("GET", f"{path}?consistency=linearizable", None),
                ("GET", "/v1/topics", None),
            )
        )
        patience_s = self._patience_s(0.5) or (0.5 if target.endswith("/events") else None)
        self._unfinished[number := next(self._numbers)] = None, f"{method} {target} at {host.name}"
        reply = await self._groups.request(host, method, target, body, patience_s=patience_s)
        del self._unfinished[number]
        self.done_count += reply.is_abandoned
        if reply.status == 201:
            self._job_ids[topic] = reply.body["id"]

    async def _check_end(self) -> None:
        """Waits until all that was begun has ended, and each node has held nothing for a moment. Raises: Violation."""
        world, last = self._groups.world, next(self._numbers)
        until_us, holding = world.now_us + END_WITHIN_S * US_PER_S, list(self._groups.serving.values())
        while True:
            holding = [node for node in holding if node.loop.process.is_alive and node.leftovers()]
            left = [f"{node.name} holds {', '.join(node.leftovers())}" for node in holding]
            left += [
                f"{what} has not ended"
                for number, (node, what) in self._unfinished.items()
                if number < last and (node is None or node.loop.process.is_alive)
            ]
            if not left:
                return
            if world.now_us > until_us:
                raise Violation(f"after cancellations, {'; '.join(left)}")
            await asyncio.sleep(0.1)
