"""Remembers which shards are failing, so that work which can do without them does not wait for them."""

import asyncio

from falconq_cluster.common.errors import FalconQError, detached
from falconq_cluster.server.machine.commands.directory import Shard
from falconq_cluster.server.shards.directory.copying import Page
from falconq_cluster.server.shards.local import LocalShard
from falconq_cluster.server.shards.transport.calls import PROBE_MS, GetPage
from falconq_cluster.server.shards.transport.peers import Peers

RETRY_MS = 250
_BEYOND_ALL = 1 << 62


class Health:
    """Tracks the failing shards. One that was slow or has failed is probed in the background until it serves again."""

    def __init__(self, local: LocalShard, peers: Peers) -> None:
        self._local = local
        self._peers = peers
        self._failures: dict[str, FalconQError] = {}
        self._probes: dict[str, asyncio.Task[None]] = {}
        """The keys of `_failures` and `_probes` are the shards' cluster ids."""

    async def check(self, shard: Shard) -> None:
        """Raises: FalconQError unless the shard has a quorum, and its directory is as recent as this node's."""
        empty_page = GetPage(after=_BEYOND_ALL, position=self._local.position)
        await self._peers.call(shard, empty_page, Page, PROBE_MS)

    async def serves(self, shard: Shard) -> bool:
        """Probes the shard, unless it is known to be failing."""
        if shard.cluster_id in self._failures:
            return False
        try:
            await self.check(shard)
        except FalconQError as error:
            self.suspect(shard, detached(error))
            return False
        return True

    def failure(self, shard: Shard) -> FalconQError | None:
        """Returns a shard's latest error, unless the shard has recovered since."""
        error = self._failures.get(shard.cluster_id)
        return error and FalconQError(error.code.code, error.message, details={"shard": shard.name})

    def suspect(self, shard: Shard, error: FalconQError | None = None) -> None:
        """Begins to probe a shard that was slow. With an error, it counts as failing from now on."""
        if not shard.cluster_id:
            return  # A lost shard has no members to wait for.
        if error is not None:
            self._failures[shard.cluster_id] = error
        if shard.cluster_id not in self._probes:
            self._probes[shard.cluster_id] = asyncio.create_task(self._probe(shard.number, shard.cluster_id))

    async def _probe(self, number: int, cluster_id: str) -> None:
        try:
            while (shard := self._local.directory.shards.get(number)) and shard.cluster_id == cluster_id:
                try:
                    await self.check(shard)
                except FalconQError as error:
                    self._failures[cluster_id] = detached(error)
                    await self._local.rest(RETRY_MS)
                else:
                    return
        finally:
            self._failures.pop(cluster_id, None)
            del self._probes[cluster_id]

    def close(self) -> None:
        for probe in self._probes.values():
            probe.cancel()
