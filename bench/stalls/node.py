"""A real node whose steps are recorded, and the clients that call it."""

import asyncio
import json
import secrets
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
import msgspec

from bench.falconq import ROOT
from tests.cluster.support.processes import Node, free_ports
from tests.cluster.support.waiting import until

SEND_S = 0.03
"""After the clients' tasks have run, their requests get this long to reach the sockets of the paused node."""
READS_CPU_S, WRITES_CPU_S = 0.5, 2.0
"""Further requests of the same kind would only repeat the steps of the first ones."""
PATIENCE_S = 30
REQUEST_MS = 120_000
"""This limit lets a run finish on a busy machine."""
FULL_GC_INTERVAL_MS = 86_400_000
"""A full garbage collection is the one pause that is long by design, and a leader with followers hands over first."""
EVENT_STREAM = "text/event-stream"
STEPS = "steps.jsonl"
OTHER_SHARD = "shard-1"


class Request(NamedTuple):
    method: str
    url: str
    body: object = None
    """It is sent as JSON, unless it is None."""
    headers: Mapping[str, str] = {}


class Response(NamedTuple):
    status: int
    body: bytes


@dataclass(slots=True)
class Period:
    """A named time in which the node did one thing, and its longest step."""

    title: str
    began_s: float = field(default_factory=time.monotonic)
    step_ms: float = 0
    cause: str = ""
    note: str = ""


class MeteredProcess(Node):
    def command(self) -> list[str]:
        arguments = super().command()
        steps = str(self.directory / STEPS)
        return [sys.executable, "-m", "bench.stalls.meter", steps, *arguments[arguments.index("serve") :]]


class MeasuredNode:
    """One node alone, with an address for SQS, and a second one that may become its shard."""

    def __init__(self, directory: Path, session: aiohttp.ClientSession) -> None:
        http, sqs, shard, other_http, other_shard = free_ports(5)
        addresses: dict[str, object] = {"sqs_address": f"127.0.0.1:{sqs}", "shard_address": f"127.0.0.1:{shard}"}
        self.process = MeteredProcess("n1", directory, http, 0, settings=addresses)
        joining = {"shard": OTHER_SHARD, "shard_address": f"127.0.0.1:{other_shard}", "directory": f"127.0.0.1:{shard}"}
        self.other = MeteredProcess("n2", directory, other_http, 0, settings=dict(joining))
        self.secret = secrets.token_hex(16)
        for process in (self.process, self.other):
            process.settings["cluster_secret"] = self.secret
            process.settings |= {"request_timeout_ms": REQUEST_MS, "full_gc_interval_ms": FULL_GC_INTERVAL_MS}
        self.url, self.sqs_url = self.process.url, f"http://127.0.0.1:{sqs}"
        self.token = ""
        self.periods: list[Period] = []
        self._session = session
        self._steps = directory / STEPS
        self._steps.touch()
        self._read_bytes = 0

    async def start(self) -> None:
        self.process.start(PYTHONPATH=str(ROOT))
        await until("the node is ready", lambda: self.is_ready(self.process), timeout=600)

    async def is_ready(self, process: Node) -> bool:
        assert process.is_running, process.log_tail()
        try:
            return (await self.send(Request("GET", f"{process.url}/readyz"))).status == 200
        except aiohttp.ClientError:
            return False

    def start_other(self) -> None:
        self.other.start(PYTHONPATH=str(ROOT))

    def close(self) -> None:
        self.process.kill()
        self.other.kill()

    @contextmanager
    def period(self, title: str) -> Iterator[Period]:
        """Counts the steps from now until the next period begins, so that the upkeep after a request is included."""
        self.periods.append(period := Period(title))
        yield period
        self.read_steps()
        took_s = time.monotonic() - period.began_s
        print(f"{period.step_ms:5.0f} ms in {took_s:5.1f} s  {title}  {period.note}  {period.cause}", file=sys.stderr)

    def read_steps(self) -> None:
        with self._steps.open("rb") as steps:
            steps.seek(self._read_bytes)
            lines = [line for line in steps if line.endswith(b"\n")]
        self._read_bytes += sum(map(len, lines))
        for began_s, step_ms, cause in map(json.loads, lines):
            # A step that ends an idle time may have begun a moment before the period whose requests it serves.
            period = next(each for each in reversed(self.periods) if each.began_s <= began_s + 0.002)
            if step_ms > period.step_ms:
                period.step_ms, period.cause = step_ms, cause

    async def send(self, request: Request) -> Response:
        """Reads the whole response, or the first event of a stream."""
        headers = {"Content-Type": "application/json", **request.headers}
        if self.token:
            headers["Authorization"] = f"Bearer {self.token}"
        data = None if request.body is None else msgspec.json.encode(request.body)
        async with self._session.request(request.method, request.url, data=data, headers=headers) as response:
            if response.content_type != EVENT_STREAM:
                return Response(response.status, await response.read())
            try:
                async with asyncio.timeout(1):
                    return Response(response.status, await response.content.readuntil(b"data:"))
            except TimeoutError:
                return Response(response.status, b"")

    async def send_patiently(self, request: Request) -> Response:
        """Repeats the request for a while if the node is still overloaded by earlier ones."""
        for _ in range(PATIENCE_S):
            response = await self.send(request)
            if b'"code":"overloaded"' not in response.body[:1000]:
                break
            await asyncio.sleep(1)
        return response

    async def send_together(self, requests: Sequence[Request]) -> list[Response]:
        """Pauses the node while the requests are written, so that it finds them all in one poll of its sockets.

        The clients leave once the node has worked on them for long enough, and have no response then.
        """
        self.process.pause()
        try:
            tasks = [asyncio.create_task(self.send(request)) for request in requests]
            for _ in range(10):
                await asyncio.sleep(SEND_S / 10)
        finally:
            self.process.resume()
        until_s = self.cpu_s() + (READS_CPU_S if requests[0].method == "GET" else WRITES_CPU_S)
        while (waiting := (await asyncio.wait(tasks, timeout=0.2))[1]) and self.cpu_s() < until_s:
            pass
        for task in waiting:
            task.cancel()
        await asyncio.wait(tasks)
        return [task.result() for task in tasks if not task.cancelled()]

    def cpu_s(self) -> float:
        assert self.process.process is not None
        return time.clock_gettime(~self.process.process.pid << 3 | 2)  # This is the id of the process's CPU clock.

    async def call(self, method: str, path: str, body: object = None, **headers: str) -> Any:
        """Returns the JSON of a request that must succeed."""
        return await self._succeed(Request(method, self.url + path, body, headers))

    async def call_sqs(self, action: str, parameters: object) -> Any:
        return await self._succeed(self.sqs_request(action, parameters))

    def sqs_request(self, action: str, parameters: object) -> Request:
        headers = {"Content-Type": "application/x-amz-json-1.0", "X-Amz-Target": f"AmazonSQS.{action}"}
        return Request("POST", self.sqs_url, parameters, headers)

    async def wait_for(self, path: str, name: str) -> Any:
        """Returns a field of the path's JSON once it is not empty."""

        async def read() -> Any:
            return (await self.call("GET", path))[name] or None

        return await until(f"{path} has {name}", read)

    async def _succeed(self, request: Request) -> Any:
        response = await self.send_patiently(request)
        assert response.status < 300, f"{request.method} {request.url}: {response}"
        return msgspec.json.decode(response.body or b"{}")
