"""The blocking transport, which sends requests over sockets in the caller's thread.

Rules:
- Several threads may share it. A connection belongs to one of them until the response has been read.
- A connection is reused only by the process that opened it, and only after a complete response.
- When a connection fails, the idle ones to its address are closed, because they have most likely died with it.
- The probes of `silence.py` run in a thread of their own, so that they delay no response.
"""

import math
import os
import socket
import ssl
import sys
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import wait
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial

from falconq_cluster.client.connections.credentials import Credentials, headers_of
from falconq_cluster.client.connections.driving import drive
from falconq_cluster.client.connections.exchange import Actions, Broken, Call, Probe, Reply, Send
from falconq_cluster.client.connections.homes import Homes
from falconq_cluster.client.connections.nodes import Node, Nodes
from falconq_cluster.client.connections.retries import exchange
from falconq_cluster.client.connections.silence import quiet_s
from falconq_cluster.client.connections.slots import MAX_CONNECTIONS, Bound
from falconq_cluster.client.connections.wire import (
    CONNECT_S,
    IDLE_S,
    PART_BYTES,
    SILENT_S,
    BaseConnection,
    ResponseParser,
    encode_request,
    prepare_socket,
    wanted_member,
)

FRESH_S = 0.05
"""A connection that was used this recently is reused without checking whether it is still open."""


class Connection(BaseConnection):
    """An open connection to a node."""

    def __init__(self, send: Send, credentials: Credentials, start: Callable[[Actions[None]], None]) -> None:
        """Raises: OSError if the node cannot be reached."""
        node = send.node
        tls = credentials.tls if node.is_secure else None
        self._socket = socket.create_connection((node.host, node.port), min(CONNECT_S, send.timeout_s, send.connect_s))
        prepare_socket(self._socket)
        if tls is not None:
            self._socket = tls.wrap_socket(self._socket, server_hostname=node.host)
        super().__init__(node, self._socket, start, ResponseParser())
        self._process_id = os.getpid()

    def is_usable(self) -> bool:
        """Whether it may carry another request. If the node has closed it, a request would have an unknown outcome."""
        idle_s = time.monotonic() - self._used_at
        # A forked process inherits the socket, and would read the responses to its parent.
        if idle_s >= IDLE_S or self._process_id != os.getpid():
            return False
        if idle_s < FRESH_S:
            return True
        try:
            self._socket.setblocking(False)
            self._socket.recv(1)
        except OSError as error:
            return isinstance(error, BlockingIOError | ssl.SSLWantReadError)
        return False

    def request(self, send: Send, data: bytes, deadline: float, *, is_stream: bool) -> Reply:
        """Returns the response, or only the head of a stream that has opened. Raises: OSError."""
        response, connected = self.response, self._socket
        response.begin()
        first_s = quiet_s(send)
        # A server that refuses a large body may close the connection early. Its response can still be read.
        with suppress(ConnectionError, ssl.SSLEOFError):
            start = 0
            while start < len(data):
                if start and time.monotonic() >= deadline:
                    raise TimeoutError
                start += self._move(connected.send, data[start : start + PART_BYTES], send, first_s, deadline)
        while True:
            response.feed(self._move(connected.recv, PART_BYTES, send, first_s, deadline))
            if is_stream and (head := response.head()).is_success:
                self._stream = replace(send, timeout_s=SILENT_S)
                return head
            if response.is_complete:
                return response.reply()
            if time.monotonic() >= deadline:
                raise TimeoutError

    def parts(self, *, is_resumable: bool = False) -> Iterator[bytes]:
        """Yields the body of a stream as it arrives. With `is_resumable`, it gives up early on a silent node.

        Raises: ConnectionError if the connection breaks.
        """
        send = self._stream
        assert send is not None
        while True:
            if part := self.response.take_body():
                yield part
            if self.response.is_complete:
                return
            first_s = quiet_s(send, is_stream=True) if is_resumable else math.inf
            try:
                self.response.feed(self._move(self._socket.recv, PART_BYTES, send, first_s, math.inf))
            except OSError as error:
                cause = str(error) or "timed out"
                raise ConnectionError(f"the connection to {self.node.name} broke: {cause}") from error

    def close(self) -> None:
        self._socket.close()

    def _move[A, T](self, operation: Callable[[A], T], argument: A, send: Send, first_s: float, deadline: float) -> T:
        """Sends or receives once, and watches the node if that takes longer than `first_s`. Raises: OSError."""
        moved_at, connected = time.monotonic(), self._socket
        silence_s = max(min(send.timeout_s, deadline - moved_at), 0.001)
        wait_s = min(first_s, silence_s)
        is_last = wait_s == silence_s
        while True:
            if connected.gettimeout() != wait_s:  # Setting it costs a system call.
                connected.settimeout(wait_s)
            try:
                return operation(argument)
            except TimeoutError as error:
                # An error number means that the system has given the connection up.
                if error.errno is not None or is_last:
                    raise
            look_at, ends_at = self.watch(send).look(moved_at), moved_at + silence_s
            wait_s, is_last = max(min(look_at, ends_at) - time.monotonic(), 0.001), look_at >= ends_at


def _has_greenlets_with_real_locks() -> bool:
    """Returns whether only the sockets are patched, so that a wait for a slot would block the slots' holders too."""
    if (gevent := sys.modules.get("gevent.monkey")) and gevent.is_module_patched("socket"):
        return not gevent.is_module_patched("threading")
    eventlet = sys.modules.get("eventlet.patcher")
    return bool(eventlet and eventlet.is_monkey_patched("socket") and not eventlet.is_monkey_patched("thread"))


