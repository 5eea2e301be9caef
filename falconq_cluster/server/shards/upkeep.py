"""The background work that directory changes require. With one shard it only sleeps.

Every leader deletes the topics that belong elsewhere, once their home serves. If a failed node has left families paused
for a move or a shard half removed, the leader of shard 0 undoes that. If a restored home lacks a family, that leader
also gives the family back to the shard that has kept a copy.
"""

from contextlib import suppress

import structlog
from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.machine.commands.base import NO_DEADLINE
from falconq_cluster.server.machine.commands.directory import FIRST, DeleteForeign, Entry, Move, MoveState, ShardState
from falconq_cluster.server.machine.operations.homes import topics_of
from falconq_cluster.server.shards.admin.consent import messages_of
from falconq_cluster.server.shards.directory import changes
from falconq_cluster.server.shards.local import LocalShard
from falconq_cluster.server.shards.moves.handover import Handover
from falconq_cluster.server.shards.rpc_server import RpcServer
from falconq_cluster.server.shards.transport.copies import kept_copies
from falconq_cluster.server.shards.transport.health import Health
from falconq_cluster.server.shards.transport.peers import Peers

log = structlog.get_logger(__name__)

TEND_MS = 1000
ABANDONED_MS = 15_000
"""The pause of a moving family, or the removal of a shard, is undone if it is still unfinished after this time."""
COPIES_MS = 5000
"""After a restore, shard 0 asks the shards this often for old copies of families that their homes may now lack."""
DELETED_MAX = 200


class Upkeep:
    """Runs the background work after each move, and once a second."""

    def __init__(self, local: LocalShard, peers: Peers, health: Health, server: RpcServer, handover: Handover) -> None:
        self._local = local
        self._peers = peers
        self._health = health
        self._server = server
        self._handover = handover
        self._unfinished: dict[int, int] = {}
        """When each paused family or leaving shard was first seen, by the position of its directory entry."""
        self._copies_due_ms = 0

    async def run(self) -> None:
        local = self._local
        await local.until(lambda: local.has_shards, None)
        while True:
            moved_position = local.directory.moved_position
            with suppress(FalconQError):  # The next round tries again.
                if local.state.shard_number == FIRST:
                    await self._tend_directory()
                await self._delete_foreign()
            await local.until(
                lambda seen=moved_position: local.directory.moved_position != seen,  # type: ignore[misc]
                local.clock.monotonic_ms() + TEND_MS,
            )

    async def _tend_directory(self) -> None:
        local = self._local
        directory, now_ms = local.directory, local.clock.monotonic_ms()
        undoing: list[Entry] = [*changes.lifted(filter(directory.is_brief, directory.moving.values()))]
        leaving = (shard for shard in directory.shards.values() if shard.state is ShardState.LEAVING)
        undoing += [replace(shard, state=ShardState.ACTIVE) for shard in leaving]
        self._unfinished = {entry.position: self._unfinished.get(entry.position, now_ms) for entry in undoing}
        if local.member.shard_address:
            await local.try_change(changes.with_member(self._peers.first(), local.member, local.present_members()))
        if local.raft.is_leader:
            abandoned = [entry for entry in undoing if now_ms - self._unfinished[entry.position] >= ABANDONED_MS]
            await local.try_change(abandoned[:DELETED_MAX])
            if now_ms >= self._copies_due_ms:
                await self._return_copies()

    async def _return_copies(self) -> None:
        """After a restore, gives each family back to the shard with its old copy, unless its home would lose data.

        If the restore has undone a move and both shards have messages, both are kept until an operator decides.
        """
        local = self._local
        kept = [move for move in local.directory.moves.values() if changes.is_kept(local.directory, move.family)]
        if not kept:
            return
        self._copies_due_ms = local.clock.monotonic_ms() + COPIES_MS
        copies, updates = await kept_copies(self._peers, local.directory), list[Move]()
        for move in kept:
            home = local.directory.shards[local.directory.home_of(move.family)]
            if (found := copies.holders.get(move.family)) is None:
                updates += [replace(move, state=MoveState.ENDED)] if copies.is_complete else []
            elif await self._health.serves(home):
                size, holder = found
                if await self._handover.reclaim(move.family, holder.number, size):
                    continue
                reason = (
                    f"{home.name} was restored without it and has got new data, while {holder.name} keeps the earlier "
                    f"{messages_of([size])}; to get those back, export the family's topics, and delete them"
                )
                if move.state is MoveState.UNCHECKED or not size.messages:
                    updates.append(replace(move, state=MoveState.ENDED))
                elif move.reason != reason:
                    updates.append(replace(move, reason=reason))
        await local.try_change(updates[:DELETED_MAX])

    async def _delete_foreign(self) -> None:
        local = self._local
        if local.is_swept or local.why_unavailable() is not None:
            return
        moved_position, position = local.moved_position, local.position
        foreign = await self._server.foreign_families()
        local.is_swept = not foreign and position == local.position
        by_home: dict[int, list[str]] = {}
        for size in foreign if local.raft.is_leader else ():
            by_home.setdefault(local.directory.home_of(size.family), []).append(size.family)
        for number, families in by_home.items():
            # While the home is down, these topics may be the only copy.
            home = local.directory.shards.get(number)
            if home is None or not await self._health.serves(home):
                continue
            if local.moved_position != moved_position:
                return
            deletable = [family for family in families if not changes.is_kept(local.directory, family)]
            topics = [name for family in deletable for name in topics_of(local.state, family)]
            topics.sort(key=lambda name: local.state.topics[name].number)  # Deletion is cheapest in key order.
            for start in range(0, len(topics), DELETED_MAX):
                await local.commit(DeleteForeign(NO_DEADLINE, tuple(topics[start : start + DELETED_MAX])))
            if topics:
                log.info("foreign_topics_deleted", count=len(topics))
