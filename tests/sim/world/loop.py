"""asyncio on virtual time, and TCP between simulated processes, so that the real gateway runs in the simulation."""

import asyncio
import errno
import math
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

from tests.sim.world.time import US_PER_S, Crashed, Process, Violation, World

HOP_US = 300


class AsyncWorld(World):
    """A world in which each process has an event loop."""

    def __init__(self, seed: str) -> None:
        super().__init__(seed)
        self.loops: dict[Process, SimLoop] = {}
        self.listeners: dict[int, tuple[SimLoop, Callable[[], asyncio.Protocol]]] = {}
        self.errors: list[str] = []
        """What escaped from the callbacks and tasks of living processes."""
        self.passes: Callable[[Socket, bytes], int | None] = lambda socket, data: None
        """If this returns a number, only so many bytes of a write arrive, and then the connection is reset."""
        self.iteration_us: Callable[[Process], int] | None = None
        """Returns the time between two iterations of a loop. Without it, a loop runs until no callback is ready."""

    def loop_of(self, process: Process) -> SimLoop:
        if process not in self.loops:
            self.loops[process] = SimLoop(self, process)
        return self.loops[process]

    def enter(self, process: Process, call: Callable[[], None]) -> None:
        outer = asyncio._get_running_loop()
        asyncio._set_running_loop(self.loop_of(process))
        try:
            super().enter(process, call)
        finally:
            asyncio._set_running_loop(outer)

    def close(self) -> None:
        """Ends all processes, so that no task is left for the garbage collector."""
        for process in self.loops:
            process.is_alive = False
        self.bury()

    def bury(self) -> None:
        """Resets the connections of dead processes, and unwinds their tasks."""
        for process in [process for process in self.loops if not process.is_alive]:
            self.loops.pop(process).bury()


class SimLoop(asyncio.AbstractEventLoop):
    """The part of an event loop that aiohttp and the gateway use."""

    def __init__(self, world: AsyncWorld, process: Process) -> None:
        self.world, self.process = world, process
        self.sockets: dict[Socket, None] = {}
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._ready: deque[asyncio.Handle] = deque()

    def time(self) -> float:
        return self.process.clock.monotonic_us() / US_PER_S

    def is_running(self) -> bool:
        """aiohttp asks for eager tasks. Those of a loop that does not run are scheduled."""
        return False

    def get_debug(self) -> bool:
        return False

    def is_closed(self) -> bool:
        return False

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coro: Coroutine[Any, Any, Any], **options: Any) -> asyncio.Task[Any]:
        task = asyncio.Task(coro, loop=self, **options)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def call_soon(self, callback: Callable[..., object], *args: Any, context: Any = None) -> asyncio.Handle:
        self._ready.append(asyncio.Handle(callback, args, self, context))
        if len(self._ready) == 1:
            self._iterate_soon()
        return self._ready[-1]

    def _iterate_soon(self) -> None:
        iteration_us = self.world.iteration_us
        self.world.at(0 if iteration_us is None else iteration_us(self.process), self._run_ready, self.process)

    def _run_ready(self) -> None:
        left_count = math.inf if self.world.iteration_us is None else len(self._ready)
        while self._ready and left_count:
            left_count -= 1
            try:
                self._run(self._ready[0])
            finally:
                self._ready.popleft()
        if self._ready:
            self._iterate_soon()

    def _run(self, handle: asyncio.Handle) -> None:
        """Runs a callback, and raises what asyncio has caught in it: the death of the process, or a violation."""
        if not handle.cancelled():
            handle._run()
        if not self.process.is_alive:
            raise Crashed("in a callback")
        if self.world.errors:
            raise Violation("; ".join(self.world.errors))

    def call_later(self, delay: float, callback: Callable[..., object], *args: Any, context: Any = None) -> Any:
        handle = asyncio.TimerHandle(self.time() + delay, callback, args, self, context)
        delay_us = int(delay * US_PER_S / self.process.clock.rate) + 1
        self.world.at(delay_us, lambda: self._run(handle), self.process)
        return handle

    def call_at(self, when: float, callback: Callable[..., object], *args: Any, context: Any = None) -> Any:
        return self.call_later(when - self.time(), callback, *args, context=context)

    def run_in_executor(self, executor: object, work: Callable[..., object], *args: Any) -> asyncio.Future[Any]:
        future = self.create_future()
        self.call_later(HOP_US / US_PER_S, lambda: future.done() or future.set_result(work(*args)))
        return future

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        pass

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if self.process.is_alive:
            self.world.errors.append(f"{self.process.name}: {context['message']}: {context.get('exception')!r}")

    async def create_connection(self, make: Callable[[], asyncio.Protocol], host: str, port: int, **_: Any) -> Any:
        await asyncio.sleep(HOP_US / US_PER_S)
        loop, accept = self.world.listeners.get(port, (None, None))
        if loop is None or accept is None or not loop.process.is_alive:
            raise ConnectionRefusedError(errno.ECONNREFUSED, f"{host}:{port} refused the connection")
        near, far = Socket(self, is_dialler=True), Socket(loop, is_dialler=False)
        near.peer, far.peer = far, near
        self.world.at(0, lambda: far.attach(accept()), loop.process)
        near.attach(make())
        return near, near.protocol

    def bury(self) -> None:
        for socket in list(self.sockets):
            socket.abort()
        outer = asyncio._get_running_loop()
        asyncio._set_running_loop(self)
        try:
            while self._tasks or self._ready:
                for task in list(self._tasks):
                    task.cancel()
                with suppress(Crashed):
                    self._run_ready()
        finally:
            asyncio._set_running_loop(outer)


class Socket(asyncio.Transport):
    """One end of a connection. Bytes arrive in order, after a fixed delay."""

    def __init__(self, loop: SimLoop, *, is_dialler: bool) -> None:
        super().__init__({"peername": ("127.0.0.1", 1)})
        self.loop, self.is_dialler = loop, is_dialler
        self.peer: Socket
        self.protocol: asyncio.Protocol | None = None
        self._is_closed = False
        loop.sockets[self] = None

    def attach(self, protocol: asyncio.Protocol) -> None:
        self.protocol = protocol
        protocol.connection_made(self)

    def write(self, data: Any) -> None:
        if self._is_closed or not self.loop.process.is_alive:
            return
        world, peer = self.loop.world, self.peer
        count = world.passes(self, data)
        arriving = bytes(data[:count])
        if arriving:
            world.at(HOP_US, lambda: peer._receive(arriving), peer.loop.process)
        if count is not None:
            self.abort()

    def _receive(self, data: bytes) -> None:
        if not self._is_closed and self.protocol is not None:
            self.protocol.data_received(data)

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            del self.loop.sockets[self]
            if self.protocol is not None:
                self.loop.call_soon(self.protocol.connection_lost, None)
            self.loop.world.at(HOP_US, self.peer.close, self.peer.loop.process)
            self.protocol = None
            del self.peer  # Like a real transport, a closed one is in no reference cycle.

    abort = close

    def lose_now(self) -> None:
        """Closes it as if that had happened an iteration ago, so that its protocol learns of it at once."""
        protocol, self.protocol = self.protocol, None
        self.close()
        if protocol is not None:
            protocol.connection_lost(None)

    def is_closing(self) -> bool:
        return self._is_closed

    def set_write_buffer_limits(self, high=None, low=None) -> None:
        pass

    def pause_reading(self) -> None:
        pass

    def resume_reading(self) -> None:
        pass
