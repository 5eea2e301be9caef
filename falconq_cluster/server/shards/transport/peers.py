"""The other shards, as this node reaches them: one pool of connections for each shard in the directory."""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import cast

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.machine.commands.directory import FIRST, Shard, ShardState
from falconq_cluster.server.shards.directory.changes import refused
from falconq_cluster.server.shards.local import LocalShard
from falconq_cluster.server.shards.transport.calls import CALL_MS, PROBE_MS, Call
from falconq_cluster.server.shards.transport.links import Dialler
from falconq_cluster.server.shards.transport.pool import Pool, PoolGroup, RelayLimits


class Peers:
    """Keeps the pools in sync with the directory."""

    def __init__(
        self, local: LocalShard, dialler: Dialler, *, limits: RelayLimits, serve: Callable[[Call], Awaitable[object]]
    ) -> None:
        """`serve` handles the calls to this node's own shard."""
        self._local = local
        self._dialler = dialler
        self._group = PoolGroup(limits)
        self.responses = dialler.responses
        self._serve = serve
        self._pools: dict[tuple[str, str], Pool] = {}
        """The pools by (shard name, cluster id).

        The pool of a replaced shard is kept, because it has counters for metrics and may have requests in progress.
        """
        self.is_stopping = False

    def new_pool(self, shard: str, cluster_id: str, addresses: Sequence[str]) -> Pool:
        """Returns a pool that the caller closes."""
        # The members of this shard begin with different members of the other one, which spreads the load.
        rank = sum(node < self._local.member.node for node in self._local.state.cluster.members)
        pool = Pool(
            shard, cluster_id, dialler=self._dialler, clock=self._local.clock, group=self._group, first_member=rank
        )
        pool.set_addresses(addresses)
        return pool

    @contextmanager
    def visit(self, shard: str, cluster_id: str, addresses: Sequence[str]) -> Iterator[Pool]:
        """Provides a temporary pool of connections to these addresses, whether or not the directory names them."""
        pool = self.new_pool(shard, cluster_id, addresses)
        try:
            yield pool
        finally:
            pool.close()

    def pool(self, shard: Shard) -> Pool:
        pool = self._pools.get((shard.name, shard.cluster_id))
        if pool is None:
            pool = self._pools[shard.name, shard.cluster_id] = self.new_pool(shard.name, shard.cluster_id, ())
            if self.is_stopping:
                pool.cut_short()
        pool.set_members(shard.members)
        return pool

    def first(self) -> Shard:
        return self._local.directory.shards[FIRST]

    def serving(self) -> list[Shard]:
        """Returns the shards that may have topics, by name."""
        shards = self._local.directory.shards.values()
        return sorted((each for each in shards if each.state is not ShardState.SPLITTING), key=lambda each: each.name)

    def named(self, name: str) -> Shard:
        """Raises: shard_not_found, or not_ready while this node is catching up."""
        shard = self._local.directory.shard_named(name)
        if shard is None:
            if not self._local.raft.is_serving:
                raise FalconQError("not_ready", f"this node may not know the shard {name!r} yet; try another one")
            raise FalconQError("shard_not_found", f"there is no shard {name!r}; GET /v1/shards lists them")
        return shard

    def active(self, name: str) -> Shard:
        """Returns a shard that accepts families. Raises: the errors of `named`, and precondition_failed."""
        if self._local.directory.layout is None and name == self._local.name:
            raise refused(f"{name} is the only shard; add another one first")
        shard = self.named(name)
        if shard.state is not ShardState.ACTIVE:
            raise refused(f"{name} is {shard.state.name.lower()}, so it takes no families")
        return shard

    def is_own(self, shard: Shard) -> bool:
        return shard.name == self._local.name and shard.cluster_id == self._local.state.cluster.cluster_id

    async def call[T](self, shard: Shard, call: Call, result: type[T], within_ms: int = CALL_MS) -> T:
        """Raises: FalconQError."""
        if self.is_own(shard):
            return cast(T, await self._serve(call))
        return await self.pool(shard).call(call, result, within_ms)

    async def ask[T](self, shard: Shard, call: Call, result: type[T], within_ms: int = PROBE_MS) -> T | None:
        """Makes a best-effort call. Returns None if it fails."""
        try:
            return await self.call(shard, call, result, within_ms)
        except FalconQError:
            return None

    def counts(self) -> Counter[tuple[str, str]]:
        """Returns the number of relayed requests by shard and outcome."""
        counts: Counter[tuple[str, str]] = Counter()
        for pool in self._pools.values():
            counts.update({(pool.shard, outcome): count for outcome, count in pool.counts.items()})
        return counts

    def cut_short(self) -> None:
        """Ends the long polls and streams that this node relays, because it is stopping."""
        self.is_stopping = True
        for pool in self._pools.values():
            pool.cut_short()

    def close(self) -> None:
        for pool in self._pools.values():
            pool.close()
