"""The lane serves ordinary requests to the busiest routes without aiohttp's parser and request objects.

Rules:
- It uses the same handlers and checks as aiohttp. A differential test verifies that both respond with the same bytes.
- A request is passed to aiohttp, byte for byte, if it is for another route, if its body arrives slowly, or if the
  lane's parser (`Heads`) does not accept it.
- A connection serves one request at a time. Bytes that arrive meanwhile wait.
- While the work budget is spent, a request waits as bytes, as if its socket had not been read yet.
"""

import asyncio
from collections.abc import Callable
from enum import IntEnum
from typing import Any, Protocol

from falconq_cluster.server.broker.api.work_budget import WorkBudget
from falconq_cluster.server.gateway.http.budgeted import HEAD_END, BudgetedConnection
from falconq_cluster.server.gateway.http.connections import BoundedServer, ClientConnection, Source
from falconq_cluster.server.gateway.http.heads import HEAD_BYTES_MAX, Head, Heads
from falconq_cluster.server.gateway.http.request_budget import UNCOUNTED_BYTES
from falconq_cluster.server.gateway.http.routing import Request

BODY_WAIT_SECONDS = 1.0
"""The lane waits this long for a whole body, including any time in which reading is paused for lack of memory.

It then passes the request to aiohttp, which enforces the request timeout.
"""
LARGE_READ_BYTES = 65_536
LATER_BYTES_MAX = 65_536
"""If a client pipelines more bytes than this, its socket is not read until the current response has been written."""


class Work(Protocol):
    """The task or proposal that serves a request. It is cancelled when the client disconnects."""

    def cancel(self) -> object: ...


class LaneRequest(Request):
    """A request that the lane has parsed."""

    __slots__ = ("_body", "_head")
    has_whole_body = True

    def __init__(self, connection: ClientConnection, head: Head, body: bytes, started_ns: int, timeout_ms: int) -> None:
        super().__init__(
            connection, head.method, head.route, head.variables, head.query, head.headers, started_ns, timeout_ms
        )
        self._head, self._body = head, body

    @property
    def raw_path(self) -> str:
        return self._head.raw.split(b" ", 2)[1].partition(b"?")[0].decode()

    @property
    def raw_headers(self) -> list[tuple[bytes, bytes]]:
        return [(name.encode(), value.encode()) for name, value in self._head.headers.items()]

    async def body(self) -> bytes:
        return self._body


class Lane:
    """The state that all connections of a node share."""

    def __init__(
        self,
        heads: Heads,
        work: WorkBudget,
        *,
        takes: Callable[[Head], bool],
        serve: Callable[[LaneConnection, Head, bytes], Work],
        gone: Callable[[LaneConnection], None],
    ) -> None:
        """`serve` starts the work on a request. That work ends by calling `LaneConnection.responded`."""
        self.heads = heads
        self.work = work
        self.takes = takes
        self.serve = serve
        self.gone = gone
        """This is called when a client disconnects before its response. No response is written then."""


class _State(IntEnum):
    IDLE = 0
    BODY = 1
    """A head was read, and its body is still arriving."""
    SERVING = 2
    LENT = 3
    """aiohttp serves one request, and then the lane takes the connection back."""
    LEFT = 4
    """aiohttp keeps the connection until it closes."""


_IDLE, _SERVING = _State.IDLE, _State.SERVING
"""These aliases save every request the slow lookup of enum members."""


