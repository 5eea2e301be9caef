"""Changes a family's home without copying data, which is safe only while the home has no data to lose.

The home is examined again after the family's requests have been stopped (fenced), so that no first topic or message can
arrive before the switch.
"""

from collections.abc import Callable

from falconq_cluster.server.machine.commands.directory import Home, Shard, ShardState
from falconq_cluster.server.shards.directory import changes
from falconq_cluster.server.shards.directory.inspection import Examination, FamilySize
from falconq_cluster.server.shards.local import LocalShard
from falconq_cluster.server.shards.transport.calls import Examine
from falconq_cluster.server.shards.transport.peers import Peers


class Handover:
    """Hands empty and unused families to other shards. It runs on a member of shard 0."""

    def __init__(self, local: LocalShard, peers: Peers) -> None:
        self._local = local
        self._peers = peers

    async def examine(self, family: str, shard: Shard | None = None) -> Examination:
        """Describes what the shard, by default the home, stores for the family. Raises: FalconQError."""
        directory = self._local.directory
        assert directory.layout is not None
        call = Examine(families=(family,), family_dots=directory.layout.family_dots, position=self._local.position)
        return await self._peers.call(shard or directory.shards[directory.home_of(family)], call, Examination)

    async def place(self, family: str, target: int) -> bool:
        """Gives a family without topics to a shard. Returns False if it has some. Raises: FalconQError."""
        return await self._hand_over(family, target, lambda found: found.is_empty)

    async def reclaim(self, family: str, holder: int, copy: FamilySize | None = None) -> bool:
        """Assigns a family to a shard that has a copy. Returns False if its current home would lose data."""
        return await self._hand_over(family, holder, lambda found: found.yields_to(copy))

    async def _hand_over(self, family: str, number: int, may_leave: Callable[[Examination], bool]) -> bool:
        local = self._local
        while True:
            await local.until(lambda: not local.directory.moves_briefly(family), local.deadline_ms())
            # Examine the family before stopping its requests, so that one which can't leave is not paused.
            found, directory = await self.examine(family), local.directory
            if not may_leave(found):
                return False
            # A family without an entry needs no pause, because the state machine refuses its new home if it has got a
            # topic meanwhile.
            if directory.home(family) is None and found.is_empty:
                home = changes.replacing(directory, Home(0, family, number))
                if await local.try_change((home, *changes.ended(directory, [family]))):
                    return True
            elif directory.home_of(family) == number:
                return True
            elif await local.try_change((changes.fenced(directory, family, number),)):
                break
        fence = local.directory.moving.get(family)
        try:
            is_free = fence is not None and may_leave(found := await self.examine(family))
            if is_free:
                # The old home may once have had topics of this family, whose ids must not be issued again.
                await local.raise_ids(found.id_index)
            while is_free and fence and local.directory.moving.get(family) == fence:
                target = local.directory.shards.get(number)
                if target is None or target.state not in (ShardState.ACTIVE, ShardState.LOST):
                    break
                if await local.try_change(changes.switched(local.directory, target, [fence])):
                    return True
        finally:
            if fence and local.directory.moving.get(family) == fence:
                await local.try_change(changes.lifted([fence]))
        return False
