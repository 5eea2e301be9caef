"""A minimal HTTP client, which uses so little CPU time that the benchmark measures the cluster and not itself.

Rules:
- One request at a time; a connection that broke is opened again at the next node.
- Only answers with a Content-Length are read, as nodes give them.
"""

import asyncio
import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, cast
from urllib.parse import urlsplit

from falconq_cluster.client.connections.credentials import Credentials

CONNECT_S = 2.0
HEAD_END = b"\r\n\r\n"
LENGTH = b"\r\ncontent-length:"
NO_CONTENT = 204
PAUSE_S = 0.05
"""The pause after a failed connection, so that retrying a dead node does not use up CPU time."""


class Response(NamedTuple):
    """An HTTP status and a body."""

    status: int
    body: bytes


@dataclass(frozen=True, slots=True)
class Request:
    """An HTTP request without its host and headers, which the connection adds for its node."""

    method: str
    target: str
    body: bytes = b""


class _Exchange(asyncio.Protocol):
    """One request and its response at a time."""

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._response: asyncio.Future[Response] | None = None
        self._received = bytearray()
        self._end = 0
        """Size of the whole response; 0 while its head is not complete."""
        self._status = 0
        self._body_start = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transport has the methods of `asyncio.Transport`, but is not a subclass of it.
        self._transport = cast("asyncio.Transport", transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._fail(ConnectionError(f"the connection was closed: {exc!r}"))

    def ask(self, data: bytes) -> asyncio.Future[Response]:
        """Sends a request. Raises: ConnectionError, either at once or through the returned future."""
        if self._transport is None:
            raise ConnectionError("the connection was closed")
        self._response = asyncio.get_running_loop().create_future()
        self._transport.write(data)
        return self._response

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def data_received(self, data: bytes) -> None:
        self._received += data
        if not self._end and not self._read_head():
            return
        if len(self._received) < self._end:
            return
        response, self._response = self._response, None
        body = bytes(self._received[self._body_start : self._end])
        self._received.clear()
        self._end = 0
        if response is not None and not response.done():
            response.set_result(Response(self._status, body))

    def _read_head(self) -> bool:
        head_end = self._received.find(HEAD_END)
        if head_end < 0:
            return False
        head = bytes(self._received[:head_end]).lower()
        self._status = int(head[9:12])
        self._body_start = self._end = head_end + len(HEAD_END)
        start = head.find(LENGTH)
        if start >= 0:
            self._end += int(head[start + len(LENGTH) :].split(b"\r\n", 1)[0])
        elif self._status != NO_CONTENT:
            self._fail(ConnectionError("the response has no Content-Length"))
            self.close()
        return True

    def _fail(self, error: ConnectionError) -> None:
        response, self._response = self._response, None
        if response is not None and not response.done():
            response.set_exception(error)


class Connection:
    """A connection to one node at a time. It starts with the node at index `first`, and moves on after a failure."""

    def __init__(self, urls: Sequence[str], credentials: Credentials, *, first: int, timeout_s: float) -> None:
        self._nodes = [urlsplit(url) for url in urls]
        self._place = first % len(urls)
        self._credentials = credentials
        self._timeout_s = timeout_s
        self._exchange: _Exchange | None = None
        self._heads = [_head(node.netloc, credentials.headers) for node in self._nodes]

    async def ask(self, request: Request) -> Response:
        """Raises: OSError (TimeoutError, ConnectionError); then the next request goes to the next node."""
        try:
            async with asyncio.timeout(self._timeout_s):
                if self._exchange is None:
                    self._exchange = await self._open()
                node = self._nodes[self._place]
                first = f"{request.method} {node.path}{request.target} HTTP/1.1\r\n".encode()
                length = b"Content-Length: %d\r\n\r\n" % len(request.body)
                return await self._exchange.ask(b"".join((first, self._heads[self._place], length, request.body)))
        except OSError:
            self.close()
            self._place = (self._place + 1) % len(self._nodes)
            await asyncio.sleep(PAUSE_S)
            raise

    async def _open(self) -> _Exchange:
        node = self._nodes[self._place]
        is_secure = node.scheme == "https"
        async with asyncio.timeout(CONNECT_S):
            _, exchange = await asyncio.get_running_loop().create_connection(
                _Exchange,
                node.hostname or "",
                node.port or (443 if is_secure else 80),
                ssl=self._credentials.tls if is_secure else None,
            )
        return exchange

    def close(self) -> None:
        if self._exchange is not None:
            with contextlib.suppress(OSError):
                self._exchange.close()
            self._exchange = None


def _head(host: str, headers: Mapping[str, str]) -> bytes:
    given = {"Host": host, "Content-Type": "application/json", "Accept-Encoding": "identity", **headers}
    return "".join(f"{name}: {value}\r\n" for name, value in given.items()).encode()
