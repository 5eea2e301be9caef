"""Stops a group that another one has replaced, and tells the shards where shard 0 is.

A shard normally learns of its replacement from its copy of the directory. Shard 0 copies from nobody, and a shard that
is cut off from it gets no copy. So the leaders of such shards ask other shards for newer directory entries. An entry
that names a replacement goes into the group's own log, where it stops every member, and survives a restart.
"""

import asyncio
from contextlib import suppress
from itertools import islice

import structlog
from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.machine.commands.base import NO_DEADLINE
from falconq_cluster.server.machine.commands.directory import FIRST, CopyDirectory, CopyState, Entry, Shard
from falconq_cluster.server.shards.directory.copying import PAGE_ENTRIES_MAX
from falconq_cluster.server.shards.follower import Follower
from falconq_cluster.server.shards.local import LocalShard
from falconq_cluster.server.shards.rpc_server import RpcServer
from falconq_cluster.server.shards.transport.calls import PROBE_MS, Announce, GetStatus, Status
from falconq_cluster.server.shards.transport.copies import directory_of, read_pages
from falconq_cluster.server.shards.transport.peers import Peers
from falconq_cluster.server.shards.transport.pool import Pool

log = structlog.get_logger(__name__)

ROUND_MS = 500
SILENT_MS = 4000
"""A shard is polled when it has neither called this member nor been polled for this long."""


class ReplacementWatcher:
    """Stops this group once another has replaced it."""

    def __init__(self, local: LocalShard, peers: Peers, server: RpcServer, follower: Follower) -> None:
        self._local = local
        self._peers = peers
        self._server = server
        self._follower = follower
        self._asked_ms: dict[str, int] = {}
        """When each shard was last polled, by cluster id."""

    async def watch(self) -> None:
        local = self._local
        await local.until(lambda: local.has_shards, None)
        while True:
            if local.is_doubted and (witness := self._server.witness) is not None:
                addresses = [member.shard_address for member in witness.members]
                with self._peers.visit(witness.name, witness.cluster_id, addresses) as pool, suppress(FalconQError):
                    await self._step_down_if_replaced(pool)
            if local.raft.is_leader and local.why_unavailable() is None:
                await asyncio.gather(*map(self._ask, self._silent_shards()))
            await local.rest(ROUND_MS)

    def _silent_shards(self) -> list[Shard]:
        """Returns the shards to poll now, among those with which this node has had no contact for `SILENT_MS`.

        Shard 0 polls all of them. Any other shard polls one at a time, and only while it can't get the directory from
        shard 0.
        """
        local, asked_ms, heard_ms = self._local, self._asked_ms, self._server.heard_ms
        if not local.is_first and self._follower.is_following:
            return []

        def contact_ms(shard: Shard) -> int:
            return max(asked_ms.get(shard.cluster_id, -SILENT_MS), heard_ms.get(shard.cluster_id, -SILENT_MS))

        others = (each for each in self._peers.serving() if each.cluster_id and each.number != FIRST)
        since_ms = local.clock.monotonic_ms() - SILENT_MS
        silent = [each for each in others if not self._peers.is_own(each) and contact_ms(each) <= since_ms]
        return silent if local.is_first else sorted(silent, key=contact_ms)[:1]

    async def _ask(self, shard: Shard) -> None:
        local = self._local
        self._asked_ms[shard.cluster_id] = local.clock.monotonic_ms()
        with suppress(FalconQError):
            status = await self._peers.call(shard, GetStatus(), Status, PROBE_MS)
            if status.copy.seen > local.position:
                await self._step_down_if_replaced(self._peers.pool(shard))
            elif local.is_first and (status.copy.source_id != local.cluster_id or status.copy_age_ms > SILENT_MS):
                await asyncio.gather(*(self._announce(shard, member.shard_address) for member in shard.members))

    async def _announce(self, shard: Shard, address: str) -> None:
        addresses = tuple(member.shard_address for member in self._peers.first().members)
        with self._peers.visit(shard.name, shard.cluster_id, [address]) as pool, suppress(FalconQError):
            await pool.call(Announce(addresses=addresses, last=self._local.position), type(None), PROBE_MS)

    async def _step_down_if_replaced(self, witness: Pool) -> None:
        """Raises: FalconQError."""
        local = self._local
        if not await local.refresh_briefly():
            return
        copy, has_directory = local.directory.copy, local.directory.layout is not None
        later = directory_of(await read_pages(witness, local.position))
        own = later.entries.get(f"shard/{local.name}")
        if not isinstance(own, Shard) or own.cluster_id == local.state.cluster.cluster_id:
            return
        entries: tuple[Entry, ...] = (own,)
        if not has_directory and later.layout is not None:
            # This group has no directory, so also store the list of shards. `falconq shard adopt` then waits for them,
            # even if none of them runs by that time.
            entries = (later.layout, *islice(later.shards.values(), PAGE_ENTRIES_MAX))
        state = replace(CopyState(0, local.name, FIRST) if local.is_first else copy, serial=copy.serial + 1)
        await local.commit(CopyDirectory(NO_DEADLINE, state, entries, {}))
        log.warning("shard_replaced", witness=witness.shard)
