"""An outgoing connection (a link) to a node of another shard, which carries one request at a time.

A response that is still arriving counts toward the memory budget `unread_bytes_max`. If it does not fit, it is dropped.
But a response that may carry leased messages waits for room instead. Reading then pauses, so most of it stays in the
memory of the sending node.
"""

import asyncio
import hmac
import secrets
import socket
from collections import deque
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass, field
from ssl import SSLContext
from typing import cast

from falconq_cluster.common.addresses import Address
from falconq_cluster.common.sockets import discard_on_close
from falconq_cluster.server.broker.api.response_budget import ResponseBudget
from falconq_cluster.server.shards.transport.wire import (
    MAC_BYTES,
    NONCE_BYTES,
    RESPONSE_HEAD,
    Hello,
    Kind,
    Relayed,
    Verdict,
    frame,
    mac,
)
from falconq_cluster.server.tls import BUFFER_BYTES, READ_COPIES, RECORD_BYTES, TlsReadBuffer

STREAM_BUFFER_BYTES = 65_536
TLS_RECEIVE_BYTES = 65_536
"""The size of the kernel's receive buffer for a TLS connection.

It limits the first read of a response, which happens before the response is checked against `unread_bytes_max`.
"""
ROOM_POLL_SECONDS = 0.02
GROWN_BYTES_MAX = 16 * 1024 * 1024
"""Large responses enlarge a connection's TLS buffers for good. This limits the total size of such buffers.

A connection that exceeds the limit is closed after its response, instead of being reused.
"""
REASONS = {
    Verdict.OTHER_SECRET: "its cluster_secret differs",
    Verdict.OTHER_SHARD: "it belongs to another shard, or to another cluster of that name",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Dialler:
    """What all outgoing connections of a node share."""

    secret: bytes
    tls: Callable[[], SSLContext] | None
    timeout_ms: int
    """The timeout for connecting and for the handshake."""
    decrypted: memoryview
    """The read buffer of TLS connections."""
    responses: ResponseBudget
    grown: dict[Link, int] = field(default_factory=dict)
    """The size of the TLS buffers of each link that has read a large response and stays open."""


@dataclass(slots=True, eq=False)
class Contact:
    """What all links to one member have noted about it."""

    address: str
    is_asked: bool = False
    """Whether the member owes an answer: this node has dialled it or sent it a request since its last bytes arrived."""
    has_answered: bool = False
    """Whether the member has sent any bytes since the last periodic check for silent members."""
    handshake_ms: int = 0
    """How long its latest link took to open, which is more than a round trip."""


class Link(asyncio.Protocol):
    """A connection to a member of a shard."""

    def __init__(self, contact: Contact, extra_lines: str = "") -> None:
        """`extra_lines` are added to the header lines of each response."""
        self.contact, self.address = contact, contact.address
        self.extra_lines = extra_lines
        self.idle_until_ms = 0
        """When its pool closes it, unless it gets another request."""
        self.is_open = True
        """Whether it can carry another request."""
        self.is_streaming = False
        self.may_drop = False
        """Whether the request in progress changes nothing, so that its response may be dropped."""
        self.has_lacked_room = False
        """Whether it has closed because there was no room for the response."""
        self._dialler: Dialler
        self._opening: asyncio.Timeout | None = None
        self._transport: asyncio.Transport
        self._reader: asyncio.StreamReader | None = asyncio.StreamReader(STREAM_BUFFER_BYTES)
        """Receives the incoming bytes during the handshake and during a streamed response. Otherwise it is None."""
        self._parts: list[bytes] = []
        self._whole: bytearray | None = None
        """One buffer for the whole response, allocated once the memory budget has room for it.

        Collecting small chunks instead would fragment the memory.
        """
        self._missing = 0
        self._held_bytes = 0
        """How many bytes the response in progress counts toward the memory budget `unread_bytes_max`."""
        self._read_bytes_max = 0
        self._room_poll: asyncio.TimerHandle | None = None
        self._unwritten: deque[memoryview] = deque()
        self._is_writing_paused = False
        self._done: Callable[[Link, Relayed | None], None] | None = None

    async def open(self, dialler: Dialler, shard: str, cluster_id: str) -> None:
        """Connects, and authenticates the peer. Raises: OSError, with the reason."""
        address, reader = Address.parse(self.address), self._reader
        assert reader is not None
        self._dialler = dialler
        tls = None if dialler.tls is None else dialler.tls()
        protocol = self if tls is None else TlsReadBuffer(self, dialler.decrypted)
        hello = Hello(secrets.token_bytes(NONCE_BYTES), shard, cluster_id)
        loop = asyncio.get_running_loop()
        began_s, self.contact.is_asked = loop.time(), True
        try:
            async with asyncio.timeout(dialler.timeout_ms / 1000) as self._opening:
                await loop.create_connection(lambda: protocol, address.host, address.port, ssl=tls)
                nonce = await reader.readexactly(NONCE_BYTES)
                if self.is_open:
                    self._transport.write(frame(Kind.HELLO, hello, mac(dialler.secret, b"dial", nonce, hello)))
                reply = await reader.readexactly(1 + MAC_BYTES)
            if hmac.compare_digest(reply, bytes([Verdict.ACCEPTED]) + mac(dialler.secret, b"accept", nonce, hello)):
                self._reader, self.contact.handshake_ms = None, int((loop.time() - began_s) * 1000)
                return
            raise ConnectionError(REASONS.get(cast(Verdict, reply[0]), "it is not the shard address of a node"))
        except TimeoutError as error:
            waited_ms = min(round((loop.time() - began_s) * 1000), dialler.timeout_ms)
            raise ConnectionError(f"it did not respond within {waited_ms} ms") from error
        except asyncio.IncompleteReadError as error:
            raise ConnectionError("it closed the connection; compare the TLS settings between nodes") from error
        finally:
            self._opening = None
            if self._reader is not None:
                self.close()
                self._drop_transport()  # uvloop does not call `connection_lost` after a cancelled connect.

    def send(self, data: bytes, done: Callable[[Link, Relayed | None], None]) -> None:
        """Writes a request. `done` is called once: with the response, or with None if the connection ends before."""
        self._done, self.contact.is_asked = done, True
        self._write(data)

    def _write(self, data: bytes) -> None:
        """Writes the data. With TLS it goes one record at a time, or TLS would keep a buffer of the largest write."""
        if self._dialler.tls is None or (len(data) <= RECORD_BYTES and not self._unwritten):
            self._transport.write(data)
            return
        view = memoryview(data)
        self._unwritten += (view[at : at + RECORD_BYTES] for at in range(0, len(data), RECORD_BYTES))
        if not self._is_writing_paused:
            self.resume_writing()

    def pause_writing(self) -> None:
        self._is_writing_paused = True

    def resume_writing(self) -> None:
        self._is_writing_paused = False
        while self._unwritten and self.is_open and not self._is_writing_paused:
            self._transport.write(self._unwritten.popleft())

    def cut_short(self) -> None:
        """Ends a stream, or tells the other side to end a long poll."""
        if self.is_streaming:
            self.close()
        elif self.is_open:
            self._write(frame(Kind.HURRY))

    def close(self) -> None:
        """Aborts a pending `open`, or the request in progress on both sides. `done` is called in a later iteration."""
        self.is_open = False
        if self._opening is not None and not self._opening.expired():
            self._opening.reschedule(asyncio.get_running_loop().time())
        if hasattr(self, "_transport"):
            if self._done is not None and not self._transport.is_closing():
                discard_on_close(self._transport.get_extra_info("socket"))
            self._transport.abort()

    def _drop_transport(self) -> None:
        """Breaks the cycle with the transport, whose TLS buffers must not wait for the garbage collector."""
        if hasattr(self, "_transport"):
            del self._transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        if self._opening is None:  # `open` has given up.
            transport.close()
            return
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=1, low=0)
        if self._dialler.tls is not None:
            transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, TLS_RECEIVE_BYTES)

    def data_received(self, data: bytes) -> None:
        self.contact.has_answered, self.contact.is_asked = True, False
        if self._reader is not None:
            self._reader.feed_data(data)
            return
        self._read_bytes_max = max(self._read_bytes_max, len(data))
        if self._whole is not None:
            start = len(self._whole) - self._missing
            self._whole[start : start + len(data)] = data
            self._missing -= len(data)
            if self._missing > 0:
                return
            data, self._whole = bytes(self._whole), None
        elif self._parts:
            self._parts.append(data)
            self._missing -= len(data)
            if self._missing > 0:
                return
            data, self._parts = b"".join(self._parts), []
        end = data.find(b"\r\n\r\n") + 4
        if end < len(b"\r\n\r\n"):
            self._parts, self._missing = [data], 0
            return
        head = RESPONSE_HEAD.fullmatch(data[:end].decode("latin-1"))
        if head is None or self._done is None:
            self.close()
            return
        status, content_type, length, chunked, position, moved, placement, lines, streams, closes = head.groups("")
        self._missing = end + int(length or 0) - len(data)
        if self._missing > 0:
            self._parts = [data]
            self._seek_room()
            return
        response = Relayed(
            b"" if streams else data[end:],
            int(status),
            content_type,
            stream=self._begin_stream(data[end:], is_chunked=bool(chunked)) if streams else None,
            lines=lines + self.extra_lines,
            position=int(position),
            moved_position=int(moved),
            placement=int(placement),
        )
        if not streams and (closes or self._unwritten or not self._may_keep_buffers()):
            self.close()
        if self._held_bytes:
            self._release_soon()
        done, self._done, self.may_drop = self._done, None, False
        done(self, response)

    def _seek_room(self) -> None:
        """Reads the rest of a response once the budget has room for it."""
        budget, read_bytes = self._dialler.responses, sum(map(len, self._parts))
        if self._dialler.tls is not None:
            read_bytes += READ_COPIES * BUFFER_BYTES
        self._room_poll = None
        self._hold(0)
        if not self.is_open:
            return
        if budget.unread_bytes < budget.bytes_max:
            self._hold(read_bytes + self._missing)
            if self._parts:
                start, self._parts = b"".join(self._parts), []
                self._whole = bytearray(len(start) + self._missing)
                self._whole[: len(start)] = start
            self._transport.resume_reading()
        elif self.may_drop or budget.is_overdrawn:
            self.has_lacked_room, self._parts = True, []
            self.close()
        else:
            self._hold(read_bytes)
            self._transport.pause_reading()
            self._room_poll = asyncio.get_running_loop().call_later(ROOM_POLL_SECONDS, self._seek_room)

    def _hold(self, size: int) -> None:
        self._dialler.responses.unread_bytes += size - self._held_bytes
        self._held_bytes = size

    def _release_soon(self) -> None:
        """Frees the response's share of the memory budget, just before its handler passes it on to the client."""
        size, self._held_bytes = self._held_bytes, 0
        asyncio.get_running_loop().call_soon(self._dialler.responses.release, size)

    def _may_keep_buffers(self) -> bool:
        grown, size = self._dialler.grown, READ_COPIES * self._read_bytes_max
        if self._dialler.tls is None or self._read_bytes_max <= RECORD_BYTES or grown.get(self) == size:
            return True
        grown[self] = size
        return sum(grown.values()) <= GROWN_BYTES_MAX

    def _begin_stream(self, data: bytes, *, is_chunked: bool) -> AsyncGenerator[bytes]:
        self.is_streaming = True
        self._reader = asyncio.StreamReader(STREAM_BUFFER_BYTES)
        self._reader.set_transport(self._transport)  # The reader pauses the transport while the client is slow.
        self._reader.feed_data(data)
        return self._stream(self._reader, is_chunked=is_chunked)

    async def _stream(self, reader: asyncio.StreamReader, *, is_chunked: bool) -> AsyncGenerator[bytes]:
        """Yields an empty part, and then the stream. Raises: ConnectionResetError if a download was cut."""
        try:
            yield b""
            if is_chunked:
                while size := int(await reader.readuntil(b"\r\n"), 16):
                    yield (await reader.readexactly(size + 2))[:-2]
            else:
                while part := await reader.read(STREAM_BUFFER_BYTES):
                    yield part
        except asyncio.IncompleteReadError as error:
            raise ConnectionResetError("the other shard cut its response") from error
        finally:
            self.close()

    def connection_lost(self, exc: Exception | None) -> None:
        del exc
        self.is_open, self._parts, self._whole = False, [], None
        self._unwritten.clear()
        self._drop_transport()
        self._hold(0)
        self._dialler.grown.pop(self, None)
        if self._room_poll is not None:
            self._room_poll.cancel()
        if self._reader is not None:
            self._reader.feed_eof()
        done, self._done = self._done, None
        if done is not None:
            done(self, None)
