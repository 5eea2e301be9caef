"""The reader of a TLS connection, which has its bytes decrypted into a buffer that exists already.

For a plain protocol, the loop allocates 256 KiB for each read; that can cost more than the decryption.

Must not know: what the bytes mean.
"""

from __future__ import annotations

import asyncio

BUFFER_BYTES = 256 * 1024
"""As much as the loop reads from a socket at a time."""


class Decrypted(asyncio.BufferedProtocol):
    """Stands between a TLS transport and a plain protocol."""

    def __init__(self, protocol: asyncio.Protocol, buffer: memoryview) -> None:
        """Connections of one loop may share the buffer: it is filled and copied within one callback."""
        self._protocol = protocol
        self._buffer = buffer

    def get_buffer(self, sizehint: int) -> memoryview:
        del sizehint
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self._protocol.data_received(self._buffer[:nbytes].tobytes())

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._protocol.connection_made(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._protocol.connection_lost(exc)

    def eof_received(self) -> bool | None:
        return self._protocol.eof_received()

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()


def reader_for(protocol: asyncio.Protocol, *, has_tls: bool) -> asyncio.BaseProtocol:
    """What reads for the protocol, on one of a few connections: with TLS, each has a buffer of its own."""
    return Decrypted(protocol, memoryview(bytearray(BUFFER_BYTES))) if has_tls else protocol
