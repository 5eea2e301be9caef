"""Puts restored data into service: the new shard of a split, a restored shard, or a restored shard 0.

Restored data has a new cluster id and serves nothing, because it may be out of date. It is compared with the
directory first. Topics that it would have to delete need the operator's consent, except in a split.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from contextlib import suppress

from msgspec.structs import replace

from falconq_cluster.broker.shards import changes
from falconq_cluster.broker.shards.changes import Entries, refused
from falconq_cluster.broker.shards.copying import PAGE_ENTRIES_MAX, Page, merge_operation
from falconq_cluster.broker.shards.inspection import Examination, FamilySize, family_sizes
from falconq_cluster.broker.shards.local import LocalShard
from falconq_cluster.errors import FalconQError
from falconq_cluster.gateway.shards.admin import CALL_MS, Admin, check_link
from falconq_cluster.gateway.shards.calls import Candidate, Examine, GetFamilies, GetPage, GetStatus, Status
from falconq_cluster.gateway.shards.peers import Peers
from falconq_cluster.gateway.shards.pool import Pool
from falconq_cluster.gateway.shards.responder import Responder
from falconq_cluster.machine.commands.directory import FIRST, Home, Shard, ShardState
from falconq_cluster.machine.operations.directory import is_current
from falconq_cluster.machine.state.directory import Directory

HEARING_MS = 3000
"""Every running shard calls a member of shard 0 within this time of its start."""
NAMED_MAX = 10


class Accepting:
    """It runs on a member of shard 0."""

    def __init__(self, local: LocalShard, peers: Peers, admin: Admin, responder: Responder) -> None:
        self._local = local
        self._peers = peers
        self._admin = admin
        self._responder = responder
        self._started_ms = local.clock.monotonic_ms()

    async def accept(self, name: str, *, force: bool, deadline_ms: int) -> None:
        """Makes the running group of this name the shard. Raises: precondition_failed with the reason."""
        await self._admin.catch_up()
        directory = self._local.directory
        if directory.layout is None or name == self._local.name:
            raise refused(f"{name} can't be accepted; add a new shard, or adopt the shards after restoring shard 0")
        shard = directory.shard_named(name)
        if shard is not None and shard.cluster_id and await self._is_running(shard):
            if await self._admin.running_candidates(name):
                raise refused(f"the cluster that is on record as {name} runs; to replace it, stop it first")
            await self._admin.await_copy(name)
            return
        candidate, status = await self._admin.candidate(name)
        with self._peers.visit(name, candidate.cluster_id, [each.shard_address for each in candidate.members]) as pool:
            copy = _directory_of(await _pages(pool))
            if copy.layout not in (None, directory.layout):
                raise refused(f"{name} has the data of another cluster")
            if shard is not None and shard.state is ShardState.SPLITTING:
                await self._finish_split(shard.number, candidate, status, copy, pool, deadline_ms)
            else:
                families = await pool.call(
                    GetFamilies(family_dots=directory.layout.family_dots), list[FamilySize], CALL_MS
                )
                await self._accept_restored(candidate, status, copy, families, force=force, deadline_ms=deadline_ms)
        await self._admin.await_copy(name)

    async def _is_running(self, shard: Shard) -> bool:
        with suppress(FalconQError):
            await self._peers.call(shard, GetStatus(), Status, CALL_MS // 2)
            return True
        return False

    async def _finish_split(
        self, number: int, candidate: Candidate, status: Status, copy: Directory, pool: Pool, deadline_ms: int
    ) -> None:
        name, layout = candidate.name, self._local.directory.layout
        assert layout is not None

        def plan(directory: Directory) -> Entries:
            shard, homes = directory.shards.get(number), changes.moving_to(directory, number)
            if shard is None:
                raise refused(f"the split of {name} was aborted")
            if shard.cluster_id == candidate.cluster_id:
                return ()
            source = directory.shards.get(homes[0].shard) if homes else None
            if source is None or status.copy.cluster_id != source.cluster_id or not changes.has_fence(copy, homes):
                text = f"{name} was not restored from a backup that its source wrote after the split began"
                raise refused(f"{text}; take a new backup, and restore it into empty data directories")
            return changes.finish_move(_serving(shard, candidate), homes)

        plan(self._local.directory)
        families = tuple(home.family for home in changes.moving_to(self._local.directory, number))
        examine = Examine(families=families, family_dots=layout.family_dots, is_split=True)
        check_link(await pool.call(examine, Examination, CALL_MS))  # A setting may have changed just before the fence.
        await self._admin.change(plan, deadline_ms)

    async def _accept_restored(
        self,
        candidate: Candidate,
        status: Status,
        copy: Directory,
        families: Sequence[FamilySize],
        *,
        force: bool,
        deadline_ms: int,
    ) -> None:
        local, name = self._local, candidate.name
        _check_own_backup(name, status.copy.shard)
        # A shard that was missing when shard 0 was restored may know homes that the directory has forgotten.
        later = (entry for entry in changes.later_entries(local.directory, copy) if isinstance(entry, Home))
        shard = local.directory.shard_named(name)
        if shard is None and f"shard/{name}" not in local.directory.entries:
            shard = copy.shard_named(name)
        if shard is None:
            raise FalconQError("shard_not_found", f"{name} was removed, or never was a shard; add it without data")
        recalled = [
            entry
            for home in later
            if home.shard == shard.number
            and is_current(local.state, entry := changes.replacing(local.directory, home))
            and isinstance(entry, Home)
        ]
        kept = {home.family for home in recalled}
        foreign = changes.foreign_families(local.directory, shard.number, (size.family for size in families))
        _check_foreign(name, [family for family in foreign if family not in kept], force=force)
        # The entry comes first and without a cluster id, so that the homes count before the shard deletes anything.
        lost = replace(shard, state=ShardState.LOST, cluster_id="", members=())
        await self._admin.change(lambda directory: (changes.replacing(directory, lost),), deadline_ms)
        for start in range(0, len(recalled), PAGE_ENTRIES_MAX):
            await local.change(tuple(recalled[start : start + PAGE_ENTRIES_MAX]), deadline_ms)
        await self._admin.change(lambda _: (_serving(self._peers.named(name), candidate),), deadline_ms)

    async def adopt(self, without: Collection[str], *, force: bool, deadline_ms: int) -> None:
        """Merges the copies of all shards into this restored shard 0, and puts it into service."""
        local = self._local
        if not local.is_first or not local.member.shard_address:
            raise refused("send this request to a member of the restored shard-0 that has a shard_address")
        if not await local.fresh():
            raise FalconQError("not_ready", "this node has no contact with the leader of shard 0; retry")
        if local.state.shard_number == FIRST:
            return
        _check_own_backup(local.name, local.directory.copy.shard)
        await local.rest(max(0, self._started_ms + HEARING_MS - local.clock.monotonic_ms()))
        copies = await self._read_copies()
        whole = changes.merged(local.directory, *map(_directory_of, copies.values()))
        if whole.layout is None:
            raise refused("no shard with a copy of a directory is in contact with this cluster")
        heard = {name for name, _ in copies}
        missing = [each for each in whole.shards.values() if each.number != FIRST and each.name not in heard]
        missing = [each for each in missing if each.state in (ShardState.ACTIVE, ShardState.LEAVING)]
        if names := sorted({each.name for each in missing} - set(without)):
            text = f"{', '.join(names)} did not respond, and may know homes that this backup lacks"
            raise refused(f"{text}; start them, or name them in 'without'")
        own = (size.family for size in family_sizes(local.state, whole.layout.family_dots))
        _check_foreign(local.name, changes.foreign_families(whole, FIRST, own), force=force)
        for pages in copies.values():
            await self._merge(pages, deadline_ms)

        def plan(directory: Directory) -> Entries:
            cluster_id = local.state.cluster.cluster_id
            first = replace(directory.shards[FIRST], cluster_id=cluster_id, members=(local.member,))
            gone = (directory.shards[each.number] for each in missing)
            return first, *(replace(each, state=ShardState.LOST, cluster_id="", members=()) for each in gone)

        await self._admin.change(plan, deadline_ms)

    async def _read_copies(self) -> dict[tuple[str, str], list[Page]]:
        """Reads the copies of the groups that call, and of the shards that any of these copies names."""
        layout = self._local.directory.layout
        copies: dict[tuple[str, str], list[Page]] = {}
        groups = {(each.name, each.cluster_id): each.members for each in self._responder.candidates()}
        tried: set[tuple[str, str]] = set()

        async def read(group: tuple[str, str]) -> None:
            addresses = [member.shard_address for member in groups[group]]
            with self._peers.visit(*group, addresses) as pool, suppress(FalconQError):
                copies[group] = await _pages(pool)

        while True:
            known = changes.merged(self._local.directory, *map(_directory_of, copies.values()))
            shards = (each for each in known.shards.values() if each.number != FIRST and each.cluster_id)
            groups = {(each.name, each.cluster_id): each.members for each in shards} | groups
            untried = groups.keys() - tried
            if not untried:
                break
            tried |= untried
            await asyncio.gather(*map(read, untried))
        layouts = {group: _directory_of(pages).layout for group, pages in copies.items()}
        if len({layout, *layouts.values()} - {None}) > 1:
            raise refused("shards of different clusters are in contact with this one; stop those that don't belong")
        return copies

    async def _merge(self, pages: Sequence[Page], deadline_ms: int) -> None:
        local = self._local
        for page in pages:
            is_whole = not changes.later_entries(local.directory, _directory_of([page]))
            while not is_whole:
                if local.state.shard_number == FIRST:
                    return  # Another request has finished the adoption.
                operation, is_whole = merge_operation(local.state, page, local.name)
                await local.propose(operation, deadline_ms)


async def _pages(pool: Pool) -> list[Page]:
    pages = [await pool.call(GetPage(after=0), Page, CALL_MS)]
    while pages[-1].end < pages[-1].last:
        pages.append(await pool.call(GetPage(after=pages[-1].end), Page, CALL_MS))
    return pages


def _directory_of(pages: Sequence[Page]) -> Directory:
    directory = Directory()
    for page in pages:
        for entry in page.entries:
            directory.put(entry)
    return directory


def _serving(shard: Shard, candidate: Candidate) -> Shard:
    return replace(shard, state=ShardState.ACTIVE, cluster_id=candidate.cluster_id, members=candidate.members)


def _check_own_backup(shard: str, written_by: str) -> None:
    """Refuses another shard's data, with which this shard would serve without its topics."""
    if written_by not in ("", shard):
        raise refused(f"{shard} was restored from a backup of {written_by}; restore its own backup")


def _check_foreign(shard: str, families: Sequence[str], *, force: bool) -> None:
    if families and not force:
        named = ", ".join(families[:NAMED_MAX]) + (", …" if len(families) > NAMED_MAX else "")
        text = f"{shard} has topics of {len(families)} families that live in other shards now ({named})"
        raise refused(f"{text}; with 'force' it deletes its copies of them")
