"""Publishers at a rate that answers do not slow down, and slow clients beside them.

They use plain sockets, so that the load needs little CPU time.
Rules: publishers ignore `Retry-After`. A publish that is due while all connections wait is counted as unsent.
"""

import itertools
import json
import random
import select
import socket
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

MESSAGE = {"message": "x" * 256}
BURST_COUNT = 16
"""Requests that are sent before answers are read again."""
LATE_SECONDS = 0.02
"""What the sender itself could not send within this time is unsent, too."""


def post(path: str, body: object) -> bytes:
    data = json.dumps(body).encode()
    head = f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    return f"{head}Content-Length: {len(data)}\r\n\r\n".encode() + data


@dataclass(slots=True)
class Slice:
    """What became of the publishes that were due within a short time."""

    accepted_ms: list[float] = field(default_factory=list)
    refused_count: int = 0
    failed_count: int = 0
    """Answers that are neither 2xx nor 429."""
    unsent_count: int = 0
    memory_mb: float = 0
    """Of the largest node."""


@dataclass(slots=True)
class _Line:
    socket: socket.socket
    sent_s: float = 0
    sent_in: Slice = field(default_factory=Slice)
    received: bytes = b""


class SlowClients:
    """A third each: sends its head, sends its body, reads its answers. Each moves a little once a second."""

    def __init__(self, ports: Sequence[int], count: int) -> None:
        self._sockets: set[socket.socket] = set()
        kinds = itertools.islice(itertools.cycle(itertools.product(range(3), ports)), count)
        self._clients = itertools.cycle([self._client(kind, port) for kind, port in kinds])
        self._period_s = 1 / count
        self._due_s = 0.0

    def move(self, now_s: float) -> None:
        self._due_s = max(self._due_s, now_s - LATE_SECONDS)
        while self._due_s < now_s:
            self._due_s += self._period_s
            next(next(self._clients))

    def _client(self, kind: int, port: int) -> Iterator[None]:
        """Connects again whenever the node has sent it away."""
        request = post("/topic/slow/publish", MESSAGE)
        peeks = b"GET /topic/slow/peek?batch=100 HTTP/1.1\r\nHost: localhost\r\n\r\n"
        at = (10, request.index(b"{"), 0)[kind]
        yield from itertools.repeat(None, random.randrange(3))
        while True:
            with socket.socket() as line, suppress(ConnectionError):
                self._sockets.add(line)
                line.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1024)
                line.connect(("127.0.0.1", port))
                line.sendall(request[:at] or peeks)
                line.setblocking(False)
                for place in range(at, len(request)):
                    yield
                    with suppress(BlockingIOError):
                        if not (line.send(request[place : place + 1]) if at else line.recv(512)):
                            break
            self._sockets.discard(line)
            yield

    def close(self) -> None:
        for line in self._sockets:
            line.close()


class Publishers:
    """Kept connections to all nodes, each with one request at a time."""

    def __init__(self, ports: Sequence[int], count: int, request: bytes) -> None:
        self._request = request
        self._poll = select.epoll()
        self._lines: dict[int, _Line] = {}
        for port in itertools.islice(itertools.cycle(ports), count):
            made = socket.create_connection(("127.0.0.1", port))
            made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._lines[made.fileno()] = _Line(made)
            self._poll.register(made, select.EPOLLIN)
        self._free = deque(self._lines.values())

    @property
    def waiting_count(self) -> int:
        return len(self._lines) - len(self._free)

    def run(self, rate: float, seconds: float, slow: SlowClients | None = None) -> Slice:
        """Offers `rate` requests a second; late answers are added to the slice by later calls."""
        part, began_s, done_count = Slice(), time.perf_counter(), 0
        while (now_s := time.perf_counter()) < began_s + seconds:
            due_count = int((now_s - began_s) * rate) - done_count
            kept_count = min(due_count, len(self._free), int(rate * LATE_SECONDS) + 1)
            sent_count = min(kept_count, BURST_COUNT)
            part.unsent_count += due_count - kept_count
            done_count += due_count - kept_count + sent_count
            for _ in range(sent_count):
                line = self._free.popleft()
                line.sent_s, line.sent_in = now_s, part
                line.socket.sendall(self._request)
            if slow is not None:
                slow.move(now_s)
            for number, _ in self._poll.poll(0 if kept_count > sent_count else 0.001):
                self._read(self._lines[number])
        return part

    def _read(self, line: _Line) -> None:
        data = line.socket.recv(65_536)
        if not data:
            raise ConnectionError("a node closed the connection of a publisher")
        line.received += data
        head, end, body = line.received.partition(b"\r\n\r\n")
        if not end or len(body) < int(head.partition(b"Content-Length: ")[2].partition(b"\r")[0]):
            return
        # A batch is answered with 200 even if some of its messages are refused.
        if head[9:12] == b"429" or b'"overloaded"' in body:
            line.sent_in.refused_count += 1
        elif head[9:10] == b"2" and b'"code"' not in body:
            line.sent_in.accepted_ms.append((time.perf_counter() - line.sent_s) * 1000)
        else:
            line.sent_in.failed_count += 1
        line.received = b""
        self._free.append(line)

    def close(self) -> None:
        self._poll.close()
        for line in self._lines.values():
            line.socket.close()
