"""Runs a worker's handler: a plain one in threads, and an `async` one in the application's event loop.

The engine has a thread of its own, so it hands work over through a queue, and gets the results through another. Work
stays in the first queue until the moment it starts, so the engine can take back whatever has not started.

There is no lock. Each queue has a flag that says that its reader has been woken. The reader clears it before it reads,
and a writer checks it after it appends. When a handler ends while the engine abandons it, the one who removes it from
`running` decides its outcome.

Each call has a context of its own, so that its variables don't reach the next. An `async` call gets a copy of the
context in which the runner was created. A plain call gets a copy of its own thread's context, because a copy shares the
values, and libraries keep objects there that only one thread may use, such as sockets. In both, publishes use the
reserve, since they are part of work that the cluster has accepted.
"""

import asyncio
import contextvars
import math
import os
import signal
import sys
import threading
import time
import traceback
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Generator, Iterable
from concurrent.futures import BrokenExecutor
from contextlib import closing, suppress
from dataclasses import dataclass
from queue import SimpleQueue
from types import FrameType
from typing import Any, NoReturn

from falconq_cluster.client.reserve import pass_reserve_on, reserve_headers
from falconq_cluster.client.tracebacks import OWN_FOLDER
from falconq_cluster.client.workers.engine.plan import RunState
from falconq_cluster.client.workers.engine.signals import StopSignals
from falconq_cluster.client.workers.handlers import offloads
from falconq_cluster.client.workers.handlers.offloads import Offloads
from falconq_cluster.client.workers.job import Work, jobs_of, note_cancellation_seen
from falconq_cluster.client.workers.leasing.outcomes import Failed, Released, as_failure

TASKS_S = 2.0
"""How long a failed job's outcome waits for tasks that its handler left running. A library's tasks may never end."""
SIGNAL_S = 0.5
"""A signal to the process group can end a pool's call this long before the worker's main thread handles it."""
LOOK_S = 0.02

Ended = tuple[Work, BaseException | None]
"""The work, and the exception of its handler if there was one."""
Running = tuple[Work, float, Any, Offloads]
"""A call of the handler: its job or batch, its monotonic start time, its thread's id or its task, and its offloads.

Offloads are the work that the handler has started, such as calls in pools.
"""


@dataclass(frozen=True, slots=True)
class Assignment:
    """What a `Runner` gets from its engine."""

    state: RunState
    handle: Callable[[Work], Any]
    conclude: Callable[[Work, Exception | None], BaseException | None]
    """Takes what a handler has raised, in its thread and context, and returns the outcome."""
    on_ended: Callable[[], None]
    """Is called, in the handler's thread, when a call has ended since the last `take_ended`."""


