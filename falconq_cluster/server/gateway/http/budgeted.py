"""Counts a connection's memory toward the node's budget for requests, and drops a request that does not fit.

Rules:
- The rest of a refused request is never passed on, and no handler sees a partial body. The handler responds with 429.
- If the request line and headers (the head) are incomplete, there is no handler yet, so the connection is closed.
- After a refusal, further bytes are dropped, and the connection closes after the next response.
- Buffers that outlive a request count too. If there is no room to keep them, the response closes the connection.
"""

import asyncio
from contextlib import suppress
from typing import Any

from aiohttp import StreamReader
from aiohttp.http import RawRequestMessage

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.gateway.http.connections import BoundedServer, ClientConnection
from falconq_cluster.server.gateway.http.heads import HEAD_BYTES_MAX
from falconq_cluster.server.gateway.http.request_budget import UNCOUNTED_BYTES
from falconq_cluster.server.tls import BUFFER_BYTES, READ_COPIES

HEAD_COPIES = 3
"""A request's head takes up to this many times its size in memory.

aiohttp keeps it both as bytes and as text, and text may take two bytes for each character.
"""
HEADER_BYTES = 256
"""The memory that the Python objects of one parsed header take."""
HEAD_END = b"\r\n\r\n"


class BudgetedConnection(ClientConnection):
    """A client connection whose requests count toward `request_buffer_bytes_max`."""

    __slots__ = (
        "_budget",
        "_dropped_body",
        "_head_bytes",
        "_is_at_blank_line",
        "_is_counted",
        "_kept_bytes",
        "_request_bytes",
        "_tls_bytes",
        "_unanswered",
        "body_timeout",
        "is_refused",
    )

    def __init__(self, server: BoundedServer, **kwargs: Any) -> None:
        super().__init__(server, **kwargs)
        self._budget = server.request_budget
        self._request_bytes = 0
        """The number of bytes received for requests that have no response yet."""
        self._tls_bytes = 0
        """The size of the TLS layer's read buffers, which grow with the largest read and never shrink."""
        self._head_bytes = 0
        """The memory of the last request's head if that was large. aiohttp keeps a head until it parses the next."""
        self._kept_bytes = 0
        """The bytes that the budget has allowed this connection to keep between requests."""
        self._is_counted = False
        """Whether the current request counts toward the budget."""
        self._unanswered: list[tuple[object, StreamReader]] = []
        """The head and the body of each request that aiohttp has parsed and not answered, oldest first."""
        self._dropped_body: StreamReader | None = None
        """A body that is still arriving although its request has been answered. aiohttp discards its bytes."""
        self._is_at_blank_line = False
        self.is_refused = False
        self.body_timeout: asyncio.Timeout | None = None
        """The timeout of a handler's wait for the body, or None while no handler waits."""

    @property
    def has_whole_request(self) -> bool:
        """Whether the oldest unanswered request has arrived in full."""
        return bool(self._unanswered) and self._unanswered[0][1].is_eof()

    # Counting.

    def _admits(self, data: bytes) -> bool:
        """Counts newly received bytes toward the budget, and returns whether to process them.

        If they don't fit, the request is refused.

        `_request_bytes` must already include `data`.
        """
        if not data:
            return not self.is_refused  # aiohttp passes empty data to resume its parser.
        if self.has_tls and len(data) > UNCOUNTED_BYTES:
            self._tls_bytes = max(self._tls_bytes, READ_COPIES * min(len(data), BUFFER_BYTES))
        self._is_counted = True
        if self.is_refused:
            self._request_bytes -= len(data)
            self._report_refused()
            return False
        self._report(unparsed_bytes=len(data))
        if self._dropped_body is not None or self._budget.make_room(self, self._request_bytes):
            return True
        self._request_bytes -= len(data)
        self.refuse(data)
        return False

    def _parse(self, data: bytes) -> None:
        """Passes bytes to aiohttp."""
        queued_count, dropped = len(self._messages), self._dropped_body
        dropped_bytes = 0 if dropped is None else dropped.total_bytes
        super().data_received(data)
        self._unanswered += [self._messages[index] for index in range(queued_count, len(self._messages))]
        if dropped is not None and dropped.is_eof():
            self._request_bytes, self._dropped_body = max(len(data) + dropped_bytes - dropped.total_bytes, 0), None
        elif dropped is not None:
            self._request_bytes = 0
        if not data:
            return
        self._is_at_blank_line = data.endswith(HEAD_END)
        if self._is_counted or len(self._unanswered) > 1:
            self._is_counted = True
            self._report()
            is_costly = not self.is_refused and self._budget.is_overdrawn and self._holds_much()
            if is_costly and not self._budget.make_room(self, self._request_bytes):
                self.refuse()

    def _holds_much(self) -> bool:
        return self._request_bytes > UNCOUNTED_BYTES or len(self._unanswered) > 1 or self._tls_bytes > self._kept_bytes

    def _report(self, unparsed_bytes: int = 0) -> None:
        parsed_bytes = self._parsed_bytes(self._request_bytes - unparsed_bytes)
        self._budget.hold(self, self._request_bytes + parsed_bytes + self._tls_bytes + self._head_bytes)

    def _parsed_bytes(self, size: int) -> int:
        """Estimates the extra memory that aiohttp uses after parsing `size` bytes, beyond those bytes themselves."""
        head_bytes = max(size - sum(body.total_bytes for _, body in self._unanswered), 0)
        return (HEAD_COPIES - 1) * head_bytes + HEADER_BYTES * sum(len(_headers(head)) for head, _ in self._unanswered)

    # Refusing.

    def refuse(self, data: bytes = b"") -> None:
        """Drops the request that is arriving. `data` holds its bytes that were not yet passed to aiohttp."""
        self.is_refused = True
        self._budget.end(self)
        if not self.has_whole_request:
            end = data.find(HEAD_END, 0, UNCOUNTED_BYTES if self._budget.is_overdrawn else HEAD_BYTES_MAX)
            if end >= 0 and not self._unanswered:
                self._parse(data[: end + len(HEAD_END)])
            self._drop_body()
        self._report_refused()

    def _drop_body(self) -> None:
        self._request_bytes = 0
        if not self._unanswered:
            if self._dropped_body is None:
                self._abort()
            return
        head, body = self._unanswered[0]
        self._head_bytes = _memory_of(head)
        _empty(body)
        if self.body_timeout is not None and not self.body_timeout.expired():
            self.body_timeout.reschedule(0)

    def _report_refused(self) -> None:
        if (self._tls_bytes or self._head_bytes) and self._budget.is_overdrawn and not self.has_whole_request:
            self._abort()
        self._report()

    def _abort(self) -> None:
        if self.transport is not None:
            self.transport.abort()
        self._request_bytes = self._tls_bytes = self._head_bytes = 0

    def check_not_refused(self) -> None:
        """Raises: overloaded if the rest of the arriving body is being dropped."""
        if self.is_refused:
            text = f"requests fill the {self._budget.bytes_max} bytes of this node's request_buffer_bytes_max"
            raise FalconQError("overloaded", f"{text}; nothing was done, so retry shortly, or use another node")

    # Responding.

    def may_stay_open(self) -> bool:
        """Returns whether the connection may outlive the response to its oldest request."""
        if self._unanswered and (self._is_counted or self._head_bytes):
            self._head_bytes, self._is_counted = _memory_of(self._unanswered[0][0]), True
        wanted = self._tls_bytes + self._head_bytes
        if self.is_refused or not self._budget.keep(wanted - self._kept_bytes):
            return False
        self._kept_bytes = wanted
        return True

    def returned(self, *, closes: bool) -> None:
        """This is called when the response to a request that aiohttp parsed has been written."""
        if not self._unanswered:
            return  # The connection is closed.
        head, body = self._unanswered.pop(0)
        if closes and self._is_counted:
            self._head_bytes = _memory_of(head)
        if not body.is_eof():
            self._request_bytes, self._dropped_body = 0, body
        elif self._is_counted:
            self._request_bytes = max(self._request_bytes - _size_of(head) - body.total_bytes, 0)
        # With no request left, the bytes that still count are only white space and chunk sizes, so forget them. The
        # exception is a large remainder that may be the beginning of the next request's head.
        if not self._unanswered and (self._request_bytes <= UNCOUNTED_BYTES or self._is_at_blank_line):
            self._request_bytes = 0
        if self._is_counted:
            _empty(body)  # aiohttp would keep a body that nobody has read until the next request.
            self._end_request()

    def _end_request(self) -> None:
        self._is_counted = bool(self._request_bytes)
        self._budget.end(self)
        self._report()

    def take_turn(self) -> None:
        if self.transport is not None:
            self.transport.resume_reading()

    def connection_lost(self, exc: BaseException | None) -> None:
        self._budget.end(self)
        self._budget.hold(self, 0)
        self._budget.keep(-self._kept_bytes)
        self._request_bytes = self._tls_bytes = self._head_bytes = self._kept_bytes = 0
        self._is_counted, self.is_refused, self._dropped_body = False, True, None
        # The parsed requests refer back to the connection. Clear them, or only the garbage collector could free them.
        self._unanswered.clear()
        self._messages.clear()
        super().connection_lost(exc)


def _empty(body: StreamReader) -> None:
    if body.exception() is None:
        with suppress(RuntimeError):  # aiohttp raises this if a handler waits for data, so none is buffered.
            body.read_nowait()


def _headers(head: object) -> tuple[tuple[bytes, bytes], ...]:
    """Returns the raw headers, or () for an invalid request, whose head aiohttp replaces with an error."""
    return head.raw_headers if isinstance(head, RawRequestMessage) else ()


def _size_of(head: object) -> int:
    """Returns the least number of bytes with which this head can have arrived."""
    target = head.path if isinstance(head, RawRequestMessage) else ""
    line_bytes = len(target) + len("GET  HTTP/1.1") + len(HEAD_END)
    return line_bytes + sum(len(name) + len(value) + len(":\r\n") for name, value in _headers(head))


def _memory_of(head: object) -> int:
    """Returns the bytes that a parsed head counts toward the budget. A head up to `UNCOUNTED_BYTES` counts 0."""
    size = _size_of(head)
    return HEAD_COPIES * size if size > UNCOUNTED_BYTES else 0
