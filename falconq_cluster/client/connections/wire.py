"""HTTP/1.1 for both transports, without I/O: it encodes requests, and parses responses with httptools.

Rules:
- A response is complete only when its declared length or its last chunk has arrived (RFC 9112, section 8).
- Redirects are not followed, nothing is compressed, and `HTTPS_PROXY` is not read.
"""

import socket
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any

import httptools

from falconq_cluster import __version__
from falconq_cluster.client.connections.exchange import Actions, Probe, Reply, Send
from falconq_cluster.client.connections.nodes import Node
from falconq_cluster.client.connections.silence import RequestWatch
from falconq_cluster.common import min_release
from falconq_cluster.common.sockets import discard_on_close

CONNECT_S = 2.0
IDLE_S = 30.0
"""An idle connection is reused for this long, which is less than half of what nodes and nginx allow."""
SILENT_S = 30.0
"""A stream counts as broken after this long without a byte. An event stream sends a heartbeat every 10 s."""
PART_BYTES = 65_536
NOTSENT_LOWAT = {"linux": 25, "darwin": 0x201}.get(sys.platform)
"""The number of `TCP_NOTSENT_LOWAT`, whose name is missing in builds of Python for old Linux systems."""
FINAL_STATUS_MIN = 200
RETRANSMITS_AT, RETRANSMITS_MIN = 2, 2
"""The offset of the retransmission count in Linux's `tcp_info`, and the count from which packets count as lost."""
COMMON_HEADERS = f"User-Agent: falconq-python/{__version__}\r\nAccept-Encoding: identity\r\n"
RELEASE_HEADER = f"{min_release.HEADER}: {min_release.RELEASE}\r\n"


def prepare_socket(connected: Any) -> None:
    """Sets the options of a new connection's socket."""
    # Without this option, the last packet of a request could wait for an acknowledgement.
    connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    # The system would otherwise take megabytes at once, and a slow upload would look like a silent node.
    if NOTSENT_LOWAT is not None:
        with suppress(OSError):
            connected.setsockopt(socket.IPPROTO_TCP, NOTSENT_LOWAT, 2 * PART_BYTES)


def _loses_packets(connected: Any) -> bool:
    """Returns whether the system keeps retransmitting. Only Linux tells."""
    if sys.platform == "linux":
        with suppress(OSError, IndexError):
            info: bytes = connected.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, RETRANSMITS_AT + 1)
            return info[RETRANSMITS_AT] >= RETRANSMITS_MIN
    return False


def encode_request(send: Send, identity: Mapping[str, str]) -> bytes:
    """`identity` has the headers of the token. Raises: ValueError for a header value that HTTP cannot carry."""
    node, call = send.node, send.call
    head = f"{call.method} {node.prefix}{call.target} HTTP/1.1\r\nHost: {node.authority}\r\n{COMMON_HEADERS}"
    if not call.target.startswith(min_release.FOR_ANY_RELEASE):
        head += RELEASE_HEADER
    for name, value in {**node.headers, **({} if call.is_anonymous else identity), **call.headers}.items():
        if not str(value).isprintable():
            raise ValueError(f"the header {name} cannot carry {value!r}, which has a control character")
        head += f"{name}: {value}\r\n"
    if call.method != "GET":
        head += f"Content-Length: {len(call.body)}\r\n"
    return f"{head}\r\n".encode() + call.body


def wanted_member(send: Send) -> str | None:
    """Returns the node to which the request's connection must lead, or None if any connection will do."""
    return send.member if isinstance(send, Probe) and not send.node.health.is_proxy else None


