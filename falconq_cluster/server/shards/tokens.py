"""The access tokens in a cluster that may have shards. Other shards get them with their copy of the directory."""

import asyncio

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.access import AccessTokens
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.machine.commands.directory import FIRST
from falconq_cluster.server.shards.directory.copying import Page
from falconq_cluster.server.shards.local import LocalShard
from falconq_cluster.server.shards.transport.calls import PROBE_MS, GetPage
from falconq_cluster.server.shards.transport.peers import Peers


class ShardTokens(AccessTokens):
    """Checks every unknown token with shard 0. One call serves all requests that arrived before it was sent."""

    def __init__(self, engine: BrokerEngine, loop: asyncio.AbstractEventLoop, local: LocalShard, peers: Peers) -> None:
        super().__init__(engine, loop)
        self._local = local
        self._peers = peers
        self._lock = asyncio.Lock()
        self._begun_count = 0
        self._answered = 0, False
        """The number of the last check that has ended, and its result."""

    async def confirm(self) -> None:
        """Returns once this node knows all tokens that exist now. Raises: not_ready, no_leader, overloaded."""
        await super().confirm()
        if not await self._ask_first_shard():
            raise FalconQError("not_ready", "this node does not know the token, but may be behind; try another node")

    async def refresh_briefly(self) -> bool:
        return await super().refresh_briefly() and await self._ask_first_shard()

    async def _ask_first_shard(self) -> bool:
        if self._local.is_first or FIRST not in self._local.directory.shards:
            return True
        earlier_count = self._begun_count
        async with self._lock:
            if self._answered[0] <= earlier_count:
                self._begun_count += 1
                self._answered = self._begun_count, await self._catch_up_copy()
            return self._answered[1]

    async def _catch_up_copy(self) -> bool:
        local = self._local
        deadline_ms = local.clock.monotonic_ms() + PROBE_MS
        page = await self._peers.ask(self._peers.first(), GetPage(after=local.position), Page)
        return page is not None and await local.reach(page.last, deadline_ms)
