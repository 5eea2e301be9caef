"""One TCP connection between two members: a handshake, then frames.

Rules:
- A message is a length (u32) and its bytes; the length is checked before anything is buffered for it.
- Until the handshake is done, a connection costs at most `HANDSHAKE_BYTES_MAX` and `handshake_timeout_ms`.
- After `end`, no frame is delivered.
- A frame of length 0 is the transport's keepalive, so silence means that the peer is gone.
"""

import asyncio
import socket
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol, cast

from falconq_cluster.server.config.platform import tune_tcp
from falconq_cluster.server.raft.frames import Frame, FrameError, decode_frame, encode_frame
from falconq_cluster.server.raft.ports import REFUSED_BY_PEER
from falconq_cluster.server.raft.transport.handshake import (
    HANDSHAKE_BYTES_MAX,
    Handshake,
    HandshakeError,
    encode_refusal,
)

_LENGTH_BYTES = 4
_KEEPALIVE = bytes(_LENGTH_BYTES)
_JOIN_BYTES_MAX = 64 * 1024
"""Up to this size, joining the parts of a message is cheaper than a write of several buffers."""
_SILENT_TICKS_MAX = 3
"""Ticks per idle timeout, and the number of ticks without a byte after which the connection ends."""


@dataclass(frozen=True, slots=True)
class TransportLimits:
    """Limits on the bytes and milliseconds that one peer can cost."""

    frame_bytes_max: int = 24 * 1024 * 1024
    """Above the 16 MiB of a batch of entries (L4) plus its largest command."""
    outbound_bytes_max: int = 64 * 1024 * 1024
    """Per peer and channel; a peer that reads too slowly is disconnected, and catches up from the log later."""
    handshake_timeout_ms: int = 3000
    connect_timeout_ms: int = 1000
    """For resolving a name, and again for each of its addresses."""
    backoff_min_ms: int = 50
    backoff_max_ms: int = 1000
    idle_timeout_ms: int = 3000
    """A main connection that receives nothing for this long is dead."""
    bulk_idle_timeout_ms: int = 30_000
    """A bulk connection without traffic for this long is no longer needed."""
    pending_count_max: int = 64
    """Connections in their handshake; beyond this number the oldest is closed."""


class ConnectionOwner(Protocol):
    """Receives the events of a connection."""

    def authenticated(self, connection: PeerConnection) -> None:
        """The handshake is done; frames follow."""

    def frame_arriving(self, connection: PeerConnection) -> None:
        """The peer sent a part of a frame."""

    def frame_received(self, connection: PeerConnection, frame: Frame) -> None:
        """The peer sent a frame."""

    def ended(self, connection: PeerConnection, reason: str) -> None:
        """The connection is over, for this reason; called once, in a later loop iteration than the cause."""