class LaneConnection(BudgetedConnection):
    """A client connection whose ordinary requests the lane serves."""

    __slots__ = ("_data", "_lane", "_later", "_missing", "_state", "_timer", "_work")

    def __init__(self, server: BoundedServer, lane: Lane, **kwargs: Any) -> None:
        super().__init__(server, **kwargs)
        self._lane = lane
        self._state = _IDLE
        self._data: list[bytes] = []
        """The chunks received so far of a request whose body is still arriving."""
        self._missing = 0
        """The number of bytes that the arriving body still lacks."""
        self._later = bytearray()
        self._work: Work | None = None
        self._timer: asyncio.TimerHandle | None = None

    def use_for_endpoint(self, lane: Lane) -> None:
        """Assigns the connection to another protocol, such as SQS, whose lane has other routes."""
        self.source, self._lane = Source.ENDPOINT, lane

    def data_received(self, data: bytes) -> None:
        if len(data) < LARGE_READ_BYTES:
            self._received(data)
            return
        work = self._lane.work
        began_ns = work.now_ns()
        self._received(data)
        work.spend(began_ns)
        # Pause once the work budget is spent. Otherwise the loop would keep reading while this socket has bytes.
        if work.is_spent and self.transport is not None and self.transport.is_reading():
            self.transport.pause_reading()
            work.defer("bodies", self.take_turn)

    def _received(self, data: bytes) -> None:
        self._request_bytes += len(data)
        if (self._request_bytes > UNCOUNTED_BYTES or self.is_refused) and not self._admits(data):
            return
        state = self._state
        if not data:
            self._parse(data)  # aiohttp calls this itself whenever it has read a body, and no request has arrived.
        elif state is _IDLE:
            self._begin(data)
        elif state is _SERVING:
            self._keep(data)
        elif state is _State.BODY:
            self._data.append(data)
            self._missing -= len(data)
            if self._missing <= 0:
                self._begin(self._end_body())
        else:
            self._state = _State.LEFT  # The client pipelines, so aiohttp must keep the order.
            self._parse(data)

    def _begin(self, data: bytes) -> None:
        """Handles the bytes with which a request begins."""
        end = data.find(HEAD_END, 0, HEAD_BYTES_MAX) + 4
        head = self._lane.heads.read(data[:end]) if end > 3 and not self.is_spare else None  # noqa: PLR2004
        if head is None or self.writing_paused:
            self._leave(data)
            return
        work = self._lane.work
        if work.is_spent and len(data) >= end + head.body_bytes:
            self._state = _SERVING
            self._keep(data)
            work.defer(head.operation.id, self._begin_kept)
        else:
            began_ns = work.now_ns()
            self._hand_over(head, data, end)
            work.spend(began_ns)

    def _begin_kept(self) -> None:
        """Begins the request that has waited for the work budget, unless its client is gone."""
        if self._state is _SERVING:
            self._state = _IDLE
            self._begin(self._take_later())

    def _hand_over(self, head: Head, data: bytes, end: int) -> None:
        """Passes a request to aiohttp or to the lane's handler. Its head ends at `end`."""
        size = end + head.body_bytes
        if not self._lane.takes(head):
            self._state = _State.LENT if len(data) == size else _State.LEFT
            self._parse(data)
        elif len(data) < size:
            self._await_body(data, size)
        elif self._tls_bytes > self._kept_bytes and not self.may_stay_open():
            self._leave(data)  # The connection must close after the response, which is left to aiohttp.
        else:
            self._state = _SERVING
            if len(data) > size:
                self._keep(data[size:])
            self._work = self._lane.serve(self, head, data[end:size])

    def _leave(self, data: bytes) -> None:
        self._state = _State.LEFT
        self._parse(data)

    def _await_body(self, data: bytes, size: int) -> None:
        self._state, self._is_counted = _State.BODY, True
        self._data, self._missing = [data], size - len(data)
        self._timer = self._loop.call_later(BODY_WAIT_SECONDS, self.let_go)
        if not self._budget.expect(self, size) and self.transport is not None:
            self.transport.pause_reading()

    def _end_body(self) -> bytes:
        """Stops waiting for a body, and returns what has arrived of its request."""
        data = b"".join(self._data)
        self._data = []
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        return data

    def _keep(self, data: bytes) -> None:
        self._later += data
        if len(self._later) > LATER_BYTES_MAX and self.transport is not None:
            self.transport.pause_reading()

    def _take_later(self) -> bytes:
        data, self._later = bytes(self._later), bytearray()
        if len(data) > LATER_BYTES_MAX and self.transport is not None:
            self.transport.resume_reading()
        return data

    @property
    def has_whole_request(self) -> bool:
        return self._state is _SERVING or super().has_whole_request

    def _parsed_bytes(self, size: int) -> int:
        return super()._parsed_bytes(size) if self._state >= _State.LENT else 0

    def refuse(self, data: bytes = b"") -> None:
        """Drops the arriving request. aiohttp sends the refusal, unless the lane is serving an earlier request."""
        if self._state <= _State.BODY:
            data, self._state = self._end_body() or data, _State.LEFT
            self.take_turn()
        super().refuse(data)

    @property
    def has_later_bytes(self) -> bool:
        """Whether the client has pipelined another request, which `responded` would begin."""
        return bool(self._later)

    def continue_with(self, work: Work) -> None:
        """Replaces the work that serves the current request, so that a disconnect cancels the new work."""
        self._work = work

    def responded(self, *, closes: bool) -> None:
        """Records that the response has been written, and begins the next request."""
        self._work = None
        self.needs_open_client = False
        if closes or self.is_refused:
            self.close()
            if self.transport is not None:
                self.transport.close()  # The transport first sends what was written.
            return
        self._next_keepalive_close_time = self._loop.time() + self._keepalive_timeout
        self._state = _IDLE
        self._request_bytes = 0
        if self._is_counted:
            self._end_request()
        if self._later:
            self._received(self._take_later())
        if self.is_half_closed and not self.has_request:
            self.force_close()

    @property
    def has_request(self) -> bool:
        return self._state is _SERVING or (self._state >= _State.LENT and super().has_request)

    def let_go(self) -> None:
        """Passes a request whose body is still arriving to aiohttp, because it is slow or the node drains."""
        if self._state is _State.BODY:
            self._budget.end_turn(self)
            self.take_turn()
            self._leave(self._end_body())

    def returned(self, *, closes: bool) -> None:
        """Takes the connection back once aiohttp has served its request."""
        super().returned(closes=closes)
        if self._state is _State.LENT and not closes:
            self._state = _IDLE

    def _process_keepalive(self) -> None:
        if self._state in (_SERVING, _State.BODY):
            self._keepalive_handle = self._loop.call_later(self._keepalive_timeout, self._process_keepalive)
        else:
            super()._process_keepalive()

    def connection_lost(self, exc: BaseException | None) -> None:
        self._end_body()
        self._later.clear()
        self._state = _State.LEFT
        work, self._work = self._work, None
        if work is not None:
            work.cancel()
            self._lane.gone(self)
        super().connection_lost(exc)
