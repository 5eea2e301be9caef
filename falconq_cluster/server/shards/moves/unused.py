"""Moves a family that has never held a message, for `falconq shard place` or to bring two topics into one shard.

A family without topics only gets a new home in the directory. Any other one takes an ordinary move, and the request
waits for its end.
"""

import asyncio
from collections.abc import Sequence
from weakref import WeakValueDictionary

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.machine.commands.directory import FIRST, NOWHERE, Home, Shard
from falconq_cluster.server.machine.operations.homes import FAMILY_MOVING, OTHER_SHARD
from falconq_cluster.server.shards.directory import changes
from falconq_cluster.server.shards.directory.changes import refused
from falconq_cluster.server.shards.directory.inspection import Examination
from falconq_cluster.server.shards.local import LocalShard
from falconq_cluster.server.shards.moves.coordinator import Coordinator
from falconq_cluster.server.shards.moves.handover import Handover
from falconq_cluster.server.shards.transport.calls import Join
from falconq_cluster.server.shards.transport.peers import Peers


class UnusedFamilies:
    """Moves families that have never held a message. It runs on a member of shard 0."""

    def __init__(self, local: LocalShard, peers: Peers, coordinator: Coordinator, handover: Handover) -> None:
        self._local = local
        self._peers = peers
        self._coordinator = coordinator
        self._handover = handover
        self._joining: WeakValueDictionary[frozenset[str], asyncio.Lock] = WeakValueDictionary()

    async def place(self, family: str, name: str) -> None:
        """Gives the family a home, or moves it there. Raises: other_shard if it has held messages elsewhere."""
        local = self._local
        await local.catch_up()
        target, deadline_ms = self._peers.active(name), local.deadline_ms()
        while local.directory.home_of(family) != target.number:
            found = await self._handover.examine(family)
            if not found.is_unused and local.directory.target_of(family) != target.number:
                text = f"the family {family!r} has held messages, or shares a dead-letter topic with another family"
                raise FalconQError(OTHER_SHARD, f"{text}; 'falconq shard move' moves such families")
            await self._bring((family,), found, target, deadline_ms)
        if local.directory.target_of(family) != NOWHERE:
            await local.change(lambda now: changes.wanted(now, [family], target.number))
        # A family without an entry lives in shard 0, and must stay there when it gets its first topic.
        await local.change(lambda now: () if now.home(family) else (changes.replacing(now, Home(0, family, FIRST)),))

    async def join(self, call: Join) -> int:
        """Brings two topics into one shard, and returns the directory's position. Raises: other_shard if it can't."""
        await self._local.catch_up()
        families = [self._local.directory.family_of(name) for name in (call.other, call.topic)]
        deadline_ms = self._local.deadline_ms()
        # Two requests in opposite directions would otherwise make the families swap their homes.
        async with self._joining.setdefault(frozenset(families), asyncio.Lock()):
            return await self._join(families, deadline_ms)

    async def _join(self, families: Sequence[str], deadline_ms: int) -> int:
        local = self._local
        while True:
            if not await local.until_or_cut_off(
                lambda: {*map(local.directory.target_of, families)} == {NOWHERE}, deadline_ms
            ):
                raise FalconQError(FAMILY_MOVING, f"{' or '.join(families)} is moving to another shard; retry")
            homes = [local.directory.shards[local.directory.home_of(family)] for family in families]
            if homes[0] == homes[1]:
                return local.position
            found = [await self._handover.examine(family) for family in families]
            groups = [
                (family,) if each.is_unused else each.unused_group for family, each in zip(families, found, strict=True)
            ]
            # Move the cheaper family: prefer one without topics, and then one that no other family must move with.
            order = sorted((1, 0) if found[1].is_empty else (0, 1), key=lambda each: len(groups[each]) > 1)
            going = next((each for each in order if groups[each]), None)
            if going is None:
                raise FalconQError(OTHER_SHARD, "neither family can move")
            await self._bring(groups[going], found[going], self._peers.active(homes[1 - going].name), deadline_ms)

    async def _bring(self, families: Sequence[str], found: Examination, target: Shard, deadline_ms: int) -> None:
        """Returns when the families have arrived, or another change has intervened. Raises: FalconQError."""
        local, first = self._local, families[0]
        moving = FalconQError(FAMILY_MOVING, f"{', '.join(families)} will be in {target.name} shortly; retry")
        if local.clock.monotonic_ms() >= deadline_ms:
            raise moving
        changes.check_free(local.directory, families)
        # Skip the copy only if the target responds and has no topics of the family either. Topics left over from when
        # it was the home before would otherwise reappear.
        if found.is_empty and (await self._handover.examine(first, target)).is_empty:
            await self._handover.place(first, target.number)
            return
        await self._coordinator.begin(families, target.name, force=True)  # There are no messages to put at risk.

        def is_over() -> bool:
            is_ended = local.directory.target_of(first) != target.number
            return is_ended or local.directory.home_of(first) == target.number

        if not await local.until_or_cut_off(is_over, deadline_ms):
            raise moving
        if local.directory.home_of(first) != target.number:
            move = local.directory.moves.get(first)
            raise refused(
                f"the move to {target.name} has ended: {(move and move.reason) or 'another command came after it'}"
            )