class Runner(ABC):
    """Makes up to `concurrency` calls of the handler at a time, in the order of the work."""

    can_cancel = False

    def __init__(self, assignment: Assignment) -> None:
        self._handle, self._conclude, self._on_ended = assignment.handle, assignment.conclude, assignment.on_ended
        self._host, self._count = assignment.state.host, assignment.state.options.concurrency
        self._is_supervised = self._host.is_supervised
        """Only a supervised host records the start and the end of each call."""
        self._process_id = os.getpid()
        self.is_forked = False
        """Whether this is the copy in a process that a handler has forked."""
        self.waiting: deque[Work] = deque()
        self.running: dict[int, Running] = {}
        """The calls in progress, by the `id` of their work."""
        self.lost: set[int] = set()
        """The calls that the engine has given up and that still run, by the `id` of their job or batch."""
        self.held: dict[int, BaseException] = {}
        """The outcomes of handlers that have ended while work that they started, as in a pool, still runs.

        Those calls stay in `running`, and have the same keys here.
        """
        self.leftovers: dict[int, Offloads] = {}
        """The work, as in pools, that finished calls have left running, by the `id` of each `Offloads`.

        `HandlerWatch.look` removes the entries whose work has ended.
        """
        self._has_time_limit = assignment.state.options.time_limit_s is not None
        self._reserve_headers = assignment.state.reserve_headers
        pass_reserve_on()
        self.is_stopped = False
        """Whether waiting work must not start any more."""
        self._ended: deque[Ended] = deque()
        self._is_engine_called = False

    def begin(self, work: Iterable[Work]) -> None:
        self.waiting.extend(work)
        self._call()

    def take_waiting(self, count: int = sys.maxsize) -> list[Work]:
        """Takes back the last `count` pieces of work that have not started, in their order."""
        taken: list[Work] = []
        with suppress(IndexError):
            while len(taken) < count:
                taken.append(self.waiting.pop())
        return taken[::-1]

    @property
    def has_stock(self) -> bool:
        """Whether calls have ended, and the handlers have enough waiting work to go on without the engine."""
        return bool(self._ended) and len(self.waiting) > self._count

    def take_ended(self, *, will_return: bool) -> list[Ended]:
        """Removes and returns the calls that have ended.

        With `will_return`, the engine promises to call this again soon, so handlers that end don't wake it meanwhile.
        """
        self._is_engine_called = will_return
        ended = self._ended
        return [ended.popleft() for _ in range(len(ended))]

    def abandon(self, running: Running) -> bool:
        """Cancels the call, gives its place to other work, and ignores its result. Returns False if it has ended."""
        key = id(running[0])
        self.lost.add(key)
        if self.running.pop(key, None) is None:
            self.lost.discard(key)
            return False
        self._replace(running)
        return True

    def has_ended(self, running: Running) -> bool:
        """Returns whether nothing of an abandoned call runs any more."""
        return id(running[0]) not in self.lost and offloads.have_ended(running[3])

    def is_in_handler(self) -> bool:
        """Returns whether the calling thread or task is that of a running handler."""
        callers: list[object] = [threading.get_ident()]
        with suppress(RuntimeError):  # This thread has no event loop.
            callers.append(asyncio.current_task())
        return any(place in callers for _, _, place, _ in self.running.copy().values())

    def stack(self, running: Running) -> traceback.StackSummary:
        """Returns where the handler is, the outermost frame first, and without the client's own frames."""
        if id(running[0]) in self.held:  # The handler has ended.
            return traceback.StackSummary()
        frames = [each for each in self._frames(running) if not each.f_code.co_filename.startswith(OWN_FOLDER)]
        return traceback.StackSummary.extract((frame, frame.f_lineno) for frame in frames)

    def cancel(self, running: Running) -> None:
        """Asks the handler to end."""
        for job in jobs_of(running[0]):
            job.__dict__["is_cancelled"] = True

    def blocked_s(self) -> float:
        """Returns for how long the handlers' event loop has been blocked, or 0 if the handlers run in threads.

        A block is noticed only from the first call of this method during it.
        """
        return 0.0

    def is_executing(self, running: Running) -> bool:  # noqa: ARG002
        """Returns whether the call has a thread at this moment. A task that awaits something has none."""
        return True

    def has_been_told(self, running: Running) -> bool:  # noqa: ARG002
        """Returns whether the cancellation has reached an abandoned call. It can't while the event loop is blocked."""
        return True

    def close(self) -> None:
        self.is_stopped = True

    @abstractmethod
    def _call(self) -> None:
        """Makes sure that waiting work starts if there is room for it."""

    @abstractmethod
    def _replace(self, running: Running) -> None: ...

    @abstractmethod
    def _frames(self, running: Running) -> list[FrameType]: ...

    def _may_be_signal(self, raised: BaseException) -> bool:
        """Returns whether a signal to the whole process group, such as Ctrl-C, may have ended a call in a pool."""
        return isinstance(raised, BrokenExecutor | KeyboardInterrupt) and not (self._is_supervised or self.is_forked)

    def _waits_for_signal(self, raised: BaseException) -> Generator[float]:
        """Yields the times to sleep until it is known whether a signal that stops the worker has caused the error."""
        deadline = time.monotonic() + SIGNAL_S
        while self._may_be_signal(raised) and not self.is_stopped and time.monotonic() < deadline:
            yield LOOK_S

    def _failure(self, work: Work, raised: BaseException) -> BaseException | None:
        if os.getpid() != self._process_id:  # A process that the handler has forked must not go on as a worker.
            _exit_as_by(raised)
        if self.is_stopped and self._may_be_signal(raised):
            return Released()
        return self._conclude(work, as_failure(raised))

    def _waits_for_offloads(self, work: Work, error: BaseException | None, own: Offloads) -> Generator[float]:
        """Yields the times to sleep until the work that an ended handler has started, as in a pool, has ended too.

        A handler with a timeout of its own fails while its work goes on. That work must not run beside the job's retry,
        so the call lasts until the work has ended, or is given up at its time limit. This applies only under a
        supervisor, which can kill the work. A cancelled job always waits for its work, so that the next job of its key
        does not run beside it.
        """
        key, failed_at = id(work), time.monotonic()
        can_be_ended = isinstance(error, Failed) and self._has_time_limit and self._is_supervised
        if error is not None and (can_be_ended or any(job.is_cancelled for job in jobs_of(work))):
            self.held[key] = error
            try:
                while key in self.running:
                    with_tasks = time.monotonic() - failed_at < TASKS_S
                    if offloads.have_ended(own, with_tasks=with_tasks, of_caller=offloads.caller.get()):
                        break
                    yield LOOK_S
            finally:
                del self.held[key]
        if own and self._has_time_limit:
            self.leftovers[id(own)] = own

    def _end(self, work: Work, error: BaseException | None) -> bool:
        """Reports the result of a call, unless it was abandoned. Returns whether it did."""
        is_wanted = self.running.pop(id(work), None) is not None
        if is_wanted:
            if self._is_supervised:
                self._host.ended(work, error)
            self._ended.append((work, error))
        else:
            self.lost.discard(id(work))
        if not self._is_engine_called:
            self._is_engine_called = True
            self._on_ended()
        return is_wanted


