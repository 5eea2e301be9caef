"""Measures and limits the memory of a node, and provides clients that make it hold bytes."""

import asyncio
import os
import re
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.cluster.support.waiting import DEADLINE_SECONDS

MB = 1_000_000
SOCKET_BUFFER_BYTES = 4096
SENDERS_MAX = 64


class Memory:
    """The memory of a running node, from the moment at which this object is made."""

    def __init__(self, node):
        self._process = Path(f"/proc/{node.process.pid}")
        (self._process / "clear_refs").write_text("5")  # This resets the peak.
        self._before = self._status("VmRSS")

    def _status(self, name):
        return int(re.search(rf"{name}:\s+(\d+) kB", (self._process / "status").read_text())[1]) * 1024

    @property
    def peak_bytes(self):
        return self._status("VmHWM")

    @property
    def growth_bytes(self):
        """Returns the peak memory minus the node's memory at the start."""
        return self.peak_bytes - self._before


def unsent_bytes(port):
    """Returns what the kernel holds for the clients of a port. A container's memory limit counts it."""
    rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:])
    return sum(int(row[4].partition(":")[0], 16) for row in rows if int(row[1].partition(":")[2], 16) == port)


@contextmanager
def memory_cap(bytes_max):
    """Yields a command prefix that runs a node in a cgroup with this limit, or [] if no cgroup can be made.

    The cgroup lies below that of the tests, so their own limits still apply. Its processes must end within the block.
    """
    rows = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    own = {controllers: path.lstrip("/") for _, controllers, path in rows}
    if "memory" in own:
        parent, limit = Path("/sys/fs/cgroup/memory", own["memory"]), "memory.limit_in_bytes"
        swap = "memory.memsw.limit_in_bytes", bytes_max
    else:
        parent, limit, swap = Path("/sys/fs/cgroup", own.get("", "")), "memory.max", ("memory.swap.max", 0)
    group = parent / f"falconq-test-{os.getpid()}"
    with suppress(OSError):
        group.mkdir()
    try:
        if not (group / limit).exists():
            yield []
            return
        for name, value in ((limit, bytes_max), swap):
            if (group / name).exists():
                (group / name).write_text(str(value))
        yield ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(group / "cgroup.procs")]
    finally:
        if group.exists():
            group.rmdir()


class Crowd:
    """Clients with small receive buffers that send their bytes, and then neither send nor read until they are asked."""

    def __init__(self, tls=None):
        self._tls = tls
        self._sockets = []

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for client in self._sockets:
            client.close()

    async def send(self, port, data, count):
        """Returns the sockets once each has sent all its bytes, or was disconnected."""
        return await asyncio.to_thread(self._send, port, data, count)

    def _send(self, port, data, count):
        with ThreadPoolExecutor(SENDERS_MAX) as threads:
            clients = list(threads.map(self._connect, [port] * count))
            list(threads.map(_send_all, clients, [data] * count))
        return clients

    def _connect(self, port):
        client = socket.socket()
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, SOCKET_BUFFER_BYTES)
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        client.settimeout(DEADLINE_SECONDS)
        if self._tls is not None:
            client = self._tls.wrap_socket(client, server_hostname="127.0.0.1")
        self._sockets.append(client)
        client.connect(("127.0.0.1", port))
        return client


def _send_all(client, data):
    with suppress(ConnectionError, ssl.SSLError):  # The node may close the connection.
        client.sendall(data)


async def first_bytes(clients):
    """Waits until each client gets a response or is disconnected, and returns what each reads first."""

    def read(client):
        with suppress(ConnectionError, ssl.SSLError):
            return client.recv(2048)
        return b""

    return await asyncio.to_thread(lambda: [read(client) for client in clients])
