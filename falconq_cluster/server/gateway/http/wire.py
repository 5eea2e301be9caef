"""HTTP/1.1 requests and responses over aiohttp's low-level server.

Rules:
- A body never takes more memory than its limit, even while it arrives.
- Response heads are built here, because `web.Response` takes longer than all other work of a small publish.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractContextManager, aclosing
from functools import cache
from http import HTTPStatus
from typing import cast

from aiohttp import HttpVersion10, HttpVersion11, web
from aiohttp.helpers import rfc822_formatted_time

from falconq_cluster.common.errors import FalconQError, quoted
from falconq_cluster.server.broker.api.response import EVENT_STREAM, Response
from falconq_cluster.server.broker.api.work_budget import WorkBudget
from falconq_cluster.server.broker.pacing import paced
from falconq_cluster.server.gateway.http.budgeted import BudgetedConnection
from falconq_cluster.server.gateway.http.connections import ClientConnection
from falconq_cluster.server.gateway.http.routing import Request, Route
from falconq_cluster.server.gateway.http.sender import Sender

CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"
WITHOUT_BODY = (204, 304)
"""Responses with these statuses have neither a body nor a Content-Length (RFC 9110, section 8.6)."""
BODY_REFUSED = (408, 413)
PART_BYTES_MIN = 4096
"""Chunks of a body are merged up to this size, because each has a memory overhead that the request budget misses."""
PHRASES = {status.value: status.phrase for status in HTTPStatus}


class AiohttpRequest(Request):
    """A request that aiohttp has parsed."""

    __slots__ = ("_body", "_body_bytes_max", "_body_timeout_ms", "_request")

    def __init__(
        self,
        request: web.BaseRequest,
        route: Route,
        variables: Mapping[str, str],
        *,
        started_ns: int,
        timeout_ms: int,
        body_bytes_max: int,
    ) -> None:
        connection, query = cast(ClientConnection, request.protocol), request.rel_url.raw_query_string
        super().__init__(connection, request.method, route, variables, query, request.headers, started_ns, timeout_ms)
        self._request = request
        self._body: bytes | None = None
        self._body_bytes_max = body_bytes_max
        self._body_timeout_ms = timeout_ms

    @property
    def raw_path(self) -> str:
        return self._request.rel_url.raw_path

    @property
    def raw_headers(self) -> list[tuple[bytes, bytes]]:
        return list(self._request.raw_headers)

    async def body(self) -> bytes:
        """Returns the whole body, limited while it arrives. Raises: body_too_large, request_timeout, overloaded."""
        if self._body is None:
            self._body = await self._receive()
        return self._body

    async def _receive(self) -> bytes:
        request = self._request
        connection = cast(BudgetedConnection, request.protocol)
        if (codings := ", ".join(request.headers.getall("Transfer-Encoding", ()))).lower() not in ("", "chunked"):
            text = f"Transfer-Encoding is {quoted(codings)}; only 'chunked' is supported, so send the body uncompressed"
            raise FalconQError("unsupported_transfer_coding", text)
        if (request.content_length or 0) > self._body_bytes_max:
            raise self._too_large(f"{request.content_length} bytes")
        try:
            if request.content.is_eof():
                # The usual case: a small body arrived in one packet with its head, so there is nothing to wait for.
                data = request.content.read_nowait()
                self._check_size(len(data))
                return data
            connection.check_not_refused()
            async with asyncio.timeout(self._body_timeout_ms / 1000) as connection.body_timeout:
                if request.headers.get("Expect", "").lower() == "100-continue":
                    await request.writer.write(CONTINUE)
                return await self._read()
        except TimeoutError as error:
            connection.check_not_refused()
            message = f"the body did not arrive in full within {self._body_timeout_ms} ms; send it faster"
            raise FalconQError("request_timeout", message) from error
        except web.RequestPayloadError as error:
            raise FalconQError("bad_request", f"the body ended early or is not valid HTTP: {error}") from error
        finally:
            connection.body_timeout = None

    async def _read(self) -> bytes:
        """Reads the body into a list of parts, because many growing buffers would fragment the memory."""
        parts, size = [b""], 0
        try:
            while chunk := await self._request.content.readany():
                size += len(chunk)
                self._check_size(size)
                if len(parts[-1]) < PART_BYTES_MIN:
                    parts[-1] += chunk
                else:
                    parts.append(chunk)
                del chunk
            return b"".join(parts)
        finally:
            parts.clear()  # An error's traceback would keep the parts in memory.

    def _check_size(self, size: int) -> None:
        if size > self._body_bytes_max:
            raise self._too_large("more")

    def _too_large(self, size: str) -> FalconQError:
        return FalconQError(
            "body_too_large",
            f"the body has {size}, the limit is {self._body_bytes_max} bytes; send smaller messages, or fewer at once",
            details={"bodyBytesMax": self._body_bytes_max},
        )


def framing_doubt(request: web.BaseRequest) -> str | None:
    """Returns why a proxy might frame this request differently than the node does, or None if it would not.

    Before HTTP/1.1 there was no Transfer-Encoding, and proxies may ignore it (RFC 9112, section 6.1).
    """
    if request.version < HttpVersion10:
        return "HTTP/0.9 is not supported"
    if request.version < HttpVersion11 and "Transfer-Encoding" in request.headers:
        return "HTTP/1.0 has no Transfer-Encoding"
    return None


@cache
def _status_line(status: int) -> str:
    return f"HTTP/1.1 {status} {PHRASES[status]}\r\n"


def encode_response(response: Response, head: str, data: bytes = b"", *, is_head: bool = False) -> tuple[bytes, ...]:
    """Returns the bytes of the response, in two parts if it is large. `head` holds header lines."""
    status, body = response.status, response.body
    content = (
        "" if status in WITHOUT_BODY else f"Content-Type: {response.content_type}\r\nContent-Length: {len(body)}\r\n"
    )
    start = f"{_status_line(status)}{content}{head}Date: {rfc822_formatted_time()}\r\n\r\n".encode("latin-1")
    if is_head:
        return (start,)
    if data:
        body += data
    return (start + body,) if len(body) < APART_BYTES else (start, body)


class WireResponse(web.StreamResponse):
    """A response for aiohttp's connection handler, which uses only `prepare`, `write_eof` and `keep_alive`."""

    def __init__(
        self, request: web.BaseRequest, response: Response, head: str, sender: Sender, *, closes: bool
    ) -> None:
        self._wire_request = request
        self._sender = sender
        self._response = response
        self._status = response.status
        self._wire_head = head
        # After `Expect` or a refused body, the client may never send the rest of the body. Close the connection then,
        # or the next request would be read as that rest.
        lacks_body = not request.content.is_eof() and ("Expect" in request.headers or response.status in BODY_REFUSED)
        self._closes = closes or lacks_body or not request.keep_alive

    @property
    def status(self) -> int:
        return self._status

    @property
    def keep_alive(self) -> bool:
        """Whether the connection stays open."""
        return not self._closes

    async def prepare(self, request: web.BaseRequest) -> None:
        """Does nothing: `write_eof` writes the head too."""

    async def write_eof(self, data: bytes = b"") -> None:
        """Writes head and body, joined if the body is small."""
        request = self._wire_request
        connection = cast(BudgetedConnection, request.protocol)
        is_last = connection.is_half_closed and not connection.has_next_request
        self._closes = self._closes or is_last or not connection.may_stay_open()
        kept = "" if request.version[1] else "Connection: keep-alive\r\n"
        if self._closes:
            kept = "Connection: close\r\n"
        parts = encode_response(self._response, self._wire_head + kept, data, is_head=request.method == "HEAD")
        del self._response  # aiohttp keeps this object until the connection's next request.
        await self._sender.write(connection, *parts)
        connection.returned(closes=self._closes)


