"""Writes responses, and limits the bytes that clients leave unread (`unread_bytes_max`).

Rules:
- A response counts toward that limit until the kernel has accepted its last byte. The kernel buffers only a little for
  each socket (`listener.py`).
- A client that stalls is disconnected. While the limit is nearly reached, that happens ten times sooner.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager

from falconq_cluster.server.broker.api.response_budget import ResponseBudget
from falconq_cluster.server.broker.api.work_budget import WorkBudget
from falconq_cluster.server.gateway.http.connections import ClientConnection
from falconq_cluster.server.gateway.http.task_waits import wait_for_tasks
from falconq_cluster.server.tls import RECORD_BYTES

LEAST_BYTES = 65_536
"""A client counts as stalled if it reads fewer bytes than this within the sender's `stall_ms`."""
CHECKS_PER_STALL, CHECKS_WHEN_FULL = 20, 2
"""A client is disconnected after this many checks in a row find that it has read too little.

The second number applies while unread responses nearly fill `unread_bytes_max`.

One check is not enough, because the node itself may have been too busy to write since the previous one.
"""
CHECKS_PER_DOWNLOAD = 30 * CHECKS_PER_STALL
"""A download may stall this long, because a backup's reader pauses while it uploads parts to object storage."""
STREAM_COPIES, STREAM_SOURCE_BYTES = 3, 393_216
"""A stream whose client does not read is estimated to hold this many copies of its current part, plus these bytes.

The code that produces the stream keeps the copies, and a stream relayed from another shard is read ahead.
"""


class Sender:
    """Writes the responses of one node."""

    def __init__(
        self,
        *,
        budget: ResponseBudget,
        work: WorkBudget,
        stall_ms: int,
        in_progress: Callable[[ClientConnection], AbstractContextManager[None]],
    ) -> None:
        self._budget = budget
        self._work = work
        self._stall_ms = stall_ms
        self._in_progress = in_progress

    async def write(self, connection: ClientConnection, *parts: bytes) -> None:
        """Returns once the client has read all but a small rest. Raises: ConnectionError when it stalls."""
        began_ns = self._work.now_ns()
        unwritten = _begin(connection, parts)
        self._work.spend(began_ns)
        if connection.writing_paused:
            with self._in_progress(connection):
                await self._finish(connection, unwritten, sum(map(len, parts)), CHECKS_PER_STALL)

    async def write_part(self, connection: ClientConnection, part: bytes, *, is_download: bool) -> None:
        """Writes a part of a stream, whose request already counts as in progress. Raises: as `write`."""
        unwritten = _begin(connection, (part,))
        if connection.writing_paused:
            checks_max = CHECKS_PER_DOWNLOAD if is_download else CHECKS_PER_STALL
            await self._finish(connection, unwritten, STREAM_COPIES * len(part) + STREAM_SOURCE_BYTES, checks_max)

    async def _finish(
        self, connection: ClientConnection, unwritten: deque[memoryview], held_bytes: int, checks_max: int
    ) -> None:
        """Writes the rest as the client reads it. `held_bytes` count toward the response budget until then."""
        transport = _transport_of(connection)
        if self._budget.is_overdrawn:
            transport.abort()
            raise ConnectionResetError("too many responses wait for clients that do not read them")

        def left_bytes() -> int:
            return transport.get_write_buffer_size() + sum(map(len, unwritten))

        with self._budget.holding(held_bytes):
            writing = asyncio.ensure_future(_write_rest(connection, unwritten))
            mark, stalled_checks = left_bytes(), 0
            try:
                while not (await wait_for_tasks((writing,), timeout_s=self._stall_ms / CHECKS_PER_STALL / 1000))[0]:
                    stalled_checks += 1
                    if mark - (left := left_bytes()) >= LEAST_BYTES:
                        mark, stalled_checks = left, 0
                    elif stalled_checks >= (CHECKS_WHEN_FULL if self._budget.is_nearly_full else checks_max):
                        raise ConnectionResetError("the client has stopped reading")
                writing.result()
            except ConnectionError:
                transport.abort()  # close() would wait until the client has read the rest.
                raise
            finally:
                unwritten.clear()
                if not writing.cancel() and not writing.cancelled():
                    writing.exception()  # Otherwise asyncio would log that the exception was never retrieved.


def _transport_of(connection: ClientConnection) -> asyncio.Transport:
    transport = connection.transport
    if transport is None or transport.is_closing():
        raise ConnectionResetError("the client is gone")
    return transport


def _begin(connection: ClientConnection, parts: tuple[bytes, ...]) -> deque[memoryview]:
    """Writes what the connection takes now, and returns the rest. Raises: ConnectionError.

    The TLS layer would encrypt a whole response at once, into a buffer that never shrinks. So with TLS a large response
    is written one TLS record at a time.
    """
    transport = _transport_of(connection)
    if not connection.has_tls or len(parts[-1]) <= RECORD_BYTES:
        for part in parts:
            transport.write(part)
        return _NOTHING
    views = [memoryview(part) for part in parts]
    unwritten = deque(view[at : at + RECORD_BYTES] for view in views for at in range(0, len(view), RECORD_BYTES))
    _write_some(connection, unwritten)
    return unwritten


def _write_some(connection: ClientConnection, unwritten: deque[memoryview]) -> None:
    while unwritten and not connection.writing_paused:
        _transport_of(connection).write(unwritten.popleft())


async def _write_rest(connection: ClientConnection, unwritten: deque[memoryview]) -> None:
    while unwritten or connection.writing_paused:
        await connection.drained()
        _write_some(connection, unwritten)


_NOTHING: deque[memoryview] = deque(maxlen=0)
