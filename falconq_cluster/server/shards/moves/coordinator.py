"""Shard 0's side of a move: it records where each family is to go.

When the target asks, shard 0 stops the families' requests (sets a fence), and later switches their homes or lifts the
fence.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.machine.commands.directory import MoveState, ShardState
from falconq_cluster.server.machine.state.directory import Directory
from falconq_cluster.server.shards.admin.consent import families_named, require_consent
from falconq_cluster.server.shards.directory import changes
from falconq_cluster.server.shards.directory.changes import Entries, refused
from falconq_cluster.server.shards.local import LocalShard
from falconq_cluster.server.shards.moves.checks import check_known, check_move
from falconq_cluster.server.shards.transport.calls import EndMove, FailMove, Fence, GetMoves, Moves, Phase, Progress
from falconq_cluster.server.shards.transport.peers import Peers

TARGET_MS = 1000
"""The timeout for asking a move's target shard for its progress."""


def shown_moves(directory: Directory, target: int) -> list[Progress]:
    """Returns the running and the failed moves into a shard, as far as the directory knows them."""
    shown: list[Progress] = []
    is_copying = False
    for families, move in changes.moves_by_group(directory, target).items():
        phase: Phase = "failed"
        if move.state is MoveState.RUNNING:
            phase = (
                "paused" if families[0] in directory.moving else "waiting" if is_copying or move.reason else "copying"
            )
            is_copying |= phase != "waiting"
        source = directory.shards[directory.home_of(families[0])].name
        shown.append(Progress(families, source, phase, 0, 0, move.reason or None))
    return shown


class Coordinator:
    """Begins, shows and ends moves on a member of shard 0. Each method can be retried after any failure."""

    def __init__(self, local: LocalShard, peers: Peers) -> None:
        self._local = local
        self._peers = peers

    async def begin(self, families: Sequence[str], name: str, *, force: bool, is_dry_run: bool = False) -> None:
        """Records the move, replacing any earlier one of these families. Raises: FalconQError with the reason."""
        local = self._local
        await local.catch_up()
        directory, target = local.directory, self._peers.active(name)
        assert directory.layout is not None
        leaving = [family for family in families if directory.home_of(family) != target.number]
        changes.check_free(directory, leaving)
        if leaving:
            await check_known(local, self._peers, self._peers.first(), leaving, directory.layout.family_dots)
            risks = await check_move(local, self._peers, leaving, target)
            # Don't ask for consent again if the move is already running. Users repeat the command to see the progress,
            # and by then the copy itself has used some of the target's free space.
            is_running = all(local.directory.target_of(family) == target.number for family in leaving)
            require_consent(risks, force=force or is_running)
        if is_dry_run:
            return
        await local.change(lambda now: changes.wanted(now, families, self._peers.active(name).number))

    async def abort(self, families: Sequence[str], name: str, *, force: bool) -> None:
        """Ends the moves of these families and of those that move with them, unless their homes have switched."""
        local = self._local
        await local.catch_up()
        target = self._peers.named(name)
        if target.state is ShardState.SPLITTING:
            raise changes.unfinished_split(name)
        for family in families:
            move = local.directory.moves.get(family)
            if move is not None and move.target != target.number and (other := local.directory.shards.get(move.target)):
                raise refused(f"the move of the family {family!r} goes to {other.name}; name that shard to abort it")
        if kept := [family for family in families if changes.is_kept(local.directory, family)]:
            text = (
                f"another shard deletes the copy that it has kept of {families_named(kept)}, which may be the last one"
            )
            require_consent([text], force=force)
        named = set(families)

        def plan(directory: Directory) -> Entries:
            groups = changes.moves_by_group(directory, target.number).items()
            running = (group for group, move in groups if move.state is not MoveState.UNDONE)
            ending = named.union(*(group for group in running if not named.isdisjoint(group)))
            return changes.aborted(directory, sorted(ending), target.number)

        await local.change(plan)

    async def progress(self, name: str) -> list[Progress]:
        """Returns the running and the failed moves into a shard. Only its leader knows a copy's progress."""
        local = self._local
        await local.catch_up()
        shard = self._peers.named(name)

        async def ask(address: str) -> Moves | None:
            with self._peers.visit(shard.name, shard.cluster_id, [address]) as pool, suppress(FalconQError):
                return await pool.call(GetMoves(), Moves, TARGET_MS)
            return None

        results = await asyncio.gather(*(ask(member.shard_address) for member in shard.members))
        reported = next(({m.families: m for m in each.moves} for each in results if each and each.is_leader), None)
        silence = f"{name} has no leader that responds"
        # Catch up again, so that the caller sees the new homes of the families whose move has just finished.
        await local.catch_up()
        return [
            move
            if move.state == "failed"
            else (
                replace(move, state="waiting", error=silence) if reported is None else reported.get(move.families, move)
            )
            for move in shown_moves(local.directory, shard.number)
        ]

    async def fence(self, call: Fence) -> int:
        """Stops the families' requests for the last step of their move, and returns the directory's new position.

        Raises: precondition_failed.
        """
        await self._local.catch_up()

        def plan(directory: Directory) -> Entries:
            target = directory.shards.get(call.target)
            if target is None or target.state is not ShardState.ACTIVE:
                raise refused("the target is being removed")
            if any(directory.home_of(family) != call.source for family in call.families):
                raise refused("the families have moved meanwhile")
            moves = list(filter(None, map(directory.last_move, call.families)))
            if any((move.state, move.target) != (MoveState.RUNNING, call.target) for move in moves):
                raise refused("the move was aborted, or another one came after it")
            # Rewriting the moves makes this change conflict with a concurrent abort, so only one of them succeeds.
            return *(changes.fenced(directory, family, call.target) for family in call.families), *moves

        await self._local.change(plan)
        return self._local.position

    async def end(self, call: EndMove) -> int:
        """Ends the pause of moving families, and returns the directory's new position.

        The target becomes their home if its copy is complete and all of them are still paused for this move. Otherwise
        they stay where they are.
        """
        local, first = self._local, call.fences[0]
        await local.catch_up()
        is_switched = False

        def plan(directory: Directory) -> Entries:
            nonlocal is_switched
            standing = [fence for fence in call.fences if directory.moving.get(fence.family) == fence]
            target = directory.shards.get(first.moving_to)
            is_switched = call.is_complete and len(standing) == len(call.fences)
            if is_switched and target is not None and target.state is ShardState.ACTIVE:
                return changes.switched(directory, target, standing)
            is_switched = False
            return changes.lifted(standing)

        await local.change(plan)
        if is_switched:
            self._log("move_finished", [fence.family for fence in call.fences], first.moving_to)
        return local.position

    async def fail(self, call: FailMove) -> None:
        local, state = self._local, MoveState.FAILED if call.is_final else MoveState.RUNNING
        await local.catch_up()

        def plan(directory: Directory) -> Entries:
            moves = filter(None, map(directory.moves.get, call.families))
            running = (move for move in moves if (move.state, move.target) == (MoveState.RUNNING, call.target))
            return tuple(replace(move, state=state, reason=call.reason) for move in running)

        if call.is_final and plan(local.directory):
            self._log("move_given_up", call.families, call.target, reason=call.reason)
        await local.change(plan)

    def _log(self, event: str, families: Sequence[str], target: int, **fields: str) -> None:
        shard = self._local.directory.shards.get(target)
        named = families[0] + (f" and {len(families) - 1} more" if len(families) > 1 else "")
        self._local.log_event(event, families=named, target=shard and shard.name, topic=families[0], **fields)
