"""Chooses the homes of new families, on the member of shard 0 that gets their first request.

A family stays in its home, so the chosen shard must respond first. The state machine can't check that, so the choice is
made here. The machine still chooses a home itself if a request reaches it without one, and it accepts only the first
choice if several members place the same family.
"""

import re
from collections import Counter

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.homes import Homes, Target
from falconq_cluster.server.machine.commands.base import NO_DEADLINE
from falconq_cluster.server.machine.commands.directory import FIRST, NOWHERE, Home, PlaceFamily, Shard, ShardState
from falconq_cluster.server.machine.operations.homes import chosen_home, topics_of
from falconq_cluster.server.shards.directory import changes
from falconq_cluster.server.shards.directory.inspection import crossing_link
from falconq_cluster.server.shards.local import LocalShard
from falconq_cluster.server.shards.transport.calls import GetTarget
from falconq_cluster.server.shards.transport.health import Health
from falconq_cluster.server.shards.transport.peers import Peers

RECOUNT_MS = 10_000
"""The families without an entry in the directory are counted this often at most, since that reads every topic."""
_OF_A_STREAM = re.compile(r"(.+-)\d{1,2}")
_STREAM_TOPICS_MAX = 100
"""A client can spread one stream across topics named `name-0`, `name-1` and so on, with numbers below this one."""


class Placer(Homes):
    """Places families, and looks up topics in their homes."""

    def __init__(self, local: LocalShard, peers: Peers, health: Health) -> None:
        self._local = local
        self._peers = peers
        self._health = health
        self._chosen: dict[object, tuple[str, int]] = {}
        """The family and the chosen shard of each placement in progress.

        They count toward their shards already, so that a burst of new families does not all go to the same shard.
        """
        self._unplaced_count = self._recount_ms = 0

    def is_due(self, topic: str, beside: str = "") -> bool:
        """Whether this is shard 0, and creating the topic would give its family a home."""
        state = self._local.state
        if state.shard_number != FIRST or topic in state.topics:
            return False
        return chosen_home(state, topic, beside) != NOWHERE

    async def place(self, topic: str, beside: str, deadline_ms: int) -> None:
        """Raises: shard_unavailable if no open shard responds, and other FalconQErrors."""
        local = self._local
        if not self.is_due(topic, beside):
            return
        await local.refresh_briefly()  # An operator may just have closed a shard.
        directory, layout = local.directory, local.directory.layout
        if layout is None or not self.is_due(topic, beside):
            return
        if beside and (directory.home(other := directory.family_of(beside)) or any(topics_of(local.state, other))):
            return  # The state machine will put the family into the shard of its dead-letter topic.
        family = directory.family_of(topic)
        if any(topics_of(local.state, family)):
            await local.commit(PlaceFamily(NO_DEADLINE, topic), deadline_ms)
        elif crossing_link(local.state, {family}, layout.family_dots):
            await self._record(topic, FIRST, deadline_ms)  # A topic of this shard sends its dead letters there.
        else:
            await self._choose(topic, deadline_ms)

    async def place_here(self, topic: str, deadline_ms: int) -> None:
        if self.is_due(topic):
            await self._record(topic, FIRST, deadline_ms)

    async def _choose(self, topic: str, deadline_ms: int) -> None:
        local, ticket = self._local, object()
        family = local.directory.family_of(topic)
        shards = [each for each in local.directory.shards.values() if each.is_open and each.state is ShardState.ACTIVE]
        try:
            while shards:
                shard = self._emptiest(shards, family)
                self._chosen[ticket] = family, shard.number
                if shard.number == FIRST or await self._health.serves(shard):
                    await self._record(topic, shard.number, deadline_ms)
                    return
                shards.remove(shard)
        finally:
            self._chosen.pop(ticket, None)
        text = f"no open shard responds, so the new family {family!r} has no home; nothing was done"
        raise FalconQError("shard_unavailable", f"{text}, so retry, or run 'falconq shard open' for another shard")

    async def _record(self, topic: str, number: int, deadline_ms: int) -> None:
        local = self._local
        family = local.directory.family_of(topic)
        if local.directory.home(family) is None:
            home = changes.replacing(local.directory, Home(0, family, number))
            if not await local.try_change((home,), deadline_ms):
                # A topic of the family may have been created meanwhile.
                await local.commit(PlaceFamily(NO_DEADLINE, topic), deadline_ms)

    def _emptiest(self, shards: list[Shard], family: str) -> Shard:
        """Returns the shard with the fewest families.

        For a numbered family such as `name-3`, the fewest siblings (`name-0`, `name-1`, ...) come first, so that those
        are spread across the shards.
        """
        directory = self._local.directory
        chosen = {name: number for name, number in self._chosen.values() if name != family and not directory.home(name)}
        counts = directory.home_counts + Counter(chosen.values()) + Counter({FIRST: self._count_unplaced()})
        siblings: Counter[int | None] = Counter()
        if stream := _OF_A_STREAM.fullmatch(family):
            for name in (f"{stream[1]}{number}" for number in range(_STREAM_TOPICS_MAX)):
                siblings[home.shard if (home := directory.home(name)) else chosen.get(name)] += 1
        return min(shards, key=lambda shard: (siblings[shard.number], counts[shard.number], shard.number))

    def _count_unplaced(self) -> int:
        """Returns how many families live in shard 0 by default, because the directory has no entry for them."""
        local = self._local
        if (now_ms := local.clock.monotonic_ms()) >= self._recount_ms:
            directory, self._recount_ms = local.directory, now_ms + RECOUNT_MS
            families = set(map(directory.family_of, local.state.topics))
            self._unplaced_count = sum(directory.home(family) is None for family in families)
        return self._unplaced_count

    async def elsewhere(self, topic: str) -> Target | None:
        local = self._local
        own, number = local.state.shard_number, local.directory.shard_of(topic)
        if own not in (NOWHERE, number):
            call = GetTarget(topic=topic, position=local.position)
            # A failure is ignored here, because the later attempt to bring both topics into one shard reports it.
            return await self._peers.ask(local.directory.shards[number], call, Target)
        return None