class Threads(Runner):
    """Runs a plain handler in daemon threads, so that one which hangs can't keep the process from exiting.

    A thread makes one call after the other. Another thread takes over the rest only while a handler blocks, so a
    handler that returns at once causes no thread switch.
    """

    def __init__(self, assignment: Assignment) -> None:
        super().__init__(assignment)
        self._calls: SimpleQueue[bool] = SimpleQueue()
        """Idle threads wait here. False ends them."""
        self._idle: deque[None] = deque()
        self._unstarted: deque[None] = deque([None] * self._count)
        """`_idle` and `_unstarted` count threads by their length. They are deques so that no lock is needed."""
        self._is_thread_called = False
        if self._has_time_limit:
            offloads.follow_pools()

    def close(self) -> None:
        super().close()
        self._calls.put(False)

    def _call(self) -> None:
        if not self.waiting or self._is_thread_called:
            return
        self._is_thread_called = True
        self._calls.put(True)
        try:
            self._idle.pop()
        except IndexError:
            with suppress(IndexError):
                self._unstarted.pop()
                self._start_thread()

    def _replace(self, running: Running) -> None:
        self.cancel(running)
        if not self.is_stopped:
            self._calls.put(True)
            self._start_thread()

    def _frames(self, running: Running) -> list[FrameType]:
        return _frames_of_thread(running[2])

    def _start_thread(self) -> None:
        threading.Thread(target=self._serve, name="falconq-handler", daemon=True).start()

    def _serve(self) -> None:
        thread_id = threading.get_ident()
        reserve_headers.set(self._reserve_headers)
        own_variable_count = 1 + self._has_time_limit
        context: contextvars.Context | None
        while self._calls.get():
            self._is_thread_called = False
            while not self.is_stopped:
                try:
                    work = self.waiting.popleft()
                except IndexError:
                    break
                now = time.monotonic()
                if self._is_supervised:
                    self._host.started(work, now)
                own: Offloads = {}
                self.running[id(work)] = work, now, thread_id, own
                context, error = contextvars.copy_context(), None
                try:
                    if self._has_time_limit:
                        context.run(offloads.current.set, own)
                    if not self._is_thread_called:
                        self._call()
                    context.run(self._handle, work)
                    if self.is_forked:
                        sys.exit(0)
                except BaseException as raised:  # noqa: BLE001 (it becomes the outcome)
                    for pause_s in self._waits_for_signal(raised):
                        time.sleep(pause_s)
                    error = context.run(self._failure, work, raised)
                else:
                    if type(work) is list or "failure" in work.__dict__:
                        error = context.run(self._conclude, work, None)
                if len(context) > own_variable_count:  # Most calls set no variable.
                    _keep_thread_locals(context)
                if self._has_time_limit and (own or error is not None):
                    for pause_s in self._waits_for_offloads(work, error, own):
                        time.sleep(pause_s)
                if not self._end(work, error):
                    return
            work = error = context = None  # An idle thread must not keep its last job alive.
            self._idle.append(None)
        self._calls.put(False)


