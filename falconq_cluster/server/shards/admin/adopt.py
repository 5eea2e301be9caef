"""Puts a restored shard 0 into service, which is called adoption.

Its directory of shards may be out of date, so it first merges the copies that all other shards have. It then makes a
change whose number (position) is higher than any in those copies. That makes the shards copy from it, and stops any
earlier shard 0 that hears of it (replacement.py).
"""

import asyncio
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.machine.commands.directory import FIRST, CopyState, Shard, ShardState
from falconq_cluster.server.machine.state.directory import Directory
from falconq_cluster.server.shards.admin.comparison import Restored, compare
from falconq_cluster.server.shards.admin.consent import require_consent
from falconq_cluster.server.shards.directory import changes
from falconq_cluster.server.shards.directory.changes import Entries, refused
from falconq_cluster.server.shards.directory.copying import Page, merge_operation
from falconq_cluster.server.shards.directory.inspection import crossing_link
from falconq_cluster.server.shards.local import LocalShard
from falconq_cluster.server.shards.moves.handover import Handover
from falconq_cluster.server.shards.rpc_server import RpcServer
from falconq_cluster.server.shards.transport.calls import CALL_MS, PROBE_MS, GetStatus, Status
from falconq_cluster.server.shards.transport.copies import directory_of, read_pages
from falconq_cluster.server.shards.transport.peers import Peers

HEARING_MS = 3000
"""Every running shard calls a member of shard 0 within this time of its start."""


class _Copy(NamedTuple):
    """The copy of the directory that one running Raft group has, and that group's status."""

    shard: str
    pages: list[Page]
    directory: Directory
    status: Status


class Adoption:
    """Adopts the other shards on a member of the restored shard 0."""

    def __init__(self, local: LocalShard, peers: Peers, handover: Handover, server: RpcServer) -> None:
        self._local = local
        self._peers = peers
        self._handover = handover
        self._server = server
        self._started_ms = local.clock.monotonic_ms()

    async def adopt(self, without: Collection[str], *, force: bool) -> None:
        """Merges the other shards' copies of the directory, and puts this group into service as shard 0.

        The shards in `without` are recorded as lost, whether or not they respond.
        Raises: precondition_failed, not_ready.
        """
        local = self._local
        if not local.is_first or not local.member.shard_address:
            raise refused("send this request to a member of the restored shard-0 that has a shard_address")
        await local.confirm()
        if local.state.shard_number == FIRST:
            local.check_available()
            return
        if (writer := local.directory.copy.shard) not in ("", local.name):
            text = f"{local.name} was restored from a backup of {writer}"
            raise refused(f"{text}; restore its own backup, or start it without data if there is none")
        await local.rest(max(0, self._started_ms + HEARING_MS - local.clock.monotonic_ms()))
        copies = await self._read_copies()
        whole = changes.merged(local.directory, *(copy.directory for copy in copies))
        if whole.layout is None:
            text = "no shard with a copy of a directory is in contact with this cluster"
            raise refused(
                f"{text}; start the shards with --directory {local.member.shard_address}, or restart this node"
            )
        await self._check_is_vacant(whole, copies)
        lost = _lost_shards(whole, {copy.shard for copy in copies}, without)
        dots = whole.layout.family_dots

        async def find_link(families: Sequence[str]) -> tuple[str, str] | None:
            return crossing_link(local.state, frozenset(families), dots)

        own = changes.merged(local.directory)
        own.copy = CopyState(number=FIRST)
        group = Restored(local.name, FIRST, local.name, own, await self._server.family_sizes(dots), find_link)
        found = await compare(self._peers, whole, group, lost)
        require_consent(found.losses, force=force)
        await local.raise_ids(None)  # If this group started without data, it would otherwise reuse earlier ids.
        for copy in copies:
            await self._merge(copy.pages)

        def plan(directory: Directory) -> Entries:
            if local.state.shard_number == FIRST:
                return ()  # Another request has finished the adoption.
            first = replace(directory.shards[FIRST], cluster_id=local.state.cluster.cluster_id, members=(local.member,))
            losses = (entry for number in lost for entry in changes.loss(directory, directory.shards[number]))
            return tuple({entry.key: entry for entry in (first, *losses, *found.entries(directory))}.values())

        await local.change(plan)
        await found.carry_out(local, self._handover, FIRST)

    async def _check_is_vacant(self, whole: Directory, copies: Iterable[_Copy]) -> None:
        """Raises: precondition_failed while another shard 0 is serving, as it is during a restore drill."""
        local, first = self._local, whole.shards[FIRST]
        signs = [f"{copy.shard} is in contact with it" for copy in copies if copy.status.is_following]
        addresses = [member.shard_address for member in first.members]
        with self._peers.visit(first.name, first.cluster_id, addresses) as pool, suppress(FalconQError):
            status = await pool.call(GetStatus(), Status, PROBE_MS)
            if status.is_in_service:
                signs.insert(0, f"its member {status.node} responds")
        if signs and local.state.shard_number != FIRST:
            raise refused(
                f"the cluster that is on record as {first.name} runs ({signs[0]}); to replace it, stop it first"
            )

    async def _read_copies(self) -> list[_Copy]:
        """Reads the directory from each group that calls this node, and from each shard that those copies name."""
        copies: list[_Copy] = []
        groups = {(each.name, each.cluster_id): each.members for each in self._server.candidates()}
        tried: set[tuple[str, str]] = set()

        async def read(group: tuple[str, str]) -> None:
            addresses = [member.shard_address for member in groups[group]]
            with self._peers.visit(*group, addresses) as pool, suppress(FalconQError):
                pages = await read_pages(pool)
                if (directory := directory_of(pages)).layout is not None:
                    copies.append(_Copy(group[0], pages, directory, await pool.call(GetStatus(), Status, CALL_MS)))

        while True:
            known = changes.merged(self._local.directory, *(copy.directory for copy in copies))
            shards = (each for each in known.shards.values() if each.number != FIRST and each.cluster_id)
            groups = {(each.name, each.cluster_id): each.members for each in shards} | groups
            untried = sorted(groups.keys() - tried)
            if not untried:
                break
            tried.update(untried)
            await asyncio.gather(*map(read, untried))
        if len({self._local.directory.layout, *(copy.directory.layout for copy in copies)} - {None}) > 1:
            raise refused("shards of different clusters are in contact with this one; stop those that don't belong")
        return copies

    async def _merge(self, pages: Sequence[Page]) -> None:
        local = self._local
        for page in pages:
            is_whole = not changes.later_entries(local.directory, directory_of([page]))
            while not is_whole:
                if local.state.shard_number == FIRST:
                    return  # Another request has finished the adoption.
                operation, is_whole = merge_operation(local.state, page, local.name)
                await local.commit(operation)


def _lost_shards(whole: Directory, heard: Collection[str], without: Collection[str]) -> list[int]:
    """Returns the numbers of the shards in `without`, which are to be recorded as lost.

    Every other shard must be in `heard`. That includes one that was being split off, because the split may have ended
    after the backup.
    Raises: precondition_failed if a shard is in neither collection.
    """
    others: list[Shard] = [
        each for each in whole.shards.values() if each.number != FIRST and each.state is not ShardState.LOST
    ]
    if names := sorted(each.name for each in others if each.name not in heard and each.name not in without):
        text = f"{', '.join(names)} did not respond with a copy of the directory"
        raise refused(
            f"{text}, and may know homes that this backup lacks; start them and try again, or name them in 'without'"
        )
    return [each.number for each in others if each.name in without]
