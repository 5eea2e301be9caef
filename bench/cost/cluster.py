"""Runs three whole nodes and their clients in the repeatable process of `world.py`, and counts each path."""

import asyncio
import contextvars
import ctypes
import heapq
import os
import socket
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import uvloop

from bench.cost.loads import Connection, Ports, RefusedError
from bench.cost.paths import PATHS, MainPath
from bench.cost.world import HOST, clock, give_turns
from bench.layout import product_module
from bench.servers import MEMBERS

Process = product_module("server.process")._Process  # noqa: SLF001
load_settings = product_module("server.config.settings").load_settings
raise_limit = product_module("server.process").raise_limit
configure_logging = product_module("server.telemetry").configure_logging
product_module("server.sqs.endpoint")  # A node would import it later.

HTTP_PORT, SQS_PORT, RAFT_PORT = 8000, 8100, 8200
# All times are virtual.
START_STEP_NS, STEP_NS = 2_000_000, 50_000
"""The time that one iteration takes while the nodes start, and afterwards."""
SETTLE_S = 0.012
"""After this time without requests, only periodic timers are left."""
UPKEEP_S, UPKEEP_STEP_NS = 4, 5_000_000
"""The leader forgets a path's jobs within this time."""
PACED_STEP_NS = 250_000
"""The step is longer for a load that pauses between its messages, but each of them still ends before the next."""
START_S_MAX, PATH_S_MAX, COUNTED_S_MAX = 30, 6 + 3 * UPKEEP_S, 0.2

type Meter = Callable[[], int]
"""Returns the work that the process has done so far, in instructions or in bytecodes."""


class Loop(uvloop.Loop):
    """The nodes' event loop, with virtual timers. It never sleeps."""

    def __init__(self) -> None:
        super().__init__()
        self.step_ns = START_STEP_NS
        self._timers: list[tuple[float, int, asyncio.TimerHandle]] = []
        self._timer_count = 0
        self.call_soon(self._tick)

    def time(self) -> float:
        return clock.monotonic

    def call_later(self, delay: float, callback: Callable[..., object], *arguments: Any, context: Any = None) -> Any:
        return self.call_at(clock.monotonic + delay, callback, *arguments, context=context)

    def call_at(self, when: float, callback: Callable[..., object], *arguments: Any, context: Any = None) -> Any:
        timer = asyncio.TimerHandle(when, callback, arguments, self, context or contextvars.copy_context())
        self._timer_count += 1
        heapq.heappush(self._timers, (when, self._timer_count, timer))
        return timer

    @contextmanager
    def without_periodic_work(self) -> Iterator[None]:
        """Holds the present timers back. A heartbeat or a sample would otherwise land in one count and miss another."""
        held, self._timers = self._timers, []
        try:
            yield
        finally:
            self._timers = sorted(self._timers + held)

    def _timer_handle_cancelled(self, _timer: asyncio.TimerHandle) -> None:
        """A cancelled timer stays in the heap until it is due."""

    def _tick(self) -> None:
        self.call_soon(self._tick)
        clock.advance(self.step_ns)
        give_turns()
        due = []
        while self._timers and self._timers[0][0] <= clock.monotonic:
            due.append(heapq.heappop(self._timers)[2])
        for timer in due:
            if not timer.cancelled():
                timer._run()  # noqa: SLF001

    async def getaddrinfo(self, host: str, port: int, **options: Any) -> Any:
        """Resolves at once, because uvloop's own threads take no turns."""
        return socket.getaddrinfo(host, port, **options)

    async def create_connection(self, protocol_factory: Any, host: str, port: int, **options: Any) -> Any:
        """Connects through Python's sockets, which uvloop would bypass."""
        connecting = socket.socket(socket.AF_INET)
        connecting.connect((host, port))
        return await self.create_unix_connection(protocol_factory, sock=connecting, **options)