class PeerConnection(asyncio.Protocol):
    """One connection, from its first byte to its last."""

    def __init__(
        self,
        handshake: Handshake,
        owner: ConnectionOwner,
        limits: TransportLimits,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self.handshake = handshake
        self.is_over = False
        """Whether the connection has ended: nothing more is delivered or sent."""
        self.is_ended_here = False
        """Whether this side ended it, and not the peer or the network."""
        self.closed: asyncio.Future[None] = loop.create_future()
        """Done when the socket is closed."""
        self.settled: asyncio.Future[None] = loop.create_future()
        """Done when the handshake has succeeded or failed."""
        self.address = "unknown"
        """Where the peer connects from, for log lines."""
        self._owner = owner
        self._limits = limits
        self._loop = loop
        self._transport: asyncio.Transport | None = None
        self._received = bytearray()
        self._reason = ""
        self._timer: asyncio.TimerHandle | None = None
        self._silent_ticks = 0
        self._has_sent = False

    @property
    def peer(self) -> str:
        return self.handshake.peer

    @property
    def is_made(self) -> bool:
        """Whether there was ever a socket, so that `closed` will be done."""
        return self._transport is not None

    @property
    def end_reason(self) -> str:
        """Why the connection ended; "" while it is open."""
        return self._reason

    @property
    def pending_bytes(self) -> int:
        """Bytes that the peer has not read yet, as far as they are queued in this process."""
        return 0 if self._transport is None or self.is_over else self._transport.get_write_buffer_size()

    def send_encoded(self, body: bytes, rest: bytes = b"") -> None:
        """Queue a frame in one or two parts; dropped after the end. Too many waiting bytes end the connection."""
        if self.is_over or self._transport is None:
            return
        if self.pending_bytes + len(body) + len(rest) > self._limits.outbound_bytes_max:
            self.end(f"more than {self._limits.outbound_bytes_max} bytes wait for the peer to read", is_abrupt=True)
            return
        self._write(body, rest)

    def end(self, reason: str, *, is_abrupt: bool = False) -> None:
        """Close the connection; the first reason is kept. Unless abrupt, queued frames are still sent if possible."""
        if self.is_over:
            return
        self.is_over = True
        self.is_ended_here = True
        self._reason = reason
        self._received.clear()
        self._cancel_timer()
        if self._transport is None:
            return
        if is_abrupt:
            self._transport.abort()
        else:
            self._transport.close()
            # The close must end even if the peer never reads the queued bytes.
            self._set_timer(self._limits.handshake_timeout_ms, self.abort)

    def abort(self) -> None:
        """Close abruptly, dropping also the frames that an earlier `end` still had queued."""
        self.end("aborted", is_abrupt=True)
        if self._transport is not None and not self.closed.done():
            self._transport.abort()

    # asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Starts the handshake and its deadline."""
        # A cast, since uvloop's transports have no class in common with asyncio's.
        self._transport = cast("asyncio.Transport", transport)
        name = transport.get_extra_info("peername")
        if isinstance(name, tuple):
            self.address = f"{name[0]}:{name[1]}"
        if self.is_over:
            self._transport.abort()
            return
        _tune(transport.get_extra_info("socket"))
        self._set_timer(self._limits.handshake_timeout_ms, self._handshake_too_slow)
        if self._is_impostor():
            return
        opening = self.handshake.open()
        if opening is not None:
            self._write(opening)

    def data_received(self, data: bytes) -> None:
        """Copies only incomplete messages: whole ones are handled from `data` itself."""
        if self.is_over:
            return
        self._silent_ticks = 0
        try:
            if self._received:
                self._received += data
                used = self._consume(self._received)
                del self._received[:used]
            else:
                self._received += memoryview(data)[self._consume(data) :]
            if self.is_over:
                self._received.clear()
            elif self._received and self.handshake.is_done:
                self._owner.frame_arriving(self)
        except SystemExit, KeyboardInterrupt:
            raise
        except BaseException as error:  # noqa: BLE001 - outer boundary: a bug in a handler is reported to the loop.
            self.end("a frame could not be handled", is_abrupt=True)
            self._loop.call_exception_handler(
                {"message": f"a frame of {self.peer!r} could not be handled", "exception": error}
            )

    def connection_lost(self, exc: Exception | None) -> None:
        """Reports the end to the owner, with the first known reason."""
        self._reason = self._reason or (f"lost: {exc}" if exc is not None else "closed by the peer")
        self.is_over = True
        self._received.clear()
        self._cancel_timer()
        _finish(self.settled)
        _finish(self.closed)
        self._owner.ended(self, self._reason)

    # Reading

    def _consume(self, data: bytes | bytearray) -> int:
        """Handle the complete messages in `data` and return their total size."""
        position = 0
        while not self.is_over and len(data) - position >= _LENGTH_BYTES:
            body_position = position + _LENGTH_BYTES
            length = int.from_bytes(data[position:body_position], "big")
            limit = self._limits.frame_bytes_max if self.handshake.is_done else HANDSHAKE_BYTES_MAX
            if length > limit:
                self._refuse(f"a message of {length} bytes is announced, the limit is {limit}")
                break
            if len(data) - body_position < length:
                break
            position = body_position + length
            if length == 0:
                continue
            if self.handshake.is_done:
                self._frame_bytes_received(data, body_position, position)
            else:
                self._handshake_received(bytes(data[body_position:position]))
        if not self.handshake.is_done and not self.is_over and len(data) - position > HANDSHAKE_BYTES_MAX:
            self._refuse(f"more than {HANDSHAKE_BYTES_MAX} bytes came before the handshake was done")
        return position

    def _frame_bytes_received(self, data: bytes | bytearray, start: int, end: int) -> None:
        # The view is released before the frame is handled: a buffer with a view cannot be resized.
        try:
            with memoryview(data) as view, view[start:end] as body:
                frame = decode_frame(body)
        except FrameError as error:
            self.end(str(error), is_abrupt=True)
            return
        self._owner.frame_received(self, frame)

    def _handshake_received(self, message: bytes) -> None:
        try:
            reply = self.handshake.receive(message)
        except HandshakeError as error:
            if error.is_from_peer:
                self.end(REFUSED_BY_PEER + error.reason)
            else:
                self._refuse(error.reason, error.reply)
            return
        if self._is_impostor():
            return
        if reply is not None:
            self._write(reply)
        if self.handshake.is_done:
            self._cancel_timer()
            self._watch_silence()
            self._owner.authenticated(self)
            _finish(self.settled)

    def _is_impostor(self) -> bool:
        """Refuses the peer and returns True if its TLS certificate does not name the node that it claims to be."""
        names = certified_names(self._transport) if self.peer else None
        if names is None or self.peer.lower() in names:
            return False
        shown = ", ".join(sorted(names)) or "nobody"
        self._refuse(f"the certificate of {self.peer} is made out to {shown}")
        return True

    def _refuse(self, reason: str, reply: bytes = b"") -> None:
        """End the connection; during the handshake the reason is also sent to the peer."""
        if not self.handshake.is_done:
            self._write(reply or encode_refusal(reason))
        self.end(reason, is_abrupt=self.handshake.is_done)

    def _handshake_too_slow(self) -> None:
        self.end(f"the handshake took more than {self._limits.handshake_timeout_ms} ms", is_abrupt=True)

    # Silence

    def _watch_silence(self) -> None:
        """End a silent connection. Ticks are counted, not time: a process that was paused reads waiting bytes first."""
        is_main = self.handshake.channel == "main"
        timeout_ms = self._limits.idle_timeout_ms if is_main else self._limits.bulk_idle_timeout_ms
        if self._silent_ticks >= _SILENT_TICKS_MAX:
            self.end(f"nothing came for {timeout_ms} ms", is_abrupt=True)
            return
        self._silent_ticks += 1
        if not self._has_sent and is_main and self._transport is not None:
            self._transport.write(_KEEPALIVE)
        self._has_sent = False
        self._set_timer(timeout_ms // _SILENT_TICKS_MAX, self._watch_silence)

    # Writing and timers

    def _write(self, body: bytes, rest: bytes = b"") -> None:
        if self._transport is None:
            return
        self._has_sent = True
        if self.handshake.channel == "bulk":
            self._silent_ticks = 0
        size = len(body) + len(rest)
        header = size.to_bytes(_LENGTH_BYTES, "big")
        if size <= _JOIN_BYTES_MAX:
            self._transport.write(header + body + rest)
        else:
            self._transport.writelines((header, body, rest) if rest else (header, body))

    def _set_timer(self, delay_ms: int, callback: Callable[[], None]) -> None:
        self._timer = self._loop.call_later(delay_ms / 1000, callback)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


def certified_names(transport: asyncio.BaseTransport | None) -> set[str] | None:
    """Nodes that the other side's certificate names, in lower case; None without TLS.

    A host name stands for the node that is its first label, as in Kubernetes.
    """
    if transport is None or transport.get_extra_info("ssl_object") is None:
        return None
    certificate = transport.get_extra_info("peercert") or {}
    hosts = {str(name).lower() for kind, name in certificate.get("subjectAltName", ()) if kind == "DNS"}
    return hosts | {host.partition(".")[0] for host in hosts}


def encode_checked(frame: Frame, limits: TransportLimits) -> bytes:
    """The encoded frame. Raises: ValueError when it is too large for any peer, which is a bug in the caller."""
    body = encode_frame(frame)
    check_size(frame, len(body), limits)
    return body


def check_size(frame: Frame, size: int, limits: TransportLimits) -> None:
    """Raises: ValueError, as `encode_checked` does."""
    if size > limits.frame_bytes_max:
        raise ValueError(f"a {type(frame).__name__} of {size} bytes is over the limit of {limits.frame_bytes_max}")


def _finish(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


def _tune(sock: socket.socket | None) -> None:
    """Send frames without delay, and let the kernel detect a dead host too."""
    if sock is not None:
        tune_tcp(sock, TCP_NODELAY=1, SO_KEEPALIVE=1, TCP_KEEPIDLE=5, TCP_KEEPINTVL=2, TCP_KEEPCNT=3)
