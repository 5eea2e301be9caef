"""A TCP load balancer on loopback, which treats connections as a Kubernetes Service does."""

import itertools
import socket
import socketserver
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress


class Balancer(socketserver.ThreadingTCPServer):
    """Gives each new connection to the next of `ports`. A connection stays with its node when that is dropped."""

    daemon_threads = True
    request_queue_size = 1024

    def __init__(self, ports: Sequence[int]) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self.ports = list(ports)
        self.turns = itertools.count()
        self.forgotten_count = 0

    def forget(self) -> None:
        """Drops all that the open connections send from now on, as a NAT does that has forgotten them."""
        self.forgotten_count += 1

    def carry(self, source: socket.socket, target: socket.socket, forgotten_count: int) -> None:
        with suppress(OSError):
            while part := source.recv(65_536):
                if forgotten_count == self.forgotten_count:
                    target.sendall(part)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


class _Handler(socketserver.BaseRequestHandler):
    server: Balancer

    def handle(self) -> None:
        server, ports, count = self.server, self.server.ports, self.server.forgotten_count
        with socket.create_connection(("127.0.0.1", ports[next(server.turns) % len(ports)])) as node:
            for each in (node, self.request):
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            down = threading.Thread(target=server.carry, args=(node, self.request, count), daemon=True)
            down.start()
            server.carry(self.request, node, count)
            down.join()


@contextmanager
def balancer(ports: Sequence[int]) -> Iterator[Balancer]:
    with Balancer(ports) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
