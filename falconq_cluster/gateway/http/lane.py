"""The lane serves ordinary requests to the busiest routes without aiohttp's parser and request objects.

Rules:
- It uses the same handlers and checks as aiohttp. A differential test verifies that both respond with the same bytes.
- Other routes, slow bodies and heads that `Heads` does not accept are passed to aiohttp, byte for byte.
- A connection serves one request at a time. Bytes that arrive meanwhile wait.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import Any, Protocol

from falconq_cluster.auth.caller import ANYONE, Caller
from falconq_cluster.gateway.http.connections import BoundedServer, ClientConnection
from falconq_cluster.gateway.http.heads import HEAD_BYTES_MAX, Head, Heads

BODY_WAIT_SECONDS = 1.0
"""A body that takes longer to arrive is left to aiohttp, which enforces the request timeout."""
BODIES_BYTES_MAX = 32 * 1024 * 1024
"""The limit on incomplete bodies, over all connections of the node."""
LATER_BYTES_MAX = 65_536
"""If a client pipelines more than this, it is not read until the current response has been written."""


class Work(Protocol):
    """The task or proposal that serves a request. It is cancelled when the client disconnects."""

    def cancel(self) -> object: ...


class LaneCall:
    """A request of the lane, as handlers see it (`routing.Request`)."""

    __slots__ = ("_body", "_head", "caller", "deadline_ms", "method", "operation", "query", "route")

    def __init__(self, head: Head, body: bytes, *, deadline_ms: int) -> None:
        self._head = head
        self._body = body
        self.method = head.method
        self.route = head.route
        self.operation = head.operation
        self.query = head.query
        self.caller: Caller = ANYONE
        self.deadline_ms = deadline_ms

    @property
    def topic(self) -> str:
        return self._head.variables.get("topic", "")

    def variable(self, name: str) -> str:
        return self._head.variables.get(name, "")

    @property
    def raw_path(self) -> str:
        return self._head.raw.split(b" ", 2)[1].partition(b"?")[0].decode()

    @property
    def raw_headers(self) -> list[tuple[bytes, bytes]]:
        return [(name.encode(), value.encode()) for name, value in self._head.headers.items()]

    def header(self, name: str) -> str | None:
        assert name in self.operation.readable_headers, f"{self.route.pattern} does not declare {name}"
        return self._head.headers.get(name)

    def headers(self, name: str) -> Sequence[str]:
        assert name in self.operation.readable_headers, f"{self.route.pattern} does not declare {name}"
        return self._head.headers.getall(name, ())

    def prefixed_headers(self) -> Sequence[tuple[str, str]]:
        prefix = self.operation.header_prefix
        if not prefix:
            return ()
        named = ((name.lower(), value) for name, value in self._head.headers.items())
        return [(name, value) for name, value in named if name.startswith(prefix)]

    async def body(self) -> bytes:
        return self._body


class Lane:
    """The state that all connections of a node share."""

    def __init__(
        self,
        heads: Heads,
        *,
        takes: Callable[[Head], bool],
        serve: Callable[[LaneConnection, Head, bytes], Work],
        gone: Callable[[LaneConnection], None],
    ) -> None:
        """`serve` starts the work on a request. That work ends by calling `LaneConnection.answered`."""
        self.heads = heads
        self.takes = takes
        self.serve = serve
        self.gone = gone
        """This is called when a client disconnects before its response. No response is written then."""
        self.partial_bytes = 0


class _State(IntEnum):
    IDLE = 0
    BODY = 1
    """A head was read, and its body is still arriving."""
    ANSWERING = 2
    LENT = 3
    """aiohttp serves one request, and then the lane takes the connection back."""
    LEFT = 4
    """aiohttp keeps the connection until it closes."""


class LaneConnection(ClientConnection):
    """A client connection whose ordinary requests the lane serves."""

    __slots__ = ("_data", "_lane", "_later", "_later_bytes", "_missing", "_size", "_state", "_timer", "_work")

    def __init__(self, server: BoundedServer, lane: Lane, **kwargs: Any) -> None:
        super().__init__(server, **kwargs)
        self._lane = lane
        self._state = _State.IDLE
        self._data: list[bytes] = []
        self._size = 0
        """The size of the request whose body is still arriving."""
        self._missing = 0
        """The bytes of that body which have not arrived."""
        self._later: list[bytes] = []
        self._later_bytes = 0
        self._work: Work | None = None
        self._timer: asyncio.TimerHandle | None = None

    def use_for_endpoint(self, lane: Lane) -> None:
        """Makes this a connection to the endpoint's address, whose lane has other routes."""
        self.is_for_endpoint, self._lane = True, lane

    def data_received(self, data: bytes) -> None:
        state = self._state
        if state is _State.IDLE:
            self._begin(data)
        elif state is _State.ANSWERING:
            self._keep(data)
        elif state is _State.BODY:
            self._data.append(data)
            self._missing -= len(data)
            if self._missing <= 0:
                self._begin(self._end_body())
        else:
            self._state = _State.LEFT  # The client pipelines, so aiohttp must keep the order.
            super().data_received(data)

    def _begin(self, data: bytes) -> None:
        """Handles the bytes with which a request begins."""
        end = data.find(b"\r\n\r\n", 0, HEAD_BYTES_MAX) + 4
        head = self._lane.heads.read(data[:end]) if end > 3 and not self.is_spare else None  # noqa: PLR2004
        if head is None or self.writing_paused:
            self._leave(data)
            return
        size = end + head.body_bytes
        if not self._lane.takes(head):
            self._state = _State.LENT if len(data) == size else _State.LEFT
            super().data_received(data)
        elif len(data) >= size:
            self._state = _State.ANSWERING
            if len(data) > size:
                self._keep(data[size:])
            self._work = self._lane.serve(self, head, data[end:size])
        else:
            self._await_body(data, size)

    def _leave(self, data: bytes) -> None:
        self._state = _State.LEFT
        super().data_received(data)

    def _await_body(self, data: bytes, size: int) -> None:
        lane = self._lane
        if lane.partial_bytes + size > BODIES_BYTES_MAX:
            self._leave(data)
            return
        self._state = _State.BODY
        self._data, self._size, self._missing = [data], size, size - len(data)
        lane.partial_bytes += size
        self._timer = self._loop.call_later(BODY_WAIT_SECONDS, lambda: self._leave(self._end_body()))

    def _end_body(self) -> bytes:
        """Stops waiting for a body, and returns what has arrived of its request."""
        data = b"".join(self._data)
        self._data = []
        self._lane.partial_bytes -= self._size
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        return data

    def _keep(self, data: bytes) -> None:
        self._later.append(data)
        self._later_bytes += len(data)
        if self._later_bytes > LATER_BYTES_MAX and self.transport is not None:
            self.transport.pause_reading()

    def continue_with(self, work: Work) -> None:
        """Passes the request in progress to other work."""
        self._work = work

    def answered(self, *, closes: bool) -> None:
        """Records that the response has been written, and begins the next request."""
        self._work = None
        self.needs_open_client = False
        if closes:
            self.close()
            if self.transport is not None:
                self.transport.close()  # The transport first sends what was written.
            return
        self._next_keepalive_close_time = self._loop.time() + self._keepalive_timeout
        self._state = _State.IDLE
        if self._later:
            data = b"".join(self._later)
            if self._later_bytes > LATER_BYTES_MAX and self.transport is not None:
                self.transport.resume_reading()
            self._later, self._later_bytes = [], 0
            self.data_received(data)
        if self.is_half_closed and not self.has_request:
            self.force_close()

    @property
    def has_request(self) -> bool:
        return self._state is _State.ANSWERING or (self._state >= _State.LENT and super().has_request)

    def let_go(self) -> None:
        """Passes a request whose body is still arriving to aiohttp, which completes it while the node drains."""
        if self._state is _State.BODY:
            self._leave(self._end_body())

    def returned(self) -> None:
        """Takes the connection back once aiohttp has served its request."""
        if self._state is _State.LENT:
            self._state = _State.IDLE

    def _process_keepalive(self) -> None:
        if self._state in (_State.ANSWERING, _State.BODY):
            self._keepalive_handle = self._loop.call_later(self._keepalive_timeout, self._process_keepalive)
        else:
            super()._process_keepalive()

    def connection_lost(self, exc: BaseException | None) -> None:
        if self._state is _State.BODY:
            self._end_body()
        self._state = _State.LEFT
        work, self._work = self._work, None
        if work is not None:
            work.cancel()
            self._lane.gone(self)
        super().connection_lost(exc)
