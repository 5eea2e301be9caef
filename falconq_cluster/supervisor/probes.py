"""Serves the health probes of `falconq worker` and `falconq outbox`, in threads of their own."""

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer

from falconq_cluster.common.addresses import Address

REQUEST_S = 5.0


@contextmanager
def serving_probes(
    address: str,
    is_live: Callable[[], bool],
    is_ready: Callable[[], bool],
    metrics: Callable[[], str | None] | None = None,
) -> Iterator[None]:
    """`/livez` responds with 200 while `is_live`, and `/readyz` while `is_ready`. Raises: OSError, ValueError.

    `metrics` returns the text of `/metrics` in Prometheus's format, or None if that can't be had at present.
    """
    place = Address.parse(address)

    class Probe(BaseHTTPRequestHandler):
        timeout = REQUEST_S

        def do_GET(self) -> None:
            path, body = self.path.partition("?")[0], b""
            if path == "/metrics" and metrics is not None:
                body = (metrics() or "").encode()
                self.send_response(HTTPStatus.OK if body else HTTPStatus.SERVICE_UNAVAILABLE)
                self.send_header("Content-Type", "text/plain; version=0.0.4")
            elif (check := {"/livez": is_live, "/readyz": is_ready}.get(path)) is None:
                self.send_response(HTTPStatus.NOT_FOUND)
            else:
                self.send_response(HTTPStatus.OK if check() else HTTPStatus.SERVICE_UNAVAILABLE)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            if self.command == "GET":
                self.wfile.write(body)

        do_HEAD = do_GET  # noqa: N815

        def handle(self) -> None:
            with suppress(ConnectionError):  # A TCP probe only connects.
                super().handle()

        def log_message(self, *_: object) -> None:
            """Probes would fill the log."""

    class Server(ThreadingTCPServer):
        address_family = socket.AF_INET6 if ":" in place.host else socket.AF_INET
        allow_reuse_address = daemon_threads = True

    with Server((place.host, place.port), Probe) as server:
        threading.Thread(target=server.serve_forever, args=(0.1,), name="falconq-probes", daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()
