"""Client connections, and the limit on their number.

Rules:
- Beyond the limit, a few spare connections may send one request each. Only health probes are served on them, so that
  an orchestrator does not take a full node for a dead one.
- When the spare slots are full, the oldest spare connection without a request is closed.
"""

import asyncio
import re
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from typing import Any, cast

import structlog
from aiohttp import web
from aiohttp.http_exceptions import LineTooLong
from aiohttp.web_protocol import RequestHandler

from falconq_cluster.server.broker.api.wait import Wait
from falconq_cluster.server.broker.quotas.token_quotas import Usage, disown
from falconq_cluster.server.config.platform import silence_ms, watch_for_close
from falconq_cluster.server.gateway.http.request_budget import RequestBudget
from falconq_cluster.server.shards.transport.hop import Hop

log = structlog.get_logger(__name__)

SPARE_PLACES = 64
"""The limit on spare connections. It equals the number of connections that one loop iteration accepts."""
OPERATORS_MAX = 256
"""The limit on connections to the operators' address. It is separate, so that clients can't lock operators out."""
SPARE_SECONDS = 2.0
"""How long a spare connection may take to send its request, and how long a connection stays open after `dismiss`."""
QUOTED_BYTES = re.compile(r"[:\s]*(bytearray\(|\bb['\"]).*", re.DOTALL)
"""Matches the request's bytes that aiohttp quotes in a parse error. They are removed, because they may hold a token."""


class Source(Enum):
    """The address at which a connection has arrived."""

    CLIENT = auto()
    OPERATOR = auto()
    ENDPOINT = auto()
    """The address for another protocol, such as SQS (`endpoints.py`)."""
    SHARD = auto()
    """The address to which other nodes relay their clients' requests.

    The relaying node has checked the `Origin` header, and counts the requests and the clients' connections.
    """


class BoundedServer(web.Server):
    """aiohttp's low-level server with a bounded number of connections."""

    def __init__(
        self, handler: Any, respond_to_unparsed: Any, connections_max: int, *, make: Any, **kwargs: Any
    ) -> None:
        """`make` creates a connection from the server and `kwargs`."""
        super().__init__(handler, handler_cancellation=kwargs.pop("handler_cancellation"))
        self._make = make
        self.request_budget: RequestBudget = kwargs.pop("request_budget")
        self._handler_arguments = kwargs
        self.respond_to_unparsed = respond_to_unparsed
        self._free = {False: connections_max, True: OPERATORS_MAX}
        """How many more connections may be opened: under True to the operators' address, under False to all others."""
        self._connections_max = connections_max
        self._spare: dict[ClientConnection, asyncio.TimerHandle] = {}
        """The spare connections that have sent no request yet, oldest first, with the timers that close them."""

    @property
    def is_half_full(self) -> bool:
        return 2 * self._free[False] < self._connections_max

    def __call__(self) -> RequestHandler:
        """Creates the handler of a new connection."""
        return cast(RequestHandler, self._make(self, **self._handler_arguments))

    def operators_connection(self) -> RequestHandler:
        """Creates the handler of a new connection to the operators' address."""
        connection = cast(ClientConnection, self())
        connection.source = Source.OPERATOR
        return connection

    def connection_of(self, make: Any) -> RequestHandler:
        """Creates the handler of a new connection with the given factory instead of the server's own."""
        return cast(RequestHandler, make(self, **self._handler_arguments))

    def made(self, connection: ClientConnection) -> None:
        """Counts a new connection, or marks it as spare if the limit is reached."""
        if self._free[connection.source is Source.OPERATOR] > 0:
            self._free[connection.source is Source.OPERATOR] -= 1
            return
        connection.is_spare = True
        if len(self._spare) >= SPARE_PLACES:
            oldest = next(iter(self._spare))
            self.asked(oldest)
            oldest.force_close()
        loop = asyncio.get_running_loop()
        self._spare[connection] = loop.call_later(SPARE_SECONDS, connection.force_close)

    def asked(self, connection: ClientConnection) -> None:
        """Cancels the time limit of a spare connection, because its request arrived or it is closing."""
        timer = self._spare.pop(connection, None)
        if timer is not None:
            timer.cancel()

    def lost(self, connection: ClientConnection) -> None:
        """Frees the slot of a closed connection."""
        if connection.is_spare:
            self.asked(connection)
        else:
            self._free[connection.source is Source.OPERATOR] += 1


