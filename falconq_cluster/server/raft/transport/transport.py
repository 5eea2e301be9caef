"""TCP connections between the members: the `Network` of a process.

Rules:
- `peer_connected` and `peer_disconnected` alternate for each peer, and frames come only from the last announced
  connection.
- A bulk connection exists only while there is a main one.
- `send` never raises for a lost peer: the frame is dropped, and its sender must repeat it.
- After `stop` begins, no event is reported.
- An exception raised by `events` is a bug: it closes the connection and goes to the loop's exception handler.
"""

import asyncio
import functools
import socket
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

import structlog

from falconq_cluster.server.raft.frames import AppendEntries, Frame, Hello, SharedEntries
from falconq_cluster.server.raft.ports import PeerEvents
from falconq_cluster.server.raft.transport.connection import PeerConnection, TransportLimits, check_size, encode_checked
from falconq_cluster.server.raft.transport.handshake import AcceptorHandshake, Channel, PeerIdentity
from falconq_cluster.server.raft.transport.link import PeerLink, Resolve, is_yielded
from falconq_cluster.server.raft.transport.listener import PeerListener
from falconq_cluster.server.tls import Tls, reader_for

_LOG_LINES_PER_SECOND = 10
"""Limit for lines about refused connections: strangers must not be able to fill the disk."""

_SAME_REFUSAL_SECONDS = 60.0
"""The same refusal of the same member is logged only once in this time, since it retries about once a second."""
_REFUSALS_MAX = 64
"""How many logged refusals are remembered. Unauthenticated peers can cause any number of different ones."""

_log = structlog.get_logger(__name__)


@dataclass(slots=True)
class _Peer:
    main: PeerLink
    bulk: PeerLink
    waiting: list[bytes] = field(default_factory=list)
    """Encoded bulk frames that wait for the bulk connection."""
    waiting_bytes: int = 0
    needs_bulk: bool = False
    """Whether to dial the bulk connection even if no frame waits."""

    def drop_waiting(self) -> None:
        self.waiting.clear()
        self.waiting_bytes, self.needs_bulk = 0, False


