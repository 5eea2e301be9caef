"""The receiving end of an asynchronous connection, which parses the bytes of a response as they arrive.

Rules:
- Whatever has been parsed is handed over before an error is raised.
- Reading pauses when bytes arrive while nobody waits for them, so a slow reader of a stream holds back its node.
"""

import asyncio
from typing import cast

from falconq_cluster.client.connections.wire import ResponseParser


class Receiver(asyncio.BufferedProtocol):
    """Feeds one connection's `ResponseParser`. Only one task at a time may wait for it."""

    transport: asyncio.Transport

    def __init__(self, buffer: memoryview) -> None:
        """The connections of one event loop may share the `buffer`, because the parser copies what it keeps."""
        self._buffer = buffer
        self._loop = asyncio.get_running_loop()
        self.response = ResponseParser()
        self._waiter: asyncio.Future[None] | None = None
        self._has_news = False
        """Whether the parser has got further since `wait` has last returned."""
        self._is_paused = False
        self._error: OSError | None = None
        """Why nothing more will arrive, or None while the connection works."""

    @property
    def is_quiet(self) -> bool:
        """Whether the connection is open, and nothing has arrived that nobody has waited for."""
        return not (self._has_news or self._error or self.transport.is_closing())

    async def wait(self) -> None:
        """Returns once more of the response has been parsed. Raises: OSError."""
        if not self._has_news and self._error is None:
            if self._is_paused and not self.transport.is_closing():
                self._is_paused = False
                self.transport.resume_reading()
            self._waiter = self._loop.create_future()
            try:
                await self._waiter
            finally:
                self._waiter = None
        if not self._has_news:
            raise cast("OSError", self._error)
        self._has_news = False

    def time_out(self) -> None:
        self._fail(TimeoutError())

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)

    def get_buffer(self, sizehint: int) -> memoryview:  # noqa: ARG002
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        if self._waiter is None and not self._is_paused:
            self._is_paused = True
            self.transport.pause_reading()
        self._parse(self._buffer[:nbytes])

    def connection_lost(self, exc: Exception | None) -> None:
        if exc is None and self._error is None:
            self._parse(b"")  # An orderly close ends a response that has no declared length.
        self._fail(exc if isinstance(exc, OSError) else ConnectionResetError("the connection was closed"))

    def _parse(self, data: bytes | memoryview) -> None:
        try:
            self.response.feed(data)
        except ConnectionError as error:
            self._fail(error)
        else:
            self._has_news = True
            self._wake()

    def _fail(self, error: OSError) -> None:
        self._error = self._error or error
        self._wake()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)
