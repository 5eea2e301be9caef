"""A kombu connection behind a proxy that reaches no node."""

import gc
import threading
import warnings
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from kombu import Connection

from falconq_cluster.celery.transport.transport import Transport
from falconq_cluster.client import ProblemError


class BadGateway(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.send_response(502)
        self.send_header("Content-Length", "0")
        self.end_headers()


@pytest.mark.slow
def test_a_connection_that_can_not_be_established_leaves_no_socket_open():
    with ThreadingHTTPServer(("127.0.0.1", 0), BadGateway) as proxy, warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always", ResourceWarning)
        threading.Thread(target=proxy.serve_forever, args=(0.01,), daemon=True).start()
        port = proxy.server_port
        connection = Connection(f"falconq://127.0.0.1:{port}//", transport=Transport, connect_timeout=0.2)
        with pytest.raises(ProblemError):
            connection.transport.establish_connection()
        connection.close()
        del connection
        gc.collect()
        proxy.shutdown()

    assert [each.message for each in warned if f"{port})" in str(each.message)] == []
