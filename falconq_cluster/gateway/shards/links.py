"""The dialling side of the shard address: one connection, which carries one request at a time."""

from __future__ import annotations

import asyncio
import hmac
import secrets
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass
from ssl import SSLContext
from typing import cast

from falconq_cluster.config.addresses import Address
from falconq_cluster.gateway.shards.wire import (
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
from falconq_cluster.tls import TlsReadBuffer

STREAM_BUFFER_BYTES = 65_536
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
    """The time for connecting and for the handshake."""
    decrypted: memoryview
    """The read buffer of TLS connections."""


class Link(asyncio.Protocol):
    """A connection to a member of a shard."""

    def __init__(self, address: str, extra_lines: str = "") -> None:
        """`extra_lines` are added to the header lines of each response."""
        self.address = address
        self.extra_lines = extra_lines
        self.until_ms = 0
        """When the owner closes the link: the deadline of its request, or the end of its idle time."""
        self.is_open = True
        """Whether it can carry another request."""
        self.is_streaming = False
        self._transport: asyncio.Transport
        self._reader: asyncio.StreamReader | None = asyncio.StreamReader(STREAM_BUFFER_BYTES)
        """It gets the bytes of the handshake and of a stream."""
        self._parts: list[bytes] = []
        self._missing = 0
        self._done: Callable[[Relayed | None], None] | None = None

    async def open(self, dialler: Dialler, shard: str, cluster_id: str) -> None:
        """Connects, and makes sure of the other side. Raises: OSError, with the reason."""
        address, reader = Address.parse(self.address), self._reader
        assert reader is not None
        tls = None if dialler.tls is None else dialler.tls()
        protocol = self if tls is None else TlsReadBuffer(self, dialler.decrypted)
        hello = Hello(secrets.token_bytes(NONCE_BYTES), shard, cluster_id)
        try:
            async with asyncio.timeout(dialler.timeout_ms / 1000):
                await asyncio.get_running_loop().create_connection(
                    lambda: protocol, address.host, address.port, ssl=tls
                )
                nonce = await reader.readexactly(NONCE_BYTES)
                self._transport.write(frame(Kind.HELLO, hello, mac(dialler.secret, b"dial", nonce, hello)))
                reply = await reader.readexactly(1 + MAC_BYTES)
            if hmac.compare_digest(reply, bytes([Verdict.ACCEPTED]) + mac(dialler.secret, b"accept", nonce, hello)):
                self._reader = None
                return
            raise ConnectionError(REASONS.get(cast(Verdict, reply[0]), "it is not the shard address of a node"))
        except TimeoutError as error:
            raise ConnectionError(f"it did not respond within {dialler.timeout_ms} ms") from error
        except asyncio.IncompleteReadError as error:
            raise ConnectionError("it closed the connection; compare the TLS settings between nodes") from error
        finally:
            if self._reader is not None:
                self.close()

    def send(self, data: bytes, done: Callable[[Relayed | None], None]) -> None:
        """Writes a request. `done` is called once: with the response, or with None if the connection ends before."""
        self._done = done
        self._transport.write(data)

    def hurry(self) -> None:
        """Ends a stream, or tells the other side to end a long poll."""
        if self.is_streaming:
            self.close()
        elif self.is_open:
            self._transport.write(frame(Kind.HURRY))

    def cancel(self) -> None:
        """Closes the link without a result, which cancels the request on the other side."""
        self._done = None
        self.close()

    def close(self) -> None:
        self.is_open = False
        if hasattr(self, "_transport"):
            self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        if self._reader is not None:
            self._reader.feed_data(data)
            return
        if self._parts:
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
        if closes and not streams:
            self.close()
        done, self._done = self._done, None
        done(response)

    def _begin_stream(self, data: bytes, *, is_chunked: bool) -> AsyncGenerator[bytes, None]:
        self.is_streaming = True
        self._reader = asyncio.StreamReader(STREAM_BUFFER_BYTES)
        self._reader.set_transport(self._transport)  # The reader pauses the transport while the client is slow.
        self._reader.feed_data(data)
        return self._stream(self._reader, is_chunked=is_chunked)

    async def _stream(self, reader: asyncio.StreamReader, *, is_chunked: bool) -> AsyncGenerator[bytes, None]:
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
        self.is_open = False
        if self._reader is not None:
            self._reader.feed_eof()
        done, self._done = self._done, None
        if done is not None:
            done(None)
