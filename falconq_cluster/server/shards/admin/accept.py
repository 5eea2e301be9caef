"""Puts a restored group into service as a shard other than shard 0.

Restored data has a new cluster id and serves nothing, because it may be out of date. It is compared with the
other shards first (comparison.py).
"""

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.machine.commands.directory import NOWHERE, Shard, ShardState
from falconq_cluster.server.machine.state.directory import Directory
from falconq_cluster.server.shards.admin.admin import Admin
from falconq_cluster.server.shards.admin.comparison import Restored, compare
from falconq_cluster.server.shards.admin.consent import require_consent
from falconq_cluster.server.shards.directory import changes
from falconq_cluster.server.shards.directory.changes import Entries, refused
from falconq_cluster.server.shards.directory.inspection import Examination, FamilySize
from falconq_cluster.server.shards.local import LocalShard
from falconq_cluster.server.shards.moves.handover import Handover
from falconq_cluster.server.shards.transport.calls import CALL_MS, Candidate, Examine, GetFamilies, GetStatus, Status
from falconq_cluster.server.shards.transport.copies import directory_of, read_pages
from falconq_cluster.server.shards.transport.health import Health
from falconq_cluster.server.shards.transport.peers import Peers
from falconq_cluster.server.shards.transport.pool import Pool


class _Offer(NamedTuple):
    """A running Raft group that is to become a shard, with its status, its directory, and connections to it."""

    candidate: Candidate
    status: Status
    copy: Directory
    pool: Pool
    family_dots: int

    @property
    def name(self) -> str:
        return self.candidate.name

    async def find_link(self, families: Sequence[str]) -> tuple[str, str] | None:
        examine = Examine(families=tuple(families), family_dots=self.family_dots)
        return (await self.pool.call(examine, Examination, CALL_MS)).link

    def serving_as(self, shard: Shard) -> Shard:
        return replace(
            shard, state=ShardState.ACTIVE, cluster_id=self.candidate.cluster_id, members=self.candidate.members
        )


class ShardAcceptor:
    """Puts restored Raft groups into service as shards. It runs on a member of shard 0."""

    def __init__(self, local: LocalShard, peers: Peers, admin: Admin, health: Health, handover: Handover) -> None:
        self._local = local
        self._peers = peers
        self._admin = admin
        self._health = health
        self._handover = handover

    async def accept(self, name: str, *, force: bool) -> None:
        """Returns once the running group of this name serves as the shard. Raises: FalconQError with the reason."""
        await self._local.catch_up()
        directory = self._local.directory
        if name == self._local.name:
            raise refused(f"{name} can't be accepted; after restoring it, run 'falconq shard adopt'")
        if (layout := directory.layout) is None:
            text = f"{name} can't be accepted, because {self._local.name} knows no shards"
            raise refused(f"{text}; start it without data and add it, or restore a later backup of {self._local.name}")
        shard = directory.shard_named(name)
        if shard is not None and shard.cluster_id and await self._peers.ask(shard, GetStatus(), Status) is not None:
            if await self._admin.running_candidates(name):
                raise refused(f"the cluster that is on record as {name} runs; to replace it, stop it first")
            await self._check_serves(name, "precondition_failed")
            return
        candidate, _ = await self._admin.candidate(name)
        with self._peers.visit(name, candidate.cluster_id, [each.shard_address for each in candidate.members]) as pool:
            # Read the group's directory before its status. That read makes a member that has just restarted catch up
            # with its leader, so the status is not stale.
            copy, status = directory_of(await read_pages(pool)), await pool.call(GetStatus(), Status, CALL_MS)
            offer = _Offer(candidate, status, copy, pool, layout.family_dots)
            await self._local.catch_up()
            if (
                offer.copy.layout not in (None, layout)
                or max(offer.copy.last_position, status.copy.seen) > self._local.position
            ):
                raise refused(
                    f"{name} has the data of another cluster, or of a rehearsal; restore a backup of this one"
                )
            if shard is not None and shard.state is ShardState.SPLITTING and status.copy.shard != name:
                raise changes.unfinished_split(name)
            await self._accept_restored(offer, force=force)
        # The shard may only be slow to start serving, so use an error code that makes the client retry.
        await self._check_serves(name, "shard_unavailable")

    async def _check_serves(self, name: str, code: str) -> None:
        try:
            await self._health.check(self._peers.named(name))
        except FalconQError as error:
            raise FalconQError(
                code,
                f"{name} is on record, but does not serve: {error.message}; start a majority of its members, or run "
                "'falconq node recover' on one if a majority has lost its data, and accept the shard again",
                details={"shard": name},
            ) from error

    async def _accept_restored(self, offer: _Offer, *, force: bool) -> None:
        local, name = self._local, offer.name
        shard = local.directory.shard_named(name)
        if shard is None and offer.status.copy.shard != name:
            text = f"{name} was removed, or never was a shard"
            raise FalconQError("shard_not_found", f"{text}; start it without data, and run 'falconq shard add {name}'")
        sizes = await offer.pool.call(GetFamilies(family_dots=offer.family_dots), list[FamilySize], CALL_MS)
        offer.copy.copy, writer = offer.status.copy, offer.status.copy.shard or local.name
        group = Restored(name, NOWHERE if shard is None else shard.number, writer, offer.copy, sizes, offer.find_link)
        found = await compare(self._peers, local.directory, group)
        require_consent(found.losses, force=force)
        await local.raise_ids(None)  # New ids must lie above those that the replaced group has issued.

        def mark_lost(directory: Directory) -> Entries:
            if (known := directory.shard_named(name)) is not None:
                return changes.loss(directory, known)
            return changes.unknown_shard(directory, name)

        # First record the shard as lost, which means without a cluster id. It then does not serve until the families'
        # homes have been corrected below, so no shard deletes its copy of a family too early.
        await local.change(mark_lost)
        await found.carry_out(local, self._handover, self._peers.named(name).number)
        await local.change_all(lambda directory: changes.overwriting(directory, offer.copy))
        await local.change(lambda _: (offer.serving_as(self._peers.named(name)),))