class ClientConnection(RequestHandler):
    """A client connection that reports its start, first request and end to its server."""

    __slots__ = (
        "_bounded",
        "_closing",
        "_dismissal",
        "has_tls",
        "hop",
        "is_half_closed",
        "is_spare",
        "is_stale",
        "is_writing",
        "needs_open_client",
        "on_lost",
        "owner",
        "source",
        "usage",
        "wait",
    )

    def __init__(self, server: BoundedServer, **kwargs: Any) -> None:
        super().__init__(server, loop=asyncio.get_running_loop(), **kwargs)
        self._bounded = server
        self.has_tls = False
        self.source = Source.CLIENT
        self.is_spare = False
        """Whether the connection is beyond the limit."""
        self.is_stale = False
        """Whether it was closed because the process woke from a pause. Requests read from it must not start."""
        self.is_writing = False
        """Whether its latest request may change the cluster's state."""
        self.on_lost: Callable[[], None] | None = None
        self.is_half_closed = False
        """Whether the client has closed its sending side."""
        self.needs_open_client = False
        """Whether the current request must end as soon as the client closes its sending side.

        Such a client may be gone. That matters to streams, requests that take messages, and writes after a pause.
        """
        self.usage: Usage | None = None
        """The quota counters of the token whose request is in progress on this connection."""
        self.owner: Usage | None = None
        self.hop: Hop | None = None
        self.wait: Wait | None = None
        """For a request that another node has relayed, `hop` is its metadata and `wait` the state of its long poll."""
        self._dismissal: asyncio.TimerHandle | None = None
        self._closing: Callable[[], object] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.has_tls = transport.get_extra_info("ssl_object") is not None
        # Writing pauses as soon as a byte has to wait, so that every unread response is counted.
        cast(asyncio.Transport, transport).set_write_buffer_limits(high=1, low=0)
        self._bounded.made(self)

    async def start(self) -> None:
        """Serves the connection until it is lost, which cancels this task.

        The cancellation is suppressed to avoid a reference cycle. A cancelled task keeps its exception with the
        traceback, and aiohttp's frame that discards a refused body refers back to the task.
        """
        with suppress(asyncio.CancelledError):
            await super().start()

    @property
    def address(self) -> str:
        """The client's IP address."""
        transport = self.transport
        peer = None if transport is None else transport.get_extra_info("peername")
        return "" if peer is None else str(peer[0])

    @property
    def is_for_endpoint(self) -> bool:
        """Whether the current request uses another protocol, such as SQS, instead of the native API."""
        return self.source is Source.ENDPOINT or (self.hop is not None and self.hop.signer is not None)

    def has_client_closed(self) -> bool:
        """Returns whether the client has closed its sending side, even if the loop has not read that far yet.

        A client may have given up while the node was paused or busy. Messages pulled for it would then never arrive.
        """
        if self._closing is None:
            connected = None if self.transport is None else self.transport.get_extra_info("socket")
            if connected is None or connected.fileno() < 0:
                return self.is_half_closed
            self._closing = watch_for_close(connected.fileno())
        return self.is_half_closed or bool(self._closing())

    def silence_ms(self) -> int:
        """Returns how long ago the kernel received the client's last byte, or 0 if that is unknown."""
        connected = None if self.transport is None else self.transport.get_extra_info("socket")
        return 0 if connected is None or connected.fileno() < 0 else silence_ms(connected)

    def drop(self) -> None:
        """Closes the connection, which cancels its request, and lets no request start that was already read."""
        self.is_stale = True
        if self.transport is not None:
            self.transport.abort()  # An orderly close may wait for the client, and so would the cancellation.
        self.force_close()

    async def drained(self) -> None:
        """Returns when the client has read enough to be written to. Raises: ConnectionError when it is gone."""
        await self._drain_helper()

    def has_asked(self) -> None:
        """Tells the server that this spare connection has sent its request, which cancels its time limit."""
        self._bounded.asked(self)

    def dismiss(self) -> None:
        """Closes the connection after `SPARE_SECONDS`, in case the client keeps it open."""
        if self._dismissal is None:
            self._dismissal = self._loop.call_later(SPARE_SECONDS, self.force_close)

    @property
    def has_request(self) -> bool:
        """Whether a whole request has arrived and its response is not written yet."""
        if self._current_request is not None:
            return self._current_request.content.is_eof()
        return self._waiter is None or self.has_next_request

    @property
    def has_next_request(self) -> bool:
        """Whether aiohttp has parsed a request that it has not begun to handle."""
        return bool(self._messages)

    def eof_received(self) -> bool:  # type: ignore[override]  # aiohttp's returns None, which closes the transport.
        """Keeps a connection open for its response after the client has closed its sending side (RFC 9112, 9.6).

        Such a client can't be told from one that is gone. So the connection stays open only briefly, and not at all for
        a request that takes messages. asyncio cannot keep a TLS connection half open.
        """
        if self.transport is None or self.has_tls or self.needs_open_client or not self.has_request:
            return False
        self.is_half_closed = True
        self.dismiss()
        return True

    def connection_lost(self, exc: BaseException | None) -> None:
        if self._dismissal is not None:
            self._dismissal.cancel()
        if self.on_lost is not None:
            self.on_lost()
        disown(self)
        self._bounded.lost(self)
        super().connection_lost(exc)

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Responds with problem+json, like every other error, to a request that the parser refused."""
        if exc is not None and status >= 500:  # noqa: PLR2004
            log.error("connection_failed", exc_info=exc)
        reason = QUOTED_BYTES.sub("", message or str(exc))
        if isinstance(exc, LineTooLong):
            reason += "; the settings header_bytes_max and request_line_bytes_max raise this limit"
        return cast(web.StreamResponse, self._bounded.respond_to_unparsed(request, status, reason))