def instruction_count(reports: Path) -> int:
    """Returns the instructions of this process so far.

    Cachegrind reports only when a process ends. A fork inherits the counters, so one that ends at once reports them.
    """
    libc = ctypes.PyDLL(None)  # Unlike `os.fork`, this runs no hooks.
    if not (pid := libc.fork()):
        os._exit(0)
    os.waitpid(pid, 0)
    with (reports / f"{pid}.count").open("rb") as report:
        report.seek(-100, os.SEEK_END)
        return int(report.read().rpartition(b"summary:")[2])


async def start_cluster(directory: Path, members: Sequence[int] = MEMBERS) -> Ports:
    """Starts the nodes with the default settings, and returns the leader's ports once all are ready."""
    peers = ",".join(f"n{member}={HOST}:{RAFT_PORT + member}" for member in members)
    nodes = []
    for member in members:
        (data_dir := directory / f"n{member}").mkdir()
        addresses = {"http_address": f"{HOST}:{HTTP_PORT + member}", "sqs_address": f"{HOST}:{SQS_PORT + member}"}
        settings = load_settings({"node_id": f"n{member}", "data_dir": data_dir, "peers": peers, **addresses})
        nodes.append(asyncio.create_task(Process(settings, raise_limit()).run()))
    while True:
        await asyncio.sleep(0.2)
        for node in filter(asyncio.Task.done, nodes):
            node.result()  # This raises the error of a node that could not start.
        try:
            for member in members:
                connection = await Connection.open(HTTP_PORT + member)
                await connection.call("GET", "/readyz")
        except ConnectionRefusedError, RefusedError:
            continue
        leader = int((await connection.call("GET", "/v1/cluster"))["leader"][1:])
        return Ports(HTTP_PORT + leader, SQS_PORT + leader)


async def count_period(loop: Loop, meter: Meter, step_ns: int, period: Awaitable[None]) -> int:
    """Lets time pass quickly, and returns the work that the nodes have done meanwhile."""
    before, loop.step_ns = meter(), step_ns
    await period
    loop.step_ns = STEP_NS
    return meter() - before


async def count_upkeep(loop: Loop, meter: Meter) -> int:
    return await count_period(loop, meter, UPKEEP_STEP_NS, asyncio.sleep(UPKEEP_S))


async def measure_path(loop: Loop, meter: Meter, ports: Ports, name: str, path: MainPath) -> float:
    """Returns the work for one message on this path, which uses a topic of this name."""
    load = path.load(ports, name, path.client_count)
    await load.open()
    await load.prepare(path.warm_up_count)
    await load.run(path.warm_up_count)
    if load.leaves_upkeep:
        await count_upkeep(loop, meter)
    await load.prepare(path.count)
    await asyncio.sleep(SETTLE_S)
    if load.interval_s:  # The periodic work goes on, so that of an idle cluster is subtracted.
        idle_count = await count_period(loop, meter, PACED_STEP_NS, asyncio.sleep(path.count * load.interval_s))
        count = await count_period(loop, meter, PACED_STEP_NS, load.run(path.count)) - idle_count
    else:
        with loop.without_periodic_work():
            async with asyncio.timeout(COUNTED_S_MAX):
                count = await count_period(loop, meter, STEP_NS, load.run(path.count))
    if load.leaves_upkeep:  # The second period has only the work of an idle cluster.
        count += await count_upkeep(loop, meter) - await count_upkeep(loop, meter)
    await load.close(path.warm_up_count + path.count)
    return count / path.count


def measure(reports: Path, directory: Path, names: list[str]) -> dict[str, float]:
    """Returns the instructions for a message on each path. The nodes are left as they are, for the process to end."""
    configure_logging(level="info", log_format="json")
    loop = Loop()

    async def measure_all() -> dict[str, float]:
        async with asyncio.timeout(START_S_MAX):
            ports = await start_cluster(directory)
        loop.step_ns = STEP_NS
        counts = {}
        for name in names:
            async with asyncio.timeout(PATH_S_MAX):
                counts[name] = await measure_path(loop, partial(instruction_count, reports), ports, name, PATHS[name])
        return counts

    return loop.run_until_complete(measure_all())