class Transport:
    """A pool of connections to all nodes."""

    def __init__(
        self, nodes: Nodes, credentials: Credentials, *, direct: bool, max_connections: int = MAX_CONNECTIONS
    ) -> None:
        self.nodes = nodes
        self.homes = Homes(nodes) if direct else None
        self.credentials = credentials
        self._idle: defaultdict[Node, deque[Connection]] = defaultdict(deque)
        self._bounds: defaultdict[int, Bound] = defaultdict(partial(Bound, max_connections, threading.Event))
        """Each process id has its own, because the threads that hold slots at a fork do not run in the child."""
        self._publishes: dict[threading.Lock, tuple[int, int]] = {}
        """Each publish holds a lock while it is on its way. The value is the id of its process and of its thread."""

    def ask[T](self, call: Call[T], timeout_s: float) -> T:
        """Returns the call's result, from whichever node responds. Raises: ProblemError."""
        bound = None if _has_greenlets_with_real_locks() else self._bounds[os.getpid()]
        actions = exchange(call, self.nodes, self.homes, timeout_s=timeout_s, bound=bound)
        if not call.stores_messages:
            return drive(actions, self._send)
        with (lock := threading.Lock()):
            try:
                self._publishes[lock] = os.getpid(), threading.get_ident()
                return drive(actions, self._send)
            finally:
                self._publishes.pop(lock, None)

    def wait_for_publishes(self) -> None:
        """Waits for the publishes that other threads have begun, each of which ends within its timeout.

        A signal handler may call this during a publish of its own thread, which could not end meanwhile.
        """
        for lock, (process_id, thread_id) in self._publishes.copy().items():
            if process_id == os.getpid() and thread_id != threading.get_ident():
                with lock:
                    pass

    @contextmanager
    def open(self, call: Call[None], timeout_s: float) -> Iterator[Connection]:
        """Opens a stream at whichever node responds, and yields its connection. Raises: ProblemError."""
        streams: list[Connection] = []
        try:
            actions = exchange(call, self.nodes, self.homes, timeout_s=timeout_s, seeks_leader=False)
            drive(actions, lambda send: self._send(send, streams))
            yield streams[-1]
        finally:
            for connection in streams:
                connection.close()

    def close(self) -> None:
        for node in list(self._idle):
            self._close_idle(node)

    def _close_idle(self, node: Node) -> None:
        """Closes the idle connections to an address. Those in use are closed when their requests end."""
        _close_all(self._idle.pop(node, deque()))

    def _connect(self, send: Send, idle: deque[Connection]) -> Connection:
        """Returns an idle connection or a new one. Raises: OSError."""
        member = wanted_member(send)
        while connection := _pop(idle) if member is None else _pop_of(idle, member):
            if connection.is_usable():
                return connection
            connection.close()
        return Connection(send, self.credentials, self._start)

    def _start(self, actions: Actions[None]) -> None:
        with suppress(RuntimeError):  # An interpreter that is exiting starts no thread.
            threading.Thread(target=drive, args=(actions, self._probe), name="falconq-probe", daemon=True).start()

    def _probe(self, send: Send) -> Reply | Broken:
        """A probe in the background may outlast `close`, and must then leave no connection behind."""
        return self._send(send, idle=self._idle.get(send.node, deque()))

    def _identity(self, send: Send) -> Mapping[str, str]:
        """Raises: OSError if the token function fails."""
        if send.call.is_anonymous:
            return {}
        if not callable(self.credentials.token):
            return self.credentials.headers
        called = self.credentials.call_function()
        wait([called], send.timeout_s)
        return headers_of(called)

    def _send(
        self, send: Send, streams: list[Connection] | None = None, idle: deque[Connection] | None = None
    ) -> Reply | Broken:
        """Sends one request. With `streams`, a successful response stays open and is added to that list."""
        deadline, idle = time.monotonic() + send.left_s, self._idle[send.node] if idle is None else idle
        is_stream = streams is not None and not isinstance(send, Probe)
        try:
            data = encode_request(send, self._identity(send))
            began_at = time.monotonic()
            connection = self._connect(send, idle)
        except OSError as error:
            return send.broken(error, was_sent=False)
        try:
            reply = connection.request(send, data, deadline, is_stream=is_stream)
        except OSError as error:
            connection.withdraw()
            self._close_idle(send.node)
            return send.broken(error, was_sent=True)
        except BaseException:
            connection.withdraw()
            raise
        connection.heard(send, reply, began_at)
        if streams is not None and is_stream and reply.is_success:
            streams.append(connection)
        elif connection.is_worth_keeping(send):
            idle.append(connection)
            if self._idle.get(send.node) is not idle:  # This pool was closed meanwhile.
                _close_all(idle)
        else:
            connection.close()
        return reply


def _close_all(idle: deque[Connection]) -> None:
    while connection := _pop(idle):
        connection.close()


def _pop_of(idle: deque[Connection], member: str) -> Connection | None:
    """Takes a connection that leads to this node."""
    for connection in idle.copy():
        if connection.last_member == member:
            with suppress(ValueError):  # Another thread has taken it.
                idle.remove(connection)
                return connection
    return None


def _pop(idle: deque[Connection]) -> Connection | None:
    """Takes a connection in one action, because another thread may take the last one at any time."""
    try:
        return idle.pop()
    except IndexError:
        return None
