"""Load from other programs: wrk for HTTP, and a Celery application."""

import json
import math
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any
from urllib.request import urlopen

from bench.servers import CELERY_DEFAULTS, CELERY_SEND, CELERY_WORK, Load
from bench.wires import Wire

HERE = Path(__file__).parent
REQUEST_S = 5.0
TASKS_PER_SECOND = 500
"""Celery is measured over a number of tasks: so many for each second of the other measurements."""


def request(port: int, path: str) -> Any:
    """Returns the JSON of a GET. Raises: OSError, also for an error response."""
    with urlopen(f"http://127.0.0.1:{port}{path}", timeout=REQUEST_S) as response:
        return json.load(response)


class HttpWire(Wire):
    """A connection that publishes one message."""

    acknowledgement = (b"HTTP/1.1 201",)

    def __init__(self, connection: socket.socket, path: str) -> None:
        super().__init__(connection)
        self._path = path

    def publishes(self, messages: Sequence[str]) -> bytes:
        [message] = messages
        body = json.dumps({"message": message})
        head = f"POST {self._path} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\n"
        return f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode()


def post(
    url: str, bodies: Sequence[str], headers: Mapping[str, str], directory: Path, seconds: float, *, connections: int
) -> Load:
    """Posts the JSON bodies in turn, and counts the requests."""
    file = directory / "bodies"
    file.write_text("\n".join(bodies))
    return wrk(url, seconds, "post.lua", str(file), *chain(*headers.items()), connections=connections)


def wrk(url: str, seconds: float, script: str, *arguments: str, connections: int) -> Load:
    """Runs wrk, and counts the messages that its script counts, or else the requests.

    Raises: RuntimeError if any request failed.
    """
    command = ["wrk", "-t", "1", "-c", str(connections), "-d", f"{math.ceil(seconds)}s", "--timeout", "10s"]
    command += ["--latency", "-s", script, url, "--", *arguments]
    # wrk takes whole seconds, so a signal ends a shorter turn. It ignores one that comes before it has begun.
    deaf = ["env", "--ignore-signal=INT"]
    with subprocess.Popen([*deaf, *command], cwd=HERE / "wrk", stdout=subprocess.PIPE, text=True) as process:
        with suppress(subprocess.TimeoutExpired):
            process.wait(seconds)
        process.send_signal(signal.SIGINT)
        output = process.communicate()[0]
    result = json.loads(output.splitlines()[-1])
    if result["errors"]:
        raise RuntimeError(f"{' '.join(command)}: {output}")
    return Load(result["count"], result["seconds"], result["p50_ms"], result["p99_ms"])


def celery_works(broker: str, tree: Path) -> dict[str, Callable[[float], Load]]:
    """Returns measurements with the transport of `tree`. The later ones run tasks that the first has sent."""

    def run(action: str, seconds: float, *, is_early: bool = False) -> Load:
        count = int(TASKS_PER_SECOND * seconds)
        command = [sys.executable, str(HERE / "celery_app.py"), action, str(count)]
        variables = {"BENCH_BROKER": broker, "BENCH_DEFAULTS": "1" * is_early, "PYTHONPATH": str(tree)}
        output = subprocess.check_output(command, env=os.environ | variables)
        return Load(count, float(output.splitlines()[-1]), 0, 0)

    return {
        CELERY_SEND: partial(run, "send"),
        CELERY_WORK: partial(run, "work"),
        CELERY_DEFAULTS: partial(run, "work", is_early=True),
    }
