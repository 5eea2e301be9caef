"""A link between a worker and a node on loopback. It can be slow, refuse requests, and count them."""

import json
import re
import socket
import socketserver
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

PART_BYTES = 8_192


def refusal(code: str, status: int) -> bytes:
    """Returns a node's response with this error, which asks for a longer pause than any test lasts."""
    problem = {"code": code, "status": status, "detail": f"the link says {code}", "retryable": True}
    body = json.dumps({"type": f"urn:falconq:problem:{code}", **problem})
    head = f"HTTP/1.1 {status} Refused\r\nFalconQ-Node: n1\r\nRetry-After: 3600\r\nConnection: close\r\n"
    return f"{head}Content-Type: application/problem+json\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()


def of_proxy(status: int, *headers: str) -> bytes:
    """Returns a response that no node has sent."""
    head = [f"HTTP/1.1 {status} Proxy", "Connection: close", "Content-Length: 7", *headers]
    return "\r\n".join([*head, "", "no node"]).encode()


class Link(socketserver.ThreadingTCPServer):
    """All connections share the rate of each direction."""

    daemon_threads = True
    request_queue_size = 1024  # A worker opens a connection for each forward, and the default drops all but five.

    def __init__(self, node_port: int, bits_per_second: float | None) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        # Without a fixed size, the system's buffer grows to megabytes and takes a whole upload at full speed.
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8 * PART_BYTES)
        self.node_port, self.bits_per_second = node_port, bits_per_second
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self.pull_counts: list[int] = []
        self.pull_waits_ms: list[int] = []
        self.forward_sizes: list[int] = []
        self.extension_count = self.lookup_count = self.job_lookup_count = 0
        self.refusal: bytes | None = None
        """The response that all requests get instead of the node's."""
        self.forward_refusal: bytes | None = None
        """The response that forwards get instead of the node's."""
        self.forward_bytes_max = 0
        """A forward whose body is smaller passes all the same."""
        self.pause_delay_s = 0.0
        """How long a request that asks for a pause is held up, while other requests pass."""
        self.loses_delivery = False
        """If this is set, the next response with a job is lost, and an outage begins."""
        self.holds_delivery = False
        """If this is set, the next response with a job never arrives, although its connection stays open."""
        self.up, self.down = threading.Lock(), threading.Lock()

    def carry(self, source: socket.socket, target: socket.socket, direction: threading.Lock) -> None:
        with suppress(OSError):
            while part := source.recv(PART_BYTES):
                if direction is self.up and (response := self._inspect(part)) is not None:
                    source.sendall(response)
                    while source.recv(PART_BYTES):
                        pass
                    break
                if direction is self.down and self.loses_delivery and b'"m0"' in part:
                    self.loses_delivery, self.refusal = False, refusal("no_leader", 503)
                    break
                if direction is self.down and self.holds_delivery and b'"m0"' in part:
                    self.holds_delivery = False
                    continue
                if direction is self.up and b'"pause":' in part:
                    time.sleep(self.pause_delay_s)
                if self.bits_per_second:
                    with direction:
                        time.sleep(len(part) * 8 / self.bits_per_second)
                target.sendall(part)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    def _inspect(self, part: bytes) -> bytes | None:
        """Counts a part of a request, and returns the response if the request must not reach the node."""
        self.pull_counts += map(int, re.findall(rb'"max":(\d+)[,}]', part))
        self.pull_waits_ms += map(int, re.findall(rb'"waitMs":(\d+)[,}]', part))
        self.extension_count += b'"extend":[{' in part
        self.lookup_count += b"/consumers?" in part
        self.job_lookup_count += part.startswith(b"GET") and b"/messages/" in part
        if b"/forward HTTP/" not in part:
            return self.refusal
        self.forward_sizes.append(size := int(re.findall(rb"(?i)content-length: (\d+)", part)[0]))
        return self.refusal or (self.forward_refusal if size > self.forward_bytes_max else None)


class _Handler(socketserver.BaseRequestHandler):
    server: Link

    def handle(self) -> None:
        with socket.create_connection(("127.0.0.1", self.server.node_port)) as node:
            for each in (node, self.request):
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            down = threading.Thread(target=self.server.carry, args=(node, self.request, self.server.down), daemon=True)
            down.start()
            self.server.carry(self.request, node, self.server.up)
            down.join()


@contextmanager
def link(node_port: int, bits_per_second: float | None = None) -> Iterator[Link]:
    with Link(node_port, bits_per_second) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
