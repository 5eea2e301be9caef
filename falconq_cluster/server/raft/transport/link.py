"""The link to a peer on one channel: dialling, back-off, and the choice between simultaneous connections.

Rules:
- At most one connection is current; a newer one replaces it, and frames of the older one are dropped (L11).
- Both sides dial while there is no connection. If both dial at once, the connection from the member with the smaller
  node id is kept.
- A name is resolved again for each dial (L9), with at most one lookup in progress.
"""

import asyncio
import secrets
import socket
import ssl
from collections.abc import Awaitable, Callable, Sequence

import structlog

from falconq_cluster.server.raft.transport.connection import ConnectionOwner, PeerConnection, TransportLimits
from falconq_cluster.server.raft.transport.handshake import Channel, DiallerHandshake, PeerIdentity
from falconq_cluster.server.tls import Tls, reader_for

Resolve = Callable[[str, int], Awaitable[Sequence[str]]]
"""The addresses of (host, port), most wanted first. Raises: OSError."""

_ADDRESSES_MAX = 4
"""Addresses tried per dial: a name with many addresses must not delay the back-off."""
_YIELDED = "the other connection between the two goes on"
"""Sent to the peer, which recognises the text: part of the protocol."""

_log = structlog.get_logger(__name__)


class PeerLink:
    """Keeps one connection to a peer on one channel, and chooses which to keep when both sides dial at once.

    The member with the smaller node id decides. Once it has sent `Proof` on its outgoing connection, it sends no
    `Welcome` on an incoming one, and the other way round. The member with the larger id drops its outgoing connection
    once it has sent `Welcome`. So both always choose the same connection, and one that was reported as connected is
    never replaced by the simultaneous one.
    """

    def __init__(
        self,
        *,
        peer: str,
        channel: Channel,
        identity: PeerIdentity,
        address: Callable[[], str],
        is_wanted: Callable[[], bool],
        owner: ConnectionOwner,
        limits: TransportLimits,
        resolve: Resolve,
        refused: Callable[[str], None],
        tls: Tls | None,
    ) -> None:
        """`refused` gets the reason after each dial that failed, "" when the peer was not even reached."""
        self.peer = peer
        self.channel: Channel = channel
        self.current: PeerConnection | None = None
        """The announced connection; it may have ended already, with its end not announced yet."""
        self._identity = identity
        self._address = address
        self._is_wanted = is_wanted
        self._owner = owner
        self._limits = limits
        self._resolve = resolve
        self._refused = refused
        self._tls = tls
        self._welcomed: PeerConnection | None = None
        """The peer's dial that this node has accepted, until the peer sends `Ready`."""
        self._dialled: PeerConnection | None = None
        self._has_proven = False
        """Whether this node has proven itself on its own dial, so that the peer may accept it."""
        self._wake = asyncio.Event()
        self._retry_now = asyncio.Event()
        self._backoff_ms = limits.backoff_min_ms
        self._lookup: asyncio.Future[Sequence[str]] | None = None
        self._last_failure = ""

    @property
    def is_connected(self) -> bool:
        return self.current is not None and not self.current.is_over

    def connections(self) -> list[PeerConnection]:
        """All connections of this link that may have an open socket."""
        return [each for each in (self.current, self._welcomed, self._dialled) if each is not None]

    # The referee

    def may_prove(self) -> str | None:
        if self.current is not None or self._welcomed is not None:
            return _YIELDED
        self._has_proven = True
        return None

    def may_take(self) -> str | None:
        if self.current is not None:
            return _YIELDED
        # Only the member with the larger id can have both connections: the other never sends both Proof and Welcome.
        return _YIELDED if self._welcomed is not None else None

    def may_welcome(self, connection: PeerConnection) -> str | None:
        """Accept a connection dialled by a proven peer (None), or return the reason to refuse it."""
        if self._has_proven and self._identity.node_id < self.peer:
            return _YIELDED
        if self._welcomed is not None:
            self._welcomed.end(_YIELDED, is_abrupt=True)
        self._welcomed = connection
        # The peer is reachable again, so if this connection fails, the next dial comes soon.
        self._backoff_ms = self._limits.backoff_min_ms
        self._retry_now.set()
        return None

    def take(self, connection: PeerConnection) -> None:
        """Make an authenticated connection the current one; the caller has announced the end of the earlier one."""
        previous, self.current = self.current, connection
        for other in (previous, self._welcomed, self._dialled):
            if other is not None and other is not connection:
                other.end(_YIELDED, is_abrupt=True)
        self._welcomed = None
        self._backoff_ms = self._limits.backoff_min_ms
        self._last_failure = ""
        self._drop_lookup()

    def forget(self, connection: PeerConnection) -> bool:
        """Forget a connection that is over; True when it was the current one."""
        if self._welcomed is connection:
            self._welcomed = None
        was_current = self.current is connection
        if was_current:
            self.current = None
        self.wake()
        return was_current

    # Dialling

    def wake(self) -> None:
        """Check again whether a connection is wanted."""
        self._wake.set()

    async def keep_dialling(self) -> None:
        """Dial whenever a connection is wanted and there is none, until cancelled."""
        try:
            while True:
                await self._wake.wait()
                self._wake.clear()
                while self._is_wanted() and self.current is None and self._welcomed is None:
                    await self._dial()
                    # Also after a success: short-lived connections must not be dialled in a tight loop.
                    await self._pause()
        finally:
            self._drop_lookup()

    async def _dial(self) -> None:
        address = self._address()
        reason, refusal = "the name has no address", ""
        try:
            host, port = split_address(address)
            found = await self._look_up(host, port)
            if found is None:
                return
            for numeric_host in found[:_ADDRESSES_MAX]:
                reason, is_refusal = await self._dial_one(numeric_host, port)
                refusal = reason if is_refusal else ""
                if self.current is not None or self._welcomed is not None:
                    return
        except socket.gaierror as error:
            reason = refusal = f"the name in its address {address} can't be resolved: {error.strerror}"
        except TimeoutError:
            reason = f"the name was not resolved within {self._limits.connect_timeout_ms} ms"
        except (OSError, ValueError) as error:
            reason = str(error) or type(error).__name__
        if is_yielded(reason):
            return
        self._refused(refusal)
        if reason != self._last_failure:
            # One line per reason: a peer that is down for an hour must not log thousands.
            self._last_failure = reason
            _log.warning("peer_dial_failed", peer=self.peer, channel=self.channel, address=address, reason=reason)

    async def _dial_one(self, host: str, port: int) -> tuple[str, bool]:
        """Connect and wait for the handshake; returns the reason of a failure, "" on success.

        The second value says whether the peer was reached, and one of the two sides refused the other.
        """
        loop = asyncio.get_running_loop()
        connection = self.begin_dial(loop)
        try:
            async with asyncio.timeout(self._limits.connect_timeout_ms / 1000):
                tls = None if self._tls is None else self._tls.client()
                name = None if tls is None else ""  # The certificate names the node, not its address.
                await loop.create_connection(
                    lambda: reader_for(connection, has_tls=tls is not None), host, port, ssl=tls, server_hostname=name
                )
            # The connection has its own deadline for the handshake.
            await connection.settled
            return connection.end_reason, connection.is_ended_here
        except TimeoutError:
            return f"no connection within {self._limits.connect_timeout_ms} ms", False
        except OSError as error:
            return str(error) or type(error).__name__, isinstance(error, ssl.SSLError)
        finally:
            self.end_dial(connection)

    def begin_dial(self, loop: asyncio.AbstractEventLoop) -> PeerConnection:
        """Create the connection of a new dial; there is one dial at a time."""
        assert self._dialled is None
        handshake = DiallerHandshake(self._identity, self, peer=self.peer, channel=self.channel)
        self._dialled = PeerConnection(handshake, self._owner, self._limits, loop)
        return self._dialled

    def end_dial(self, connection: PeerConnection) -> None:
        """End a dial after its handshake or its failure; closes the connection unless it became the current one."""
        self._dialled = None
        self._has_proven = False
        if connection is not self.current:
            connection.end("given up", is_abrupt=True)

    async def _look_up(self, host: str, port: int) -> Sequence[str] | None:
        """Resolve the name; None if the peer connected meanwhile.

        A hanging lookup is reused, because the process has few resolver threads.
        """
        if self._lookup is None:
            self._lookup = asyncio.ensure_future(self._resolve(host, port))
            # No caller awaits a lookup after the deadline; reading its exception keeps asyncio from reporting it.
            self._lookup.add_done_callback(lambda done: done.cancelled() or done.exception())
        lookup = self._lookup
        async with asyncio.timeout(self._limits.connect_timeout_ms / 1000):
            await asyncio.wait([lookup])  # Not awaited itself: `take` cancels it, which must not end the dialling.
        if self._lookup is not lookup:
            return None
        self._lookup = None
        return lookup.result()

    def _drop_lookup(self) -> None:
        if self._lookup is not None:
            self._lookup.cancel()
            self._lookup = None

    async def _pause(self) -> None:
        """Wait for 50 to 100 % of the back-off, or until the peer connects."""
        self._retry_now.clear()
        half_ms = self._backoff_ms // 2
        delay_ms = half_ms + secrets.randbelow(half_ms + 1)
        self._backoff_ms = min(self._backoff_ms * 2, self._limits.backoff_max_ms)
        try:
            async with asyncio.timeout(delay_ms / 1000):
                await self._retry_now.wait()
        except TimeoutError:
            pass


def is_yielded(reason: str) -> bool:
    """Whether the connection was closed only because another one to the same peer is kept."""
    return reason.endswith(_YIELDED)


def split_address(address: str) -> tuple[str, int]:
    """The host and port of "host:port" or "[v6]:port". Raises: ValueError."""
    host, colon, port = address.rpartition(":")
    if not colon or not port.isdecimal() or int(port) > 65535:  # noqa: PLR2004 - the largest port there is.
        raise ValueError(f"{address!r} is not of the form host:port")
    return host.removeprefix("[").removesuffix("]"), int(port)
