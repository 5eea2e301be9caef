"""Clients of servers that speak HTTP: wrk for the load, and requests by hand while a leader is missing."""

from __future__ import annotations

import json
import socket
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

from bench.peers.servers import Load
from bench.peers.wires import Wire
from falconq_cluster.gateway.declarations import COMPACT, JSON

ASK_S = 5.0
SCRIPTS = Path(__file__).parent


def ask(port: int, path: str, body: object = None) -> Any:
    """GET, or POST of a body. Raises: OSError for an error too."""
    data = None if body is None else json.dumps(body).encode()
    request = Request(f"http://127.0.0.1:{port}{path}", data, {"Content-Type": "application/json"})
    with urlopen(request, timeout=ASK_S) as answer:
        return json.load(answer)


class HttpWire(Wire):
    """A connection that POSTs one message."""

    acknowledgement = (b"HTTP/1.1 200", b"HTTP/1.1 201")

    def __init__(self, connection: socket.socket, path: str, body_of: Callable[[str], object]) -> None:
        super().__init__(connection)
        self._path = path
        self._body_of = body_of

    def publishes(self, messages: Sequence[str]) -> bytes:
        [message] = messages
        body = json.dumps(self._body_of(message))
        head = f"POST {self._path} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\n"
        return f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode()


def post(
    url: str,
    bodies: Sequence[str | bytes],
    directory: Path,
    seconds: float,
    *,
    connections: int,
    each: int,
    prefer: str = "",
) -> Load:
    """POSTs one body after the other, again and again; each has `each` messages. Text is JSON, bytes are compact."""
    file = directory / "bodies"
    encoded = [body.encode() if isinstance(body, str) else body for body in bodies]
    file.write_bytes(b"".join(b"%d\n%b" % (len(body), body) for body in encoded))
    words = [str(file), JSON if isinstance(bodies[0], str) else COMPACT, *([prefer] if prefer else [])]
    done = wrk(url, seconds, "post.lua", *words, connections=connections)
    return replace(done, count=each * done.count)


def wrk(url: str, seconds: float, script: str, *arguments: str, connections: int) -> Load:
    """One run of wrk; counts requests. Raises: RuntimeError if any of them failed."""
    command = ["wrk", "-t", "1", "-c", str(connections), "-d", f"{seconds:.0f}s", "--timeout", "10s", "--latency"]
    command += ["-s", str(SCRIPTS / script), url, "--", *arguments]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    said = json.loads(output.splitlines()[-1])
    if said["errors"]:
        raise RuntimeError(f"{' '.join(command)}: {output}")
    return Load(said["requests"], said["seconds"], said["p50_ms"], said["p99_ms"])
