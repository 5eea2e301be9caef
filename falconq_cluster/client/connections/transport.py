"""Requests over the standard library's `http.client`, in the caller's thread.

Rules:
- Several threads may use it: a connection belongs to one of them until its answer was read.
- A connection that rested for long is not used again, since its node may be closing it.
"""

from __future__ import annotations

import http.client
import os
import selectors
import socket
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TypeVar
from urllib.parse import urlsplit

from falconq_cluster.client.connections.credentials import Credentials
from falconq_cluster.client.connections.exchange import Broken, Call, Pause, Reply, Send, exchange
from falconq_cluster.client.connections.nodes import Node, Nodes

T = TypeVar("T")

CONNECT_S = 2.0
IDLE_S = 30.0
"""Less than half of what nodes allow."""
FRESH_S = 0.05
"""A connection that was used so recently is used again without a look at it."""
SILENT_S = 30.0
"""An event stream says something every 10 s."""
PART_BYTES = 65_536
FAILED = 400


class Connection:
    """An open connection to a node."""

    def __init__(self, node: Node, credentials: Credentials) -> None:
        """Raises: OSError when the node can't be reached."""
        parts = urlsplit(node.url)
        self._prefix = parts.path
        self._credentials = credentials
        host = parts.hostname or ""
        self._connection: http.client.HTTPConnection
        if parts.scheme == "https":
            self._connection = http.client.HTTPSConnection(host, parts.port, timeout=CONNECT_S, context=credentials.tls)
        else:
            self._connection = http.client.HTTPConnection(host, parts.port, timeout=CONNECT_S)
        self._connection.connect()
        self.socket: socket.socket = self._connection.sock
        # Small requests must not wait for the answer to the last packet.
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.used_at = time.monotonic()
        self.process_id = os.getpid()
        """A forked process inherits the socket, and would read the answers to its parent."""

    def is_usable(self) -> bool:
        """Whether it may carry another request. One that the node has closed would leave the outcome unknown."""
        idle_s = time.monotonic() - self.used_at
        if idle_s >= IDLE_S or self.process_id != os.getpid():
            return False
        if idle_s < FRESH_S:
            return True
        with selectors.DefaultSelector() as selector:
            selector.register(self.socket, selectors.EVENT_READ)
            return not selector.select(0)

    def ask(self, call: Call[T]) -> http.client.HTTPResponse:
        headers = {**self._credentials.headers, **call.headers}
        self._connection.request(call.method, self._prefix + call.target, body=call.body or None, headers=headers)
        return self._connection.getresponse()

    def close(self) -> None:
        self._connection.close()


@dataclass(slots=True)
class OpenStream:
    """An answer whose body is read as it comes."""

    node: Node
    response: http.client.HTTPResponse
    connection: Connection

    def parts(self) -> Iterator[bytes]:
        """Raises: ConnectionError when the connection breaks."""
        try:
            while part := self.response.read1(PART_BYTES):
                yield part
        except (http.client.HTTPException, OSError) as error:
            raise ConnectionError(f"the connection to {self.node.url} broke: {error!r}") from error


class Transport:
    """Connections to all nodes."""

    def __init__(self, nodes: Nodes, credentials: Credentials) -> None:
        self.nodes = nodes
        self.credentials = credentials
        self._idle: dict[Node, deque[Connection]] = {node: deque() for node in nodes.all}

    def ask(self, call: Call[T], timeout_s: float) -> T:
        """The call's result, by whichever node answers. Raises: ProblemError."""
        steps = exchange(call, self.nodes, timeout_s=timeout_s)
        step = next(steps)
        while True:
            result = None
            if isinstance(step, Pause):
                time.sleep(step.seconds)
            else:
                result = self._fetch(step)
            try:
                step = steps.send(result)
            except StopIteration as end:
                return end.value  # type: ignore[no-any-return]  # The generator's result is a T.

    @contextmanager
    def open(self, call: Call[None], timeout_s: float) -> Iterator[OpenStream]:
        """Opens a stream at whichever node answers. Raises: ProblemError."""
        steps = exchange(call, self.nodes, timeout_s=timeout_s)
        step = next(steps)
        opened: OpenStream | None = None
        try:
            while True:
                reply: Reply | Broken | None = None
                if isinstance(step, Pause):
                    time.sleep(step.seconds)
                else:
                    reply, opened = self._begin(step)
                try:
                    step = steps.send(reply)
                except StopIteration:
                    break
            assert opened is not None
            yield opened
        finally:
            if opened is not None:
                opened.response.close()  # After `Connection: close` it holds the socket by itself.
                opened.connection.close()

    def close(self) -> None:
        for idle in self._idle.values():
            while idle:
                idle.pop().close()

    def _connection(self, node: Node) -> Connection:
        """One that rests, or a new one. Raises: OSError."""
        idle = self._idle[node]
        while True:
            try:
                connection = idle.pop()
            except IndexError:
                return Connection(node, self.credentials)
            if connection.is_usable():
                return connection
            connection.close()

    def _fetch(self, send: Send) -> Reply | Broken:
        deadline = time.monotonic() + send.timeout_s
        try:
            connection = self._connection(send.node)
        except OSError as error:
            return _broken(send, error, was_sent=False)
        try:
            connection.socket.settimeout(send.timeout_s)
            response = connection.ask(send.call)
            parts = []
            while part := response.read1(PART_BYTES):
                parts.append(part)
                if response.isclosed():  # Newer Pythons have closed the socket too, after `Connection: close`.
                    break
                connection.socket.settimeout(max(deadline - time.monotonic(), 0.001))
            will_close = response.will_close
            # Else the connection takes its next answer for one too many.
            response.close()
        except (http.client.HTTPException, OSError) as error:
            connection.close()
            return _broken(send, error, was_sent=True)
        if will_close:
            connection.close()
        else:
            connection.used_at = time.monotonic()
            self._idle[send.node].append(connection)
        return Reply(response.status, _headers(response), b"".join(parts))

    def _begin(self, send: Send) -> tuple[Reply | Broken, OpenStream | None]:
        """The head of an answer, with its body only if it is an error."""
        try:
            connection = Connection(send.node, self.credentials)
        except OSError as error:
            return _broken(send, error, was_sent=False), None
        try:
            connection.socket.settimeout(send.timeout_s)
            response = connection.ask(send.call)
            if response.status < FAILED:
                connection.socket.settimeout(SILENT_S)
                return Reply(response.status, _headers(response), b""), OpenStream(send.node, response, connection)
            reply = Reply(response.status, _headers(response), response.read())
        except (http.client.HTTPException, OSError) as error:
            connection.close()
            return _broken(send, error, was_sent=True), None
        connection.close()
        return reply, None


def _headers(response: http.client.HTTPResponse) -> dict[str, str]:
    return {name.lower(): value for name, value in response.getheaders()}


def _broken(send: Send, error: Exception, *, was_sent: bool) -> Broken:
    return Broken(f"{send.node.url} gave no answer to {send.call.method} {send.call.target}: {error!r}", was_sent)
