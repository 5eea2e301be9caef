"""Listening sockets that accept client connections.

Rules:
- A failed accept never closes the listener: without free file descriptors, accepting resumes after a moment.
- One loop iteration accepts a bounded number of connections, so neither new nor connected clients starve.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress

import structlog

from falconq_cluster.server.config.platform import tune_tcp
from falconq_cluster.server.tls import BUFFER_BYTES, TlsReadBuffer

log = structlog.get_logger(__name__)

BACKLOG = 1024
ACCEPTS_PER_TURN = 64
"""One loop iteration accepts this many connections, which takes about 5 ms."""
RETRY_SECONDS = 0.1
HANDSHAKES_MAX = 1024
"""The limit on connections that are being set up. A client may draw out a TLS handshake."""
HANDSHAKE_SECONDS = 10.0
SHUTDOWN_SECONDS = 2.0
UNSENT_BYTES_MAX = 65_536
"""The limit on a socket's unsent bytes in the kernel.

By default the kernel holds up to 4 MB for each client that does not read. None of the node's own limits counts that
memory, but a container's memory limit does.
"""


class ClientListener:
    """Accepts connections until it is closed.

    It replaces asyncio's servers: uvloop's server accepts only one connection per loop iteration, so new clients would
    wait for seconds while the loop is busy.
    """

    def __init__(
        self,
        make_protocol: Callable[[], asyncio.Protocol],
        tls: Callable[[], ssl.SSLContext] | None = None,
        handshake_seconds: float = HANDSHAKE_SECONDS,
    ) -> None:
        """`tls` is called for each connection. Without it, connections are not encrypted."""
        self._make_protocol = make_protocol
        self._tls = tls
        self._handshake_seconds = handshake_seconds
        self._decrypted = memoryview(bytearray(0 if tls is None else BUFFER_BYTES))
        self._sockets: list[socket.socket] = []
        self._handshakes: set[asyncio.Task[None]] = set()
        """The tasks of accepted connections that have no protocol yet."""

    @property
    def port(self) -> int:
        """The port of the first address; for port 0, the one that the system chose."""
        return int(self._sockets[0].getsockname()[1])

    async def open(self, host: str, port: int) -> None:
        """Binds all addresses of the host and starts to accept. Raises: OSError."""
        loop = asyncio.get_running_loop()
        infos = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        try:
            for family, kind, protocol, _, address in dict.fromkeys(infos):
                listening = socket.socket(family, kind, protocol)
                self._sockets.append(listening)
                listening.setblocking(False)
                # A restarted node must get its port even while connections of its previous run linger.
                listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                if family == socket.AF_INET6:
                    listening.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
                tune_tcp(listening, TCP_NOTSENT_LOWAT=UNSENT_BYTES_MAX)
                listening.bind(address)
                listening.listen(BACKLOG)
        except OSError:
            self._close_sockets()
            raise
        self._watch()

    def close(self) -> None:
        """Stops accepting and closes the listening sockets."""
        for listening in self._sockets:
            asyncio.get_running_loop().remove_reader(listening)
        self._close_sockets()

    async def wait_closed(self) -> None:
        """Returns once every accepted connection has its protocol or is closed."""
        if self._handshakes:
            await asyncio.wait(set(self._handshakes))

    def drop_waiting(self) -> int:
        """Closes the connections that are not accepted or not set up yet, and returns their number."""
        count = len(self._handshakes)
        for task in self._handshakes:
            task.cancel()
        for listening in self._sockets:
            with suppress(OSError):
                for _ in range(BACKLOG + 1):
                    listening.accept()[0].close()
                    count += 1
        return count

    def _close_sockets(self) -> None:
        while self._sockets:
            self._sockets.pop().close()

    def _watch(self) -> None:
        for listening in self._sockets:
            asyncio.get_running_loop().add_reader(listening, self._accept_some, listening)

    def _accept_some(self, listening: socket.socket) -> None:
        for _ in range(ACCEPTS_PER_TURN):
            try:
                accepted, _ = listening.accept()
            except BlockingIOError, InterruptedError:
                return
            except ConnectionAbortedError:
                continue
            except OSError as error:
                self._accept_failed(error)
                return
            accepted.setblocking(False)
            if len(self._handshakes) >= HANDSHAKES_MAX:
                accepted.close()
                continue
            task = asyncio.get_running_loop().create_task(self._connect(accepted))
            self._handshakes.add(task)
            task.add_done_callback(self._handshakes.discard)

    async def _connect(self, accepted: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        try:
            if self._tls is None:
                await loop.connect_accepted_socket(self._make_protocol, accepted)
            else:
                await loop.connect_accepted_socket(
                    lambda: TlsReadBuffer(self._make_protocol(), self._decrypted),
                    accepted,
                    ssl=self._tls(),
                    ssl_handshake_timeout=self._handshake_seconds,
                    ssl_shutdown_timeout=SHUTDOWN_SECONDS,
                )
        except OSError as error:
            # The client has already disconnected, or does not speak TLS.
            log.debug("connection_not_begun", reason=str(error))
            accepted.close()

    def _accept_failed(self, error: OSError) -> None:
        """Pauses accepting: the pending connection keeps the socket readable, so retrying at once would spin."""
        loop = asyncio.get_running_loop()
        log.error("accept_failed", reason=str(error), retry_ms=int(RETRY_SECONDS * 1000))
        for listening in self._sockets:
            loop.remove_reader(listening)
        loop.call_later(RETRY_SECONDS, self._watch)  # After `close` there is no socket left to watch.
