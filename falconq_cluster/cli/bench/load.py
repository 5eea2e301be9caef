"""Generates the load of `falconq bench`, and notes each change of the leader.

Each connection sends its next request as soon as it has a response, or else at a fixed rate.

Rules:
- At a fixed rate, a latency counts from when its request was due, also if no connection was free then: a cluster that
  hangs can't hide the requests that it delayed. What was due and never sent counts as an error.
- The load ends by itself, or when it is stopped; it leaves no connection open.
"""

import asyncio
import signal
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from importlib import import_module
from importlib.util import find_spec
from itertools import count

import msgspec

from falconq_cluster.cli.bench.connection import Connection, Request
from falconq_cluster.cli.bench.figures import Event, Figures
from falconq_cluster.cli.bench.workloads import Plan, iteration_of
from falconq_cluster.client import AsyncClient, ProblemError
from falconq_cluster.client.connections.credentials import Credentials

REQUEST_S = 15.0
"""The timeout of a request. It is longer than a node waits for a leader."""
FAILED = 400
REFUSED_S = 0.05
"""The pause after a refused request. Without it, refusals would take the node's time from the accepted requests."""
WATCH_S = 0.1
LOOK_S = 0.5
TIMER_S = 0.002
"""A timer of our own event loop may be this late without the delay counting toward the request's latency."""
NO_ANSWER, TIMED_OUT, NOT_SENT = "no_answer", "timed_out", "not_sent"


@dataclass(frozen=True, slots=True, kw_only=True)
class Load:
    """The settings of one run: what is sent to which nodes, how fast, and for how long."""

    plan: Plan
    urls: Sequence[str]
    credentials: Credentials
    connections: int
    rate: float | None
    """Iterations per second, over all connections. With None, each sends again as soon as it has its response."""
    warm_up_s: float
    seconds: float


class Running:
    """A load that is under way."""

    def __init__(self, load: Load) -> None:
        self.load = load
        self.figures = Figures(load.seconds)
        self.leader: str | None = None
        self._stopped = asyncio.Event()
        self._start = time.monotonic() + load.warm_up_s
        self._turns = count()
        self._sent_turns = 0

    @property
    def now_s(self) -> float:
        """Seconds since the measurement began. It is negative during the warm-up."""
        return time.monotonic() - self._start

    def stop(self) -> None:
        """Ends the load once the requests in progress have their responses."""
        self._stopped.set()

    @property
    def is_stopped(self) -> bool:
        return self._stopped.is_set()

    @property
    def is_over(self) -> bool:
        return self.is_stopped or self.now_s >= self.load.seconds

    def happened(self, text: str) -> None:
        self.figures.events.append(Event(round(self.now_s, 3), text))

    async def run(self) -> None:
        watching = asyncio.create_task(self._watch())
        try:
            async with asyncio.TaskGroup() as group:
                for number in range(self.load.connections):
                    group.create_task(self._connection(number))
        finally:
            watching.cancel()
            with suppress(asyncio.CancelledError):
                await watching
        if self.load.rate is not None:
            left = int(self.load.rate * (min(self.now_s, self.load.seconds) + self.load.warm_up_s)) - self._sent_turns
            if left > self.load.connections:
                self.figures.failed(NOT_SENT, now_s=self.load.seconds, count=left)
        self.figures.end(self.now_s)

    async def _connection(self, number: int) -> None:
        load = self.load
        connection = Connection(load.urls, load.credentials, first=number, timeout_s=REQUEST_S)

        async def ask(name: str | None, request: Request, *, due_s: float | None = None) -> bytes | None:
            began_s = self.now_s if due_s is None else due_s
            try:
                response = await connection.ask(request)
            except OSError as error:
                self.figures.failed(TIMED_OUT if isinstance(error, TimeoutError) else NO_ANSWER, now_s=self.now_s)
                return None
            if response.status >= FAILED:
                self.figures.failed(_code_of(response.body, response.status), now_s=self.now_s)
                if load.rate is None:
                    await asyncio.sleep(REFUSED_S)
                return None
            if name is not None:
                self.figures.answered(name, began_s=began_s, now_s=self.now_s)
            return response.body

        iteration = iteration_of(
            load.plan, number, ask, lambda name, moved: self.figures.done(name, moved, now_s=self.now_s)
        )
        try:
            while not self.is_over:
                due_s = await self._due()
                if not self.is_over:
                    self._sent_turns += 1
                    await iteration(due_s)
        finally:
            connection.close()

    async def _due(self) -> float | None:
        """Waits until the next iteration is due, and returns the time from which its latency counts.

        Returns None if there is no fixed rate.
        """
        if self.load.rate is None:
            return None
        due_s = next(self._turns) / self.load.rate - self.load.warm_up_s
        if self.now_s >= due_s:
            return due_s
        with suppress(TimeoutError):
            async with asyncio.timeout(min(due_s, self.load.seconds) - self.now_s):
                await self._stopped.wait()
        now_s = self.now_s
        return now_s if now_s - due_s <= TIMER_S else due_s

    async def _watch(self) -> None:
        """Notes each change of the leader."""
        shown = self.load.credentials
        async with AsyncClient(self.load.urls, token=shown.token, ca_file=shown.ca_file, timeout_s=1) as client:
            while True:
                with suppress(ProblemError):
                    leader = (await client.cluster()).leader
                    if leader is not None and leader != self.leader:
                        if self.leader is not None:
                            self.happened(f"{leader} leads")
                        self.leader = leader
                await asyncio.sleep(WATCH_S)


def _code_of(body: bytes, status: int) -> str:
    """Returns the error code in a response's body, or else one made from the HTTP status."""
    try:
        return str(msgspec.json.decode(body)["code"])
    except msgspec.DecodeError, KeyError, TypeError:
        return f"http_{status}"


def run(load: Load, look: Callable[[Running], None]) -> Figures:
    """Runs a load to its end. `look` is called twice a second, so rarely that it does not show in the figures.

    SIGINT and SIGTERM end the load early; the second one does not wait for answers.
    """

    async def main() -> Figures:
        running = Running(load)
        working = asyncio.create_task(running.run())

        def stop() -> None:
            if running.is_stopped:
                working.cancel()
            running.stop()

        with suppress(NotImplementedError):  # On Windows, Ctrl-C cancels the task instead.
            for number in (signal.SIGINT, signal.SIGTERM):
                asyncio.get_running_loop().add_signal_handler(number, stop)
        while not working.done():
            look(running)
            await asyncio.wait((working,), timeout=LOOK_S)
        if not working.cancelled():
            working.result()
        look(running)
        return running.figures

    loops = import_module("uvloop") if find_spec("uvloop") else asyncio  # Windows has no uvloop.
    with asyncio.Runner(loop_factory=loops.new_event_loop) as runner:
        return runner.run(main())