class WireStream(WireResponse):
    """A response that is sent part by part. Its connection closes at the end."""

    def __init__(
        self,
        request: web.BaseRequest,
        response: Response,
        head: str,
        sender: Sender,
        held: AbstractContextManager[None],
        work: WorkBudget,
    ) -> None:
        super().__init__(request, response, head, sender, closes=True)
        self._work = work
        self._held = held
        """This context manager counts the request as in progress while the stream is sent."""

    async def write_eof(self, data: bytes = b"") -> None:  # noqa: ARG002 (aiohttp's signature)
        assert self._response.stream is not None
        # The stream is closed here, because the task may be cancelled before `paced` starts `_write_parts`.
        async with aclosing(self._response.stream) as parts:
            await paced(self._work, "streams", self._write_parts(parts))

    async def _write_parts(self, parts: AsyncIterator[bytes]) -> None:
        """Writes the head, then each part as it arrives; ends when the client disconnects or stalls."""
        response = self._response
        # With chunked encoding, a client can tell a complete download from one that was cut. Event streams don't need
        # it, because each event marks its own end.
        is_chunked = response.content_type != EVENT_STREAM and self._wire_request.version >= HttpVersion11
        coding = "Transfer-Encoding: chunked\r\n" if is_chunked else ""
        # Without X-Accel-Buffering, nginx holds a stream back until its buffer is full.
        head = (
            f"HTTP/1.1 {response.status} {PHRASES[response.status]}\r\n"
            f"Content-Type: {response.content_type}\r\n{coding}"
            f"{self._wire_head}X-Accel-Buffering: no\r\nConnection: close\r\nDate: {rfc822_formatted_time()}\r\n\r\n"
        ).encode("latin-1")
        with self._held:
            await self._write(head)
            async for part in parts:
                if part:
                    await self._write(b"%x\r\n%b\r\n" % (len(part), part) if is_chunked else part)
                del part  # It must not stay in memory while the stream waits.
            if is_chunked:
                await self._write(b"0\r\n\r\n")

    async def _write(self, data: bytes) -> None:
        connection = cast(BudgetedConnection, self._wire_request.protocol)
        await self._sender.write_part(connection, data, is_download=self._response.content_type != EVENT_STREAM)


APART_BYTES = 65_536
"""From this body size on, head and body are written separately; below it, a copy costs less than a second write."""
