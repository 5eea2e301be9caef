"""A small HTTP relay on loopback that alters requests and responses as proxies do."""

import socket
import socketserver
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from tests.cluster.support.waiting import DEADLINE_SECONDS

Forward = Callable[[], Iterator[bytes]]
Action = Callable[[Forward], Iterator[bytes]]
"""Yields the bytes for the client. Calling its argument passes the request on, and yields the node's response."""


def respond(status: int, *headers: str, body: bytes = b"", after_forwarding: bool = False) -> Action:
    """Responds in place of the node."""

    def act(forward: Forward) -> Iterator[bytes]:
        if after_forwarding:
            list(forward())
        lines = (f"HTTP/1.1 {status} Relay", *headers, f"Content-Length: {len(body)}", "Connection: close")
        yield "\r\n".join(lines).encode() + b"\r\n\r\n" + body

    return act


def rewrite(change: Callable[[bytes], bytes]) -> Action:
    """Buffers the node's whole response, and sends it changed."""
    return lambda forward: iter([change(b"".join(forward()))])


def cut_at(marker: bytes) -> Action:
    """Passes the response on until these bytes, and closes the connection there."""

    def act(forward: Forward) -> Iterator[bytes]:
        seen = b""
        for part in forward():
            sent, seen = len(seen), seen + part
            yield seen.partition(marker)[0][sent:]
            if marker in seen:
                return

    return act


class Relay(socketserver.ThreadingTCPServer):
    """Applies `actions` to the next requests, one each, and passes later ones on. Each connection has one request."""

    daemon_threads = True

    def __init__(self, node_port: int) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.node_port = node_port
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self.actions: list[Action] = []
        self.heads: list[bytes] = []


class _Handler(socketserver.StreamRequestHandler):
    server: Relay

    def handle(self) -> None:
        lines = list(iter(lambda: self.rfile.readline().rstrip(), b""))
        length = next((int(line[15:]) for line in lines if line.lower().startswith(b"content-length:")), 0)
        head, body = b"\r\n".join([*lines, b"Connection: close\r\n\r\n"]), self.rfile.read(length)

        def forward() -> Iterator[bytes]:
            with socket.create_connection(("127.0.0.1", self.server.node_port), DEADLINE_SECONDS) as node:
                node.sendall(head + body)
                yield from iter(lambda: node.recv(65_536), b"")

        # A client probes whenever a response is slow, which must not use up the action for its next request.
        is_probe = b"/livez HTTP/" in head
        if not is_probe:
            self.server.heads.append(head)
        with suppress(OSError):
            for part in self.server.actions.pop(0)(forward) if self.server.actions and not is_probe else forward():
                self.wfile.write(part)


@contextmanager
def relay(node_port: int) -> Iterator[Relay]:
    with Relay(node_port) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
