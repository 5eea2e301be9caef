"""Ablations of the links between shards."""

import asyncio
from functools import partial

from falconq_cluster.server.shards.transport.links import Link
from falconq_cluster.server.shards.transport.pool import Pool
from falconq_cluster.server.shards.transport.wire import Kind
from tests.sim.ablations.patches import Patches

_send = Pool._send


class _HeldLink:
    """What a caller gets instead of its pending request: the link, whichever request that carries by now."""

    def __init__(self, pool: Pool, link: Link, data: bytes, until_ms: int, done: partial) -> None:
        _send(pool, link, data, until_ms, done)
        self._pool, self._link, self._is_call = pool, link, data[0] == Kind.CALL
        self._future = done.args[0] if isinstance(done.args[0], asyncio.Future) else None

    @property
    def has_lacked_room(self) -> bool:
        return self._link.has_lacked_room

    def cancel(self) -> None:
        """A task takes its cancelled future as proof that the link is still its own."""
        link, seems_own = self._link, self._future is None or self._future.cancelled()
        if seems_own and self._is_call:
            link.cut_short()
        elif seems_own or link.is_streaming:
            self._pool._busy.pop(link, None)  # The callback and the deadline go with the link.
            self._pool._streams.discard(link)
            link.close()


def lets_callers_hold_links() -> Patches:
    return [(Pool, "_send", lambda *arguments: _HeldLink(*arguments))]  # noqa: PLW0108 (a class is not bound)
