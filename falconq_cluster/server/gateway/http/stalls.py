"""Keeps a process that wakes from a stall from carrying out the writes that their clients have given up (P31).

Such a client has repeated its request through another node, and may since have done the opposite. A request's deadline
can't help, because it begins only when the request is read, and clients leave long before it ends.

Rules:
- A write that arrived before the process woke goes on only while its client keeps the connection open.
- After a stall that is longer than the request timeout, all connections are closed, because a proxy may hide that its
  client has left.
- The process may wake anywhere, so it looks for a stall before it begins a write, and before it sends one to a peer.
- A process that has just woken answers a probe only after it has kept running for a moment.
"""

import asyncio
from collections.abc import Callable, Iterable

import structlog

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.clock import Clock
from falconq_cluster.server.gateway.http.connections import ClientConnection
from falconq_cluster.server.stalls import NS_PER_MS, StallDetector

log = structlog.get_logger(__name__)

STALL_MS = 500
"""The process has stalled if its timer has not run for this long. Clients wait as long for the response to a probe."""
LONG_STALL_MS_MIN = 2000
"""The shortest stall that closes all connections, however short the request timeout is. Load causes shorter ones."""
AWAKE_MS = 50
"""For how long after a stall the process counts as just woken."""
KERNEL_TICK_MS = 10
"""The kernel times the arrival of bytes at least this exactly."""
NEVER_NS = 1 << 63


class StallGuard:
    """Ends the writes that were abandoned while the process was stalled."""

    def __init__(
        self,
        clock: Clock,
        stalls: StallDetector,
        request_timeout_ms: int,
        *,
        busy: Callable[[], Iterable[ClientConnection]],
        drop_connections: Callable[[], int],
        renew_session: Callable[[], None],
    ) -> None:
        self._clock, self._long_stall_ms = clock, max(request_timeout_ms, LONG_STALL_MS_MIN)
        self._busy, self._drop_connections, self._renew_session = busy, drop_connections, renew_session
        self._stalls = stalls
        self._woke_ms: int | None = None
        """When the last stall ended. It is None once the requests of that time have timed out."""
        self.check_after_ns = NEVER_NS
        """A request that starts before this monotonic time needs no `check`."""

    def start(self) -> None:
        self._stalls.on_tick = self._ticked

    def notice(self) -> None:
        """Handles a stall that has just ended, ahead of the timer."""
        self._stalls.tick_if_overdue(STALL_MS)

    def check(self, connection: ClientConnection) -> None:
        """Raises: not_ready if the connection's request must not go on."""
        self.notice()
        if self._woke_ms is not None and connection.is_writing:
            arrived_ms = self._clock.monotonic_ms() - connection.silence_ms()
            if arrived_ms <= self._woke_ms + KERNEL_TICK_MS:
                self._require_client(connection)
        if connection.is_stale:
            raise FalconQError("not_ready", "the request has waited while the node was paused; nothing was done")

    async def stay_awake(self) -> None:
        """Waits for a moment if the process has just woken from a stall.

        A process that runs only in short bursts could otherwise answer each probe, and so keep clients that it can't
        serve. A busy process has not stalled, and does not wait.
        """
        if self._stalls.recent_stall_ms(AWAKE_MS):
            await asyncio.sleep(AWAKE_MS / 1000)

    def _ticked(self, stalled_ms: int) -> None:
        now_ms = self._clock.monotonic_ms()
        if stalled_ms > STALL_MS:
            self._woke_ms = now_ms
            writing = [each for each in self._busy() if each.is_writing]
            if stalled_ms > self._long_stall_ms:
                log.warning("stale_connections_closed", paused_ms=stalled_ms, count=self._drop_connections())
            for connection in writing:
                self._require_client(connection)
        elif self._woke_ms is not None and now_ms - self._woke_ms > self._long_stall_ms:
            self._woke_ms = None
        self.check_after_ns = (now_ms + STALL_MS) * NS_PER_MS if self._woke_ms is None else 0

    def _require_client(self, connection: ClientConnection) -> None:
        """Cancels the connection's write if its client has left, or as soon as it does."""
        if connection.is_stale or connection.has_client_closed():
            connection.drop()
            self._withdraw()
        else:
            connection.needs_open_client, connection.on_lost = True, self._withdraw

    def _withdraw(self) -> None:
        """Keeps a cancelled write from the leader, even if it is in a command already."""
        if self._woke_ms is not None:
            self._renew_session()