class Tasks(Runner):
    """Runs an `async` handler, each call in a task of its own. It must be created in the handler's event loop."""

    can_cancel = True

    def __init__(self, assignment: Assignment) -> None:
        super().__init__(assignment)
        self._loop = asyncio.get_running_loop()
        offloads.follow(self._loop, with_tasks=self._has_time_limit)
        self._create_task = offloads.task_creator(self._loop)
        self._common: Offloads | None = None if self._has_time_limit else offloads.Common()
        """The shared record of the work that handlers have started, as in pools, or None if each call has its own.

        Without a time limit, one record is enough, since only a stop gives calls up, and it gives up all at once.
        """
        self._context = contextvars.copy_context()
        self._context.run(offloads.current.set, self._common)
        self._context.run(reserve_headers.set, self._reserve_headers)
        self._thread_id = threading.get_ident()
        self._owner = asyncio.current_task()
        """The task that awaits the worker's run, and whose cancellation stops it."""
        self._earlier_cancellations = 0 if self._owner is None else self._owner.cancelling()
        self._tasks: set[asyncio.Task[None]] = set()
        """The tasks that occupy one of the `concurrency` places. Only the handler's loop uses this."""
        self._abandoned: set[asyncio.Task[None]] = set()
        self._is_loop_called = False
        self._asked_at = math.inf
        """When a test callback was scheduled in the handlers' loop, or infinity once it has run. It reveals a block."""

    def cancel(self, running: Running) -> None:
        def cancel() -> None:
            if id(running[0]) not in self.held:  # In `held`, the handler has ended, and only work that it started runs.
                for job in jobs_of(running[0]):
                    note_cancellation_seen(job)  # The handler may catch the `CancelledError`, and return.
                running[2].cancel()

        super().cancel(running)
        self._in_loop(cancel)

    def blocked_s(self) -> float:
        now, asked_at = time.monotonic(), self._asked_at
        if asked_at == math.inf:
            self._asked_at = now
            self._in_loop(setattr, self, "_asked_at", math.inf)
        return max(now - asked_at, 0.0)

    def is_executing(self, running: Running) -> bool:
        return bool(running[2].get_coro().cr_running)

    def has_been_told(self, running: Running) -> bool:
        return running[2] not in self._tasks

    def _call(self) -> None:
        if self.waiting and not self._is_loop_called:
            self._is_loop_called = True
            self._loop.call_soon_threadsafe(self._start_tasks)

    def _replace(self, running: Running) -> None:
        def replace(task: asyncio.Task[None]) -> None:
            self._tasks.discard(task)
            self._abandoned.add(task)  # The loop keeps only a weak reference to a task.
            task.add_done_callback(self._abandoned.discard)
            self._start_tasks()

        self.cancel(running)
        self._in_loop(replace, running[2])

    def _frames(self, running: Running) -> list[FrameType]:
        coroutine, frames = running[2].get_coro(), []
        if coroutine.cr_running:
            return _frames_of_thread(self._thread_id)
        while (frame := getattr(coroutine, "cr_frame", None)) is not None:
            frames.append(frame)
            coroutine = coroutine.cr_await
        return frames

    def _in_loop(self, function: Callable[..., object], *arguments: object) -> None:
        with suppress(RuntimeError):  # A closed loop has given up on its tasks.
            self._loop.call_soon_threadsafe(function, *arguments)

    def _start_tasks(self) -> None:
        self._is_loop_called = False
        for _ in range(min(len(self.waiting), self._count - len(self._tasks))):
            self._start_task()

    def _start_task(self) -> None:
        place: list[asyncio.Task[None]] = []
        task = self._create_task(self._run(place), name="falconq-handler", context=self._context.copy())
        place.append(task)
        self._tasks.add(task)

    async def _run(self, place: list[asyncio.Task[None]]) -> None:
        if not place:  # An eager task factory runs this before `_start_task` has put the task into `place`.
            await asyncio.sleep(0)
        task = place.pop()
        try:
            work = None if self.is_stopped else self.waiting.popleft()
        except IndexError:
            work = None
        if work is None:
            self._leave(task)
            return
        now = time.monotonic()
        if (own := self._common) is None:
            offloads.current.set(own := {})
        else:
            offloads.caller.set(now)
        if self._is_supervised:
            self._host.started(work, now)
        self.running[id(work)] = work, now, task, own
        error: BaseException | None = None
        try:
            await self._handle(work)
            if type(work) is list or "failure" in work.__dict__:
                self._conclude(work, None)
        except asyncio.CancelledError as raised:
            # A release has neither a back-off nor a limit, so the handler's own cancellation must not cause one.
            error = Released() if self._has_interrupted(work) else self._conclude(work, as_failure(raised))
        except BaseException as raised:
            if isinstance(raised, KeyboardInterrupt) and _may_be_ctrl_c():
                error = Released()
                raise
            await _pause(self._waits_for_signal(raised))
            error = self._failure(work, raised)
        finally:
            if error is not None or (self._has_time_limit and own):
                await _pause(self._waits_for_offloads(work, error, own))
            if self._end(work, error):
                self._leave(task)

    def _has_interrupted(self, work: Work) -> bool:
        """Returns whether the worker has cancelled this call, or is being cancelled together with all other tasks."""
        is_run_cancelled = self._owner is not None and self._owner.cancelling() > self._earlier_cancellations
        return is_run_cancelled or all("is_cancelled" in job.__dict__ for job in jobs_of(work))

    def _leave(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if self.waiting and not self.is_stopped:
            self._start_task()


def _keep_thread_locals(context: contextvars.Context) -> None:
    """Copies into the thread's own context the variables that libraries expect to last from one job to the next.

    Django keeps its caches in asgiref's `Local`, and programs push Flask's contexts once for each thread.
    """
    for variable, value in context.items():
        if variable.name in {"asgiref.local", "flask.app_ctx", "flask.request_ctx"}:
            variable.set(value)


async def _pause(pauses: Generator[float]) -> None:
    """Sleeps for each of these times. A cancellation only ends the sleep, since the handler's outcome is known."""
    with closing(pauses), suppress(asyncio.CancelledError):
        for pause_s in pauses:
            await asyncio.sleep(pause_s)


def _exit_as_by(raised: BaseException) -> NoReturn:
    if isinstance(raised, SystemExit) and isinstance(raised.code, int | None):
        os._exit(raised.code or 0)
    traceback.print_exception(raised)
    os._exit(1)


def _may_be_ctrl_c() -> bool:
    is_main = threading.current_thread() is threading.main_thread()
    return is_main and not isinstance(signal.getsignal(signal.SIGINT), StopSignals)


def _frames_of_thread(thread_id: int) -> list[FrameType]:
    """Returns the thread's frames below the runner's own."""
    frame, frames = sys._current_frames().get(thread_id), []  # noqa: SLF001 (it is documented)
    while frame is not None and frame.f_code.co_filename != __file__:
        frames.append(frame)
        frame = frame.f_back
    return frames[::-1]
