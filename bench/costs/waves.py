"""A client that sends an exact number of requests in waves: one on each connection, then it reads all answers.

Rules:
- Any answer but a success ends the measurement.
"""

from __future__ import annotations

import json
import re
import socket
from collections.abc import Sequence
from itertools import cycle
from typing import Any

from bench.costs.nodes import Request, batch, say
from bench.peers.servers import BATCH, texts
from tests.cluster.processes import Node

ANSWER_S = 60.0
FILL_STEP = 500_000
LENGTH = re.compile(rb"content-length: (\d+)", re.IGNORECASE)


class Waves:
    """Connections to one node, of which `width` are busy at a time, all in turn."""

    def __init__(self, node: Node, width: int, connections: int = 0) -> None:
        address = "127.0.0.1", node.http_port
        self._sockets = [socket.create_connection(address, ANSWER_S) for _ in range(max(width, connections))]
        self._next = cycle(self._sockets)
        self._width = width

    def close(self) -> None:
        """Closes all connections."""
        for each in self._sockets:
            each.close()

    def send(self, requests: Sequence[Request], times: int = 1) -> list[Any]:
        """The answers, in the order of the requests."""
        encoded = [encode(request) for request in requests] * times
        answers: list[bytes] = []
        for first in range(0, len(encoded), self._width):
            wave = list(zip(encoded[first : first + self._width], self._next, strict=False))
            for data, connection in wave:
                connection.sendall(data)
            answers += [answer(connection) for _, connection in wave]
        return [json.loads(body) for body in answers]

    def fill(self, topic: str, count: int) -> int:
        """Publishes so many messages in batches, and returns the number."""
        request = batch(topic, texts(BATCH))
        for done in range(0, count, FILL_STEP):
            if done:
                say(f"  {done:,} of {count:,} messages")
            self.send([request], min(FILL_STEP, count - done) // BATCH)
        return count

    def take(self, consumers: Sequence[str], each: int) -> int:
        """Pulls `each` messages for each of these consumers' paths, and acknowledges them; their number."""
        for first in range(0, len(consumers), self._width):
            wave = consumers[first : first + self._width]
            pulled = self.send([("POST", f"{path}/pull", {"max": each}) for path in wave])
            if any(len(got["deliveries"]) != each for got in pulled):
                raise RuntimeError("a pull got fewer messages than there are")
            self.send([("POST", f"{path}/ack", {"ack": got["leases"]}) for path, got in zip(wave, pulled, strict=True)])
        return len(consumers) * each


def encode(request: Request) -> bytes:
    method, path, value = request
    body = json.dumps(value)
    head = f"{method} {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\n"
    prefer = "Prefer: return=minimal\r\n" if path.endswith(":batch") else ""
    return f"{head}{prefer}Content-Length: {len(body)}\r\n\r\n{body}".encode()


def answer(connection: socket.socket) -> bytes:
    """The next body. Raises: RuntimeError unless it is that of a success."""
    data = b""
    while part := connection.recv(1 << 16):
        data += part
        head, is_whole, body = data.partition(b"\r\n\r\n")
        if is_whole and len(body) >= sum(map(int, LENGTH.findall(head))):
            if head.startswith(b"HTTP/1.1 2") and body:
                return body
            break
    raise RuntimeError(f"the node answered {data[:600]!r}")
