"""The listening socket for other members.

Rules:
- A failed accept never closes the listener (L7); asyncio's own servers are not used, because uvloop's would.
- Some file descriptors are reserved, so that clients that exhaust the process's limit cannot lock members out. Without
  any left, accepting resumes after a moment.
"""

import asyncio
import contextlib
import errno
import os
import socket
from collections.abc import Callable

import structlog

from falconq_cluster.common.errors import ConfigurationError
from falconq_cluster.server.config.problems import why_not_listening
from falconq_cluster.server.raft.transport.link import split_address

_BACKLOG = 128
_ACCEPTS_PER_TURN = 16
"""Leaves the loop time for other work during a burst of connections."""
_RETRY_SECONDS = 0.1
_REFILL_SECONDS = 1.0

_log = structlog.get_logger(__name__)


class PeerListener:
    """Accepts connections until it is closed."""

    def __init__(self, accepted: Callable[[socket.socket], None], *, reserve_count: int) -> None:
        """`accepted` gets each non-blocking socket, and owns it."""
        self._accepted = accepted
        self._reserve_count = reserve_count
        self._reserve: list[int] = []
        self._socket: socket.socket | None = None
        self._timer: asyncio.TimerHandle | None = None

    @property
    def port(self) -> int:
        """The bound port, also when port 0 was requested. Raises: RuntimeError when closed."""
        if self._socket is None:
            raise RuntimeError("the listener is closed")
        return int(self._socket.getsockname()[1])

    async def open(self, bind_address: str) -> None:
        """Bind the first address of "host:port" (no host: all IPv4 addresses). Raises: ConfigurationError."""
        loop = asyncio.get_running_loop()
        listening: socket.socket | None = None
        try:
            host, port = split_address(bind_address)
            infos = await loop.getaddrinfo(host or "0.0.0.0", port, type=socket.SOCK_STREAM)  # noqa: S104 (see above)  # nosec B104
            family, kind, protocol, _, address = infos[0]
            listening = socket.socket(family, kind, protocol)
            listening.setblocking(False)
            # A restarted node must get its port while its old connections are still closing.
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listening.bind(address)
            listening.listen(_BACKLOG)
        except (OSError, ValueError) as error:
            if listening is not None:
                listening.close()
            raise ConfigurationError(why_not_listening("raft_address", bind_address, error)) from error
        self._socket = listening
        self._refill()
        loop.add_reader(listening, self._readable)

    def close(self) -> None:
        """Stop accepting, and release the reserved descriptors."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket)
            self._socket.close()
            self._socket = None
        while self._reserve:
            os.close(self._reserve.pop())

    def _readable(self) -> None:
        for _ in range(_ACCEPTS_PER_TURN):
            if self._socket is None:
                return
            try:
                accepted, _ = self._socket.accept()
            except BlockingIOError, InterruptedError:
                return
            except ConnectionAbortedError:
                continue
            except OSError as error:
                if error.errno in {errno.EMFILE, errno.ENFILE} and self._reserve:
                    os.close(self._reserve.pop())
                    self._later(_REFILL_SECONDS)
                    continue
                self._accept_failed(error)
                return
            accepted.setblocking(False)
            self._accepted(accepted)

    def _accept_failed(self, error: OSError) -> None:
        """Pause: the connection that could not be accepted keeps the socket readable, which would cause a busy loop."""
        _log.error("peer_accept_failed", reason=str(error), retry_ms=int(_RETRY_SECONDS * 1000))
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._later(_RETRY_SECONDS)

    def _later(self, seconds: float) -> None:
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(seconds, self._resume)

    def _resume(self) -> None:
        self._timer = None
        if self._socket is None:
            return
        self._refill()
        if len(self._reserve) < self._reserve_count:
            self._later(_REFILL_SECONDS)
        asyncio.get_running_loop().add_reader(self._socket, self._readable)

    def _refill(self) -> None:
        with contextlib.suppress(OSError):
            while len(self._reserve) < self._reserve_count:
                self._reserve.append(os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC))
