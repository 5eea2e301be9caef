"""Changes the set of shards. Each change runs on any member of shard 0, and can be retried after any failure."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.machine.commands.directory import FIRST, Shard, ShardState
from falconq_cluster.server.machine.state.directory import Directory
from falconq_cluster.server.shards.admin.consent import families_named, require_consent
from falconq_cluster.server.shards.directory import changes
from falconq_cluster.server.shards.directory.changes import Entries, refused
from falconq_cluster.server.shards.local import LocalShard
from falconq_cluster.server.shards.transport.calls import CALL_MS, Candidate, GetStatus, Reach, Status
from falconq_cluster.server.shards.transport.copies import kept_copies
from falconq_cluster.server.shards.transport.peers import Peers

CANDIDATE_WAIT_MS = 5000
CANDIDATE_POLL_MS = 50


class Admin:
    """Adds, opens and removes shards."""

    def __init__(self, local: LocalShard, peers: Peers, candidates: Callable[[], list[Candidate]]) -> None:
        self._local = local
        self._peers = peers
        self._candidates = candidates

    async def candidate(self, name: str) -> tuple[Candidate, Status]:
        """Returns the running group of this name that is not in the directory. Raises: precondition_failed."""
        local = self._local
        self._require_address()
        until_ms = local.clock.monotonic_ms() + CANDIDATE_WAIT_MS
        while True:
            found = await self.running_candidates(name)
            if len(found) > 1:
                raise refused(f"{len(found)} running clusters call themselves {name}; stop all but one")
            if found:
                return found[0]
            if local.clock.monotonic_ms() >= until_ms:
                raise refused(
                    f"no new {name} is in contact with shard 0; start its members with --shard {name}, "
                    f"--shard-address, --directory {local.member.shard_address} and the same cluster secret"
                )
            await local.rest(CANDIDATE_POLL_MS)

    async def running_candidates(self, name: str) -> list[tuple[Candidate, Status]]:
        found = []
        for candidate in (each for each in self._candidates() if each.name == name):
            addresses = [member.shard_address for member in candidate.members]
            with self._peers.visit(name, candidate.cluster_id, addresses) as pool, suppress(FalconQError):
                found.append((candidate, await pool.call(GetStatus(), Status, CALL_MS)))
        return found

    def _require_address(self) -> None:
        if not self._local.member.shard_address:
            raise refused("this node has no shard_address; restart every member of shard 0 with one")

    async def _begin_directory(self, family_dots: int | None) -> None:
        local = self._local

        def plan(directory: Directory) -> Entries:
            if (layout := directory.layout) is None:
                return changes.first_entries(local.name, local.state.cluster.cluster_id, local.member, family_dots or 0)
            if family_dots not in (None, layout.family_dots):
                raise refused(f"familyDots was fixed at {layout.family_dots} when the second shard was added")
            return ()

        self._require_address()
        await self._local.change(plan)

    async def add(self, name: str, *, is_open: bool, family_dots: int | None) -> bool:
        """Adds an empty shard, and returns whether it is new."""
        await self._local.catch_up()
        known = self._local.directory.shard_named(name)
        if known is not None and (
            known.state is ShardState.LOST or (known.cluster_id and await self.running_candidates(name))
        ):
            text = f"{name} is already a shard, but another group is on record for it, or none"
            raise FalconQError("already_exists", f"{text}; 'falconq shard accept {name}' puts a new one in its place")
        if name == self._local.name or (known is not None and known.state is not ShardState.ACTIVE):
            raise FalconQError("already_exists", f"{name} is already a shard; 'falconq shard list' shows its state")
        if known is None:
            candidate, status = await self.candidate(name)
            if status.topics or status.copy.serial:
                raise refused(
                    f"{name} has data of an earlier shard; start it with empty data directories, or run "
                    f"'falconq shard accept {name}'"
                )
            await self._begin_directory(family_dots)

            def plan(directory: Directory) -> Entries:
                if directory.shard_named(name) is not None:
                    return ()
                shard = changes.new_shard(directory, name, ShardState.ACTIVE)
                added = replace(shard, cluster_id=candidate.cluster_id, is_open=is_open, members=candidate.members)
                return directory.shards[FIRST], added

            await self._local.change(plan)
        await self.await_copy(name)
        return known is None

    async def await_copy(self, name: str) -> None:
        """Waits a while for the shard to copy the latest directory.

        A timeout is ignored, because it undoes no change.
        """
        if shard := self._local.directory.shard_named(name):
            await self._peers.ask(shard, Reach(position=self._local.position), type(None), CALL_MS)

    async def set_open(self, name: str, *, is_open: bool) -> None:
        await self._local.catch_up()
        await self._local.change(lambda _: (replace(self._peers.active(name), is_open=is_open),))

    async def remove(self, name: str, *, force: bool) -> None:
        """Removes a shard that has no topics, aborts an unfinished split, or abandons an unavailable shard."""
        await self._local.catch_up()
        local = self._local
        if name == local.name:
            raise refused(f"{name} keeps the directory, so it can't be removed")
        while True:
            shard = self._peers.named(name)
            try:
                is_empty = await self._check_removal(shard, force=force)
            except FalconQError:
                if shard.state is ShardState.LEAVING:
                    active = replace(shard, state=ShardState.ACTIVE)
                    await local.try_change((active,))
                raise
            if shard.state is not ShardState.ACTIVE and local.directory.home_counts[shard.number]:
                # Other shards will take over this shard's families without copying them, so new ids must be higher than
                # any that it has issued.
                await local.raise_ids(None)
            if shard.state is ShardState.LOST:
                copies = await kept_copies(self._peers, local.directory, shard.number)
                await local.change_all(partial(changes.given_back, holders=copies.holders))
            if is_empty and shard.state is ShardState.ACTIVE:
                # A leaving shard refuses all requests. The next round of the loop checks again that it is empty,
                # because a topic may have been created meanwhile.
                entries: Entries = (replace(shard, state=ShardState.LEAVING),)
            elif is_empty or shard.state is ShardState.LOST:
                entries = changes.removal(local.directory, shard)
            else:
                entries = changes.loss(local.directory, shard)
            is_changed = await local.try_change(entries)
            if is_changed and local.directory.shard_named(name) is None:
                return

    async def _check_removal(self, shard: Shard, *, force: bool) -> bool:
        """Returns whether the shard is known to have no messages of its own. Raises: precondition_failed."""
        local, name = self._local, shard.name
        for home in local.directory.moving.values():
            if home.shard == shard.number and not local.directory.is_brief(home):
                raise changes.unfinished_split(local.directory.shards[home.moving_to].name)
        if shard.state is ShardState.SPLITTING:
            return True
        if shard.state is ShardState.LOST:
            count = sum(status.messages for _, status in await self.running_candidates(name))
            text = f"{name} runs with {count} messages, which 'falconq shard accept {name}' would serve again"
            require_consent([text] if count else [], force=force)
            return False
        status = await self._peers.ask(shard, GetStatus(position=local.position), Status)
        if status is not None and status.leader is not None:
            if status.topics:
                raise refused(f"{name} has {status.topics} topics; only a shard without topics can be removed")
            return True
        families = [home.family for home in local.directory.homes.values() if home.shard == shard.number]
        text = f"{name} does not serve, and removing it gives up all topics and messages of {families_named(families)}"
        require_consent([text] if families else [], force=force)
        return not families