class BaseConnection(ABC):
    """What both transports know of an open connection."""

    def __init__(
        self, node: Node, connected: Any, start: Callable[[Actions[None]], None], response: ResponseParser
    ) -> None:
        """`connected` is its socket, and `start` runs probes in the background."""
        self.node = node
        self._connected, self._start = connected, start
        self._stream: Send | None = None
        """The request that has opened a stream on this connection."""
        self.response = response
        self.last_member: str | None = None
        """The node that has last responded on it."""
        self._used_at = 0.0

    @property
    def member(self) -> str | None:
        """The node that gets its next request, if that is known."""
        return None if self.node.health.is_proxy else self.last_member

    def watch(self, send: Send) -> RequestWatch:
        """Returns a `RequestWatch`, which decides when the request in progress gives up on a silent node.

        If the response's headers have arrived, they tell which node has the request.
        """
        member = self.response.head().member or self.member
        is_stream, is_undelivered = self._stream is not None, _loses_packets(self._connected)
        return RequestWatch(
            send, member, self._start, time.monotonic, is_stream=is_stream, is_undelivered=is_undelivered
        )

    @abstractmethod
    def close(self) -> None:
        """Closes the connection at once."""

    def withdraw(self) -> None:
        """Closes the connection of a request that has failed or was cancelled, so that it can't arrive later."""
        discard_on_close(self._connected)
        self.close()

    def heard(self, send: Send, reply: Reply, began_at: float) -> None:
        """Records the response to a request that began at this monotonic time."""
        health, member = self.node.health, reply.member
        if member != self.last_member and member is not None:
            health.is_proxy |= self.last_member is not None
            self.last_member = member
        self._used_at = now = time.monotonic()
        health.heard(member or self.member, now, now - began_at, wait_s=send.call.wait_s, is_probe=not send.addresses)

    def is_worth_keeping(self, send: Send) -> bool:
        """Returns whether the connection goes back to the pool.

        That of a probe which has reached another node than the wanted one does not, since many would fill the pool.
        """
        return self.response.keeps_alive and (bool(send.addresses) or wanted_member(send) in (None, self.last_member))


@lru_cache(maxsize=256)
def _header_name(name: bytes) -> str:
    return name.decode("latin-1").lower()


class ResponseParser:
    """Parses the responses of one connection. The methods that begin with `on_` are called by httptools."""

    def __init__(self) -> None:
        self._parser = httptools.HttpResponseParser(self)
        self._headers: dict[str, str] = {}
        self._parts: list[bytes] = []
        self.status = 0
        """The status of the response, or 0 until its whole head has arrived."""
        self.is_complete = False
        self.keeps_alive = False
        """Whether the connection may carry another request."""

    def begin(self) -> None:
        """Prepares for the response to the next request."""
        self._headers, self._parts, self.status = {}, [], 0
        self.is_complete = self.keeps_alive = False

    def feed(self, data: bytes | memoryview) -> None:
        """Parses received bytes. Empty bytes mean that the connection was closed. Raises: ConnectionError."""
        if not data:
            self.keeps_alive = False
            has_length = "content-length" in self._headers or "transfer-encoding" in self._headers
            if not self.is_complete and (has_length or not self.status):
                raise ConnectionError("the connection was closed before the response was complete")
            self.is_complete = True
            return
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            self.keeps_alive = False
            if not self.is_complete:
                raise ConnectionError(f"the response is not valid HTTP ({error})") from error

    def take_body(self) -> bytes:
        """Returns the part of the body that has arrived since the last call."""
        parts, self._parts = self._parts, []
        return b"".join(parts)

    def head(self) -> Reply:
        """Returns the response without its body."""
        return Reply(self.status, self._headers, b"")

    def reply(self) -> Reply:
        """Returns the complete response."""
        return Reply(self.status, self._headers, self.take_body())

    def on_message_begin(self) -> None:
        if self.is_complete:
            raise ConnectionError("a response arrived without a request")

    def on_header(self, name: bytes, value: bytes) -> None:
        self._headers[_header_name(name)] = value.decode("latin-1")

    def on_headers_complete(self) -> None:
        status = self._parser.get_status_code()
        if status >= FINAL_STATUS_MIN:
            self.status = status
        else:
            self._headers = {}

    def on_body(self, part: bytes) -> None:
        self._parts.append(part)

    def on_message_complete(self) -> None:
        if self.status:
            self.is_complete, self.keeps_alive = True, self._parser.should_keep_alive()