class PeerTransport:
    """Keeps a main connection to every other member, and a bulk connection while one is needed."""

    def __init__(
        self,
        *,
        node_id: str,
        bind_address: str,
        peers: Mapping[str, str],
        secrets: Sequence[bytes],
        hello: Callable[[], Hello],
        check_hello: Callable[[Hello], str | None],
        events: Callable[[], PeerEvents],
        limits: TransportLimits | None = None,
        resolve: Resolve | None = None,
        tls: Tls | None = None,
    ) -> None:
        """`peers` maps members to "host:port" and is read at each dial; `check_hello` returns a reason for refusal.

        `secrets`: the first is this node's proof; the others are accepted from members that still use them.
        `events` returns the receiver, which may be made after this.
        """
        self._bind_address = bind_address
        self._addresses = peers
        self._events = events
        self._limits = limits or TransportLimits()
        self._resolve = resolve or resolve_with_system
        self._tls = tls
        self._names = set(peers) - {node_id}
        self._added: Mapping[str, str] = {}
        """Addresses of peers that `peers` may not have."""
        self._identity = PeerIdentity(node_id, secrets, self._names, hello, check_hello)
        self._peers = {name: self._make_peer(name) for name in sorted(self._names)}
        """Former peers stay: the ends of their connections are still to be reported."""
        self._is_started = False
        # File descriptors are reserved for both channels of every peer, and for as many unknown connections.
        self._listener = PeerListener(self._accepted, reserve_count=4 * len(self._peers))
        self._pending: dict[PeerConnection, socket.socket | None] = {}
        """Accepted connections in their handshake with their sockets, oldest first."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_stopping = False
        self._entries = SharedEntries()
        self._refusals_logged: dict[tuple[str, str], float] = {}
        """(member, reason) -> loop time of its last log line."""
        self._log_second = 0
        self._log_count = 0

    # Start and stop

    async def start(self) -> None:
        """Bind the listener and start dialling. Raises: ConfigurationError when the address can't be bound."""
        await self._listener.open(self._bind_address)
        self._is_started = True
        for peer in self._peers.values():
            self._begin_dialling(peer)
        _log.info("peer_listener_started", address=self._bind_address, port=self.bound_port)

    def _begin_dialling(self, peer: _Peer) -> None:
        for link in (peer.main, peer.bulk):
            self._own(link.keep_dialling(), name=f"falconq-dial-{link.channel}-{link.peer}")
            link.wake()

    async def stop(self, flush_ms: int = 500) -> None:
        """Close all connections; queued frames are still sent for up to `flush_ms`."""
        self._is_stopping = True
        self._listener.close()
        tasks = list(self._tasks)
        links = [link for peer in self._peers.values() for link in (peer.main, peer.bulk)]
        connections = [each for link in links for each in link.connections()] + list(self._pending)
        for task in tasks:
            task.cancel()
        for connection in connections:
            connection.end("this node stops")
        await asyncio.gather(*tasks, return_exceptions=True)
        closing = [each.closed for each in connections if each.is_made]
        if closing:
            await asyncio.wait(closing, timeout=flush_ms / 1000)
            for connection in connections:
                connection.abort()
            await asyncio.wait(closing, timeout=flush_ms / 1000)

    @property
    def bound_port(self) -> int:
        """The port of the listener. Raises: RuntimeError when not started, or stopped."""
        return self._listener.port

    # Network

    def send(self, peer: str, frame: Frame) -> None:
        """Queue the frame to the peer; without a connection it is dropped. Raises: ValueError when it is too large."""
        # The peer may be unknown here: other members can report a new member before `set_peers` is called.
        connection = self._peers[peer].main.current if peer in self._peers else None
        if connection is None or connection.is_over or self._is_stopping:
            return
        if isinstance(frame, AppendEntries) and frame.entries:
            own, shared = self._entries.encode(frame)
            check_size(frame, len(own) + len(shared), self._limits)
            connection.send_encoded(own, shared)
        else:
            connection.send_encoded(encode_checked(frame, self._limits))

    def send_bulk(self, peer: str, frame: Frame) -> None:
        """Queue the frame on the bulk connection, which is opened if needed; without a main one it is dropped."""
        if not self.is_connected(peer) or self._is_stopping:
            return
        state = self._peers[peer]
        body = encode_checked(frame, self._limits)
        connection = state.bulk.current
        if connection is not None and not connection.is_over:
            connection.send_encoded(body)
        elif state.waiting_bytes + len(body) > self._limits.outbound_bytes_max:
            _log.warning("peer_bulk_frames_dropped", peer=peer, bytes=state.waiting_bytes)
            state.drop_waiting()
        else:
            state.waiting.append(body)
            state.waiting_bytes += len(body)
            state.bulk.wake()

    def open_bulk(self, peer: str) -> None:
        """Dial the bulk connection, if there is only a main one and the peer's address is known."""
        if self.is_connected(peer) and self._address_of(peer) and not self._peers[peer].bulk.is_connected:
            self._peers[peer].needs_bulk = True
            self._peers[peer].bulk.wake()

    def is_connected(self, peer: str) -> bool:
        """Whether a main connection to the peer is up."""
        return peer in self._peers and self._peers[peer].main.is_connected

    def set_peers(self, peers: Collection[str], addresses: Mapping[str, str]) -> None:
        """Connect to these peers from now on; what is queued for others is still sent."""
        self._added = addresses
        gone = self._names - set(peers)
        # The set is changed in place, because the handshakes hold a reference to it.
        self._names -= gone
        self._names |= set(peers)
        for name in sorted(peers):
            self._known_peer(name).main.wake()
        for name in sorted(gone):
            for connection in self._peers[name].main.connections():
                connection.end("it is no member any more")

    def pending_bytes(self, peer: str) -> int:
        """Bytes on the main connection that the peer has not read yet."""
        connection = self._peers[peer].main.current
        return connection.pending_bytes if connection is not None else 0

    # ConnectionOwner

    def authenticated(self, connection: PeerConnection) -> None:
        """Makes the connection the current one of its channel; a bulk one is closed when there is no main one."""
        self._pending.pop(connection, None)
        if self._is_stopping:
            connection.end("this node stops")
            return
        state = self._peers[connection.peer]
        if connection.handshake.channel == "main":
            self._main_up(state, connection)
        else:
            self._bulk_up(state, connection)

    def frame_arriving(self, connection: PeerConnection) -> None:
        channel = connection.handshake.channel
        if not self._is_stopping and connection is self.link(connection.peer, channel).current:
            self._events().frame_arriving(connection.peer, is_bulk=channel == "bulk")

    def frame_received(self, connection: PeerConnection, frame: Frame) -> None:
        if not self._is_stopping and connection is self.link(connection.peer, connection.handshake.channel).current:
            self._events().frame_received(connection.peer, frame)

    def ended(self, connection: PeerConnection, reason: str) -> None:
        """Reports only the end of a current connection; others are at most logged."""
        was_pending = connection in self._pending
        self._pending.pop(connection, None)
        if connection.handshake.hello is None or not connection.peer:
            if was_pending:
                self._log_refused(connection, reason)
            return
        state = self._peers[connection.peer]
        link = self.link(connection.peer, connection.handshake.channel)
        if not link.forget(connection):
            if was_pending:
                self._log_refused(connection, reason)
            return
        if link is state.main:
            self._main_down(state, reason)
        else:
            _log.info("peer_bulk_disconnected", peer=connection.peer, reason=reason)

    # Events of connections

    def _main_up(self, state: _Peer, connection: PeerConnection) -> None:
        hello = connection.handshake.hello
        assert hello is not None
        if state.main.current is not None:
            self._main_down(state, "replaced by a newer connection")
        state.main.take(connection)
        _log.info("peer_connected", peer=connection.peer, address=connection.address)
        self._events().peer_connected(connection.peer, hello)

    def _main_down(self, state: _Peer, reason: str) -> None:
        state.drop_waiting()
        if state.bulk.current is not None:
            state.bulk.current.end("the main connection is gone", is_abrupt=True)
        if not self._is_stopping:
            _log.warning("peer_disconnected", peer=state.main.peer, reason=reason)
            self._events().peer_disconnected(state.main.peer)

    def _bulk_up(self, state: _Peer, connection: PeerConnection) -> None:
        if not state.main.is_connected:
            connection.end("there is no main connection", is_abrupt=True)
            return
        state.bulk.take(connection)
        waiting = list(state.waiting)
        state.drop_waiting()
        for body in waiting:
            connection.send_encoded(body)
        _log.info("peer_bulk_connected", peer=connection.peer)

    def _accepted(self, accepted: socket.socket) -> None:
        connection = self.begin_accept(asyncio.get_running_loop(), accepted)
        task = self._own(self._adopt(accepted, connection), name="falconq-accept")
        # A task that is cancelled before its first step does not close the socket itself.
        task.add_done_callback(lambda _: None if connection.is_made else accepted.close())

    def begin_accept(self, loop: asyncio.AbstractEventLoop, accepted: socket.socket | None = None) -> PeerConnection:
        """Create the connection for an accepted socket; closes the oldest pending one when there are too many."""

        def may_welcome(peer: str, channel: Channel) -> str | None:
            state = self._known_peer(peer)
            if channel == "bulk" and not state.main.is_connected:
                return "there is no main connection"
            return self.link(peer, channel).may_welcome(connection)

        connection = PeerConnection(AcceptorHandshake(self._identity, may_welcome), self, self._limits, loop)
        if len(self._pending) >= self._limits.pending_count_max:
            self._close_oldest_pending()
        self._pending[connection] = accepted
        return connection

    def _close_oldest_pending(self) -> None:
        oldest = next(iter(self._pending))
        accepted = self._pending.pop(oldest)
        oldest.end("too many connections are in their handshake", is_abrupt=True)
        self._log_refused(oldest, oldest.end_reason)
        if accepted is not None and not oldest.is_made:
            # During the TLS handshake, the connection has no transport yet that `end` could close.
            with suppress(OSError):
                accepted.shutdown(socket.SHUT_RDWR)

    async def _adopt(self, accepted: socket.socket, connection: PeerConnection) -> None:
        try:
            tls = None if self._tls is None else self._tls.server()
            limit_s = None if tls is None else self._limits.handshake_timeout_ms / 1000
            await asyncio.get_running_loop().connect_accepted_socket(
                lambda: reader_for(connection, has_tls=tls is not None),
                accepted,
                ssl=tls,
                ssl_handshake_timeout=limit_s,
            )
        except OSError as error:
            self._pending.pop(connection, None)
            self._log_seldom(connection, f"no connection: {error!r}")

    # Helpers

    def _known_peer(self, name: str) -> _Peer:
        if name not in self._peers:
            self._peers[name] = self._make_peer(name)
            if self._is_started:
                self._begin_dialling(self._peers[name])
        return self._peers[name]

    def _make_peer(self, name: str) -> _Peer:
        make = functools.partial(
            PeerLink,
            peer=name,
            identity=self._identity,
            address=lambda: self._address_of(name),
            owner=self,
            limits=self._limits,
            resolve=self._resolve,
            tls=self._tls,
            refused=lambda reason: self._events().peer_refused(name, reason),
        )
        return _Peer(
            main=make(channel="main", is_wanted=lambda: name in self._names and bool(self._address_of(name))),
            bulk=make(
                channel="bulk", is_wanted=lambda: bool(self._peers[name].waiting) or self._peers[name].needs_bulk
            ),
        )

    def _address_of(self, name: str) -> str:
        """Where to dial the peer; "" if only the peer can dial, as far as this node knows."""
        return self._addresses.get(name) or self._added.get(name, "")

    def link(self, peer: str, channel: Channel) -> PeerLink:
        """The link to a peer on this channel."""
        state = self._peers[peer]
        return state.main if channel == "main" else state.bulk

    def _own(self, work: Coroutine[None, None, None], *, name: str) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._task_ended)
        return task

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            context = {"message": f"the task {task.get_name()} failed", "exception": error, "task": task}
            asyncio.get_running_loop().call_exception_handler(context)

    def _log_refused(self, connection: PeerConnection, reason: str) -> None:
        if is_yielded(reason) or not connection.is_ended_here:
            # Duplicate connections, port scans and probes need no action.
            _log.debug("peer_handshake_abandoned", peer=connection.peer, address=connection.address, reason=reason)
            return
        self._log_seldom(connection, reason)

    def _log_seldom(self, connection: PeerConnection, reason: str) -> None:
        now = asyncio.get_running_loop().time()
        key = connection.peer, reason
        if now - self._refusals_logged.get(key, -_SAME_REFUSAL_SECONDS) < _SAME_REFUSAL_SECONDS:
            return
        self._refusals_logged[key] = now
        if len(self._refusals_logged) > _REFUSALS_MAX:
            del self._refusals_logged[next(iter(self._refusals_logged))]
        second = int(now)
        if second != self._log_second:
            self._log_second, self._log_count = second, 0
        self._log_count += 1
        if self._log_count <= _LOG_LINES_PER_SECOND:
            _log.warning("peer_refused", peer=connection.peer, address=connection.address, reason=reason)


async def resolve_with_system(host: str, port: int) -> list[str]:
    """The addresses from the system's resolver, which blocks and so runs in a thread."""
    infos = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    return list(dict.fromkeys(str(info[4][0]) for info in infos))
