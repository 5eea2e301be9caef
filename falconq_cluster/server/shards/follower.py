"""Keeps a shard's copy of the directory current: each member polls shard 0, and the leader stores the changes."""

from collections.abc import Sequence
from contextlib import suppress

import structlog

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.config.shards import FIRST_SHARD
from falconq_cluster.server.machine.commands.directory import FIRST
from falconq_cluster.server.shards.directory.copying import copy_operation, gives_families, is_stale
from falconq_cluster.server.shards.local import LocalShard
from falconq_cluster.server.shards.transport.calls import FOLLOW_WAIT_MS, Follow, Followed
from falconq_cluster.server.shards.transport.peers import Peers
from falconq_cluster.server.shards.transport.pool import Pool

log = structlog.get_logger(__name__)

RETRY_MS = 250
FOLLOW_MS = 2 * FOLLOW_WAIT_MS + 1500
"""The timeout of a long poll for directory changes.

It covers two full polls, so that another member of shard 0 can still be asked if the first stops responding near the
end of its poll.
"""


class Follower:
    """Requests the directory's changes from shard 0, for as long as the node runs."""

    def __init__(self, local: LocalShard, peers: Peers, directory_addresses: Sequence[str]) -> None:
        self._local = local
        self._peers = peers
        self._addresses = list(directory_addresses)
        self._announced: list[str] = []
        """The addresses that shard 0 has announced for itself. Only these are used, until a request to them fails."""
        self.is_following = False
        self._current_ms = local.clock.monotonic_ms()
        """When this node's copy was last known to be complete."""
        self._trouble = ""

    def copy_age_ms(self) -> int:
        return 0 if self._local.is_first else self._local.clock.monotonic_ms() - self._current_ms

    def turn_to(self, addresses: tuple[str, ...]) -> None:
        self._announced = list(addresses)

    async def follow(self) -> None:
        """Keeps the copy of the directory current."""
        local = self._local
        with self._peers.visit(FIRST_SHARD, "", self._addresses) as pool:
            while True:
                first = local.directory.shards.get(FIRST)
                recorded = [] if first is None else [member.shard_address for member in first.members]
                announced = self._announced
                pool.set_addresses(announced or list(dict.fromkeys(self._addresses + recorded)))
                try:
                    if not local.state.cluster.cluster_id or not await self._copy(pool):
                        await local.rest(RETRY_MS)
                except FalconQError as error:
                    if not self._trouble or (error.message != self._trouble and error.code.code == "shard_unavailable"):
                        log.warning("directory_unreachable", reason=error.message)
                    self._trouble, self.is_following = error.message, False
                    if self._announced is announced:
                        self._announced = []
                    await local.rest(RETRY_MS)

    async def _copy(self, pool: Pool) -> bool:
        """Requests one page, and returns whether that made progress. Raises: FalconQError."""
        local = self._local
        asked, layout = local.directory.copy, local.directory.layout
        follow = Follow(
            shard=local.name,
            cluster_id=local.state.cluster.cluster_id,
            root="" if layout is None else layout.root,
            copy=asked,
            member=local.member,
            present=local.present_members(),
        )
        followed = await pool.call(follow, Followed, FOLLOW_MS)
        page, local.first_shard_requires_tokens = followed.page, followed.requires_tokens
        if self._trouble:
            log.info("directory_reached")
            self._trouble = ""
        self.is_following = not is_stale(asked, page)
        if not self.is_following:
            pool.avoid_current()
            return False
        operation = copy_operation(local.state, asked, page, shard=local.name, number=followed.number)
        if operation is not None and local.raft.is_leader:
            with suppress(FalconQError):
                if gives_families(page, followed.number):
                    await local.raise_ids(followed.id_index)
                await local.commit(operation)
        elif operation is not None:
            await local.until(lambda: local.directory.copy != asked, local.clock.monotonic_ms() + RETRY_MS)
        if local.position >= page.last:
            self._current_ms = local.clock.monotonic_ms()
        return operation is None or local.directory.copy != asked
