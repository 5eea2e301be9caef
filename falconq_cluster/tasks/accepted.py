"""The requests that a worker makes for a task that it has accepted.

Task libraries treat an error of the broker or the result backend as a failure of the task. So such a request may use
the nodes' reserve, the extra capacity that they keep for accepted work, and is retried for as long as the cluster is
full or down. The task keeps its lease meanwhile, because other threads extend it.

Rules:
- A *step* is a function that makes requests. It is repeated as a whole, so its publishes need one idempotency key.
- A wait does not count toward the task's time limit. Each library has a subclass of `AcceptedTask` for that.
- The threads and greenlets that a task starts belong to it until it ends.
- A publish into a full queue that the same worker consumes would wait for itself, because the worker is busy with the
  task that waits. It is repeated in the name of that queue, for whose own writes the nodes keep further room.
- Outside a task, a step runs once, with the client's own timeout and errors.
"""

import asyncio
import logging
import math
import random
import threading
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar, Token

from falconq_cluster.client import AsyncClient, Client, ProblemError
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.client.reserve import headers_for, pass_reserve_on, published_topic, reserve_headers, use_reserve
from falconq_cluster.client.workers.leasing.leases import is_transient

log = logging.getLogger(__name__)

PAUSE_S_MIN, PAUSE_S_MAX = 0.5, 5.0
PAUSE_SHARE = 0.1
"""The pause between two attempts is about this fraction of the time waited so far."""
SLOW_S = 0.5
"""A step shorter than this counts toward the time limit, so that a task which loops over requests still times out."""
LOG_S = 60.0

current_task: ContextVar[AcceptedTask | None] = ContextVar("falconq_accepted_task", default=None)
attempt_s: ContextVar[float | None] = ContextVar("falconq_attempt_s", default=None)
"""The longest time for a request of the attempt in progress, which may be infinite. It is None outside an attempt."""
_logged_at: dict[str, float] = {}
"""When this process last logged a wait, for each error code."""


class AcceptedTask:
    """A task that a worker is processing, and the time that it has spent waiting for the cluster."""

    gives_up_at = math.inf
    """The monotonic time at which a wait calls `raise_if_abandoned` at the latest."""

    def __init__(
        self, name: str, source: tuple[str, str] | None = None, shared: Iterable[tuple[str, str]] = ()
    ) -> None:
        """`source` is its topic and consumer, if they are known. `shared` has all those that share its worker."""
        self.name, self.source, self.shared = name, source, shared
        self.has_ended = False
        self.waited_s = 0.0
        self._waited_until = -math.inf
        self._starts: list[float] = []
        """When each step in progress began. A task may run several at a time."""
        self._lock = threading.RLock()

    @property
    def waiting_since(self) -> float:
        """When the oldest step in progress began, or infinity if there is none."""
        return min(self._starts, default=math.inf)

    def left_s(self, deadline: float) -> float:
        """Returns the time until this monotonic deadline, extended by the time spent waiting for the cluster."""
        return left_s(deadline + self.waited_s, self.waiting_since)

    def adjust_time_limit(self) -> None:
        """This is called whenever a step begins or ends."""

    def note_overflow(self, source: tuple[str, str]) -> None:
        """This is called when a publish has found no room in another queue of this worker."""

    def raise_if_abandoned(self) -> None:
        """Raises an exception that is no failure of the task, if the worker can't wait any longer."""

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Keeps the time limit from ending the task during the block."""
        began = time.monotonic()
        try:
            with self._lock:
                self._starts.append(began)
                self.adjust_time_limit()
            yield
        finally:
            with self._lock:
                if began in self._starts:  # An exception from a signal handler may have prevented the append.
                    self._starts.remove(began)
                if (now := time.monotonic()) - began >= SLOW_S:
                    self.waited_s += now - max(began, self._waited_until)
                    self._waited_until = now
                self.adjust_time_limit()


class _TaskHeaders(dict[str, str]):
    """The headers for a task's reserve. They name the task, because its threads inherit nothing else."""

    task: AcceptedTask


def share_with_threads(task: AcceptedTask) -> Token[Mapping[str, str]]:
    """Gives this context the task's reserve, and lets the threads and greenlets that it starts find the task."""
    pass_reserve_on()
    headers = _TaskHeaders((task.source is None and reserve_headers.get()) or headers_for(task.source))
    headers.task = task
    return reserve_headers.set(headers)


def running_task() -> AcceptedTask | None:
    """Returns the task that runs here or has started this thread, unless it has ended."""
    task = current_task.get() or getattr(reserve_headers.get(), "task", None)
    return None if task is None or task.has_ended else task


def left_s(deadline: float, waiting_since: float) -> float:
    """Returns the time until the deadline, which is infinite during a step that began before it."""
    return math.inf if waiting_since < deadline else deadline - time.monotonic()


@contextmanager
def processing(task: AcceptedTask) -> Iterator[None]:
    """Makes this the current task during the block."""
    token, shared = current_task.set(task), share_with_threads(task)
    try:
        yield
    finally:
        task.has_ended = True
        reserve_headers.reset(shared)
        current_task.reset(token)


def complete[T](task: AcceptedTask | None, step: Callable[[], T]) -> T:
    """Returns the step's result, however long that takes. Raises its errors that are not transient."""
    if task is None or attempt_s.get() is not None:
        return step()
    with _Wait(task).lasting() as wait:
        while True:
            with wait.attempt():
                return step()
            time.sleep(wait.pause_s())


async def complete_async[T](task: AcceptedTask | None, step: Callable[[], Awaitable[T]]) -> T:
    """Works like `complete`."""
    if task is None:
        return await step()
    with _Wait(task).lasting() as wait:
        while True:
            with wait.attempt():
                return await step()
            await asyncio.sleep(wait.pause_s())


class _Wait:
    """The attempts of one step."""

    def __init__(self, task: AcceptedTask) -> None:
        self._task, self._began = task, time.monotonic()
        self._in_name_of: tuple[str, str] | None = None
        """The full queue of this worker in whose name the next attempt publishes."""

    @contextmanager
    def lasting(self) -> Iterator[_Wait]:
        try:
            with self._task.waiting(), use_reserve(self._task.source):
                yield self
        except ProblemError:
            raise
        except BaseException:  # A worker that shuts down interrupts its tasks with all kinds of exception.
            self._task.raise_if_abandoned()
            raise

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """Suppresses a transient error."""
        token = attempt_s.set(max(self._task.gives_up_at - time.monotonic(), PAUSE_S_MIN))
        in_name_of, self._in_name_of = self._in_name_of, None
        try:
            with use_reserve(in_name_of):
                yield
        except ProblemError as error:
            if not is_transient(error) or self._task.has_ended:
                raise
            self._task.raise_if_abandoned()
            if in_name_of is None and (full := self._full_queue(error)) is not None:
                self._in_name_of = full
                self._task.note_overflow(full)
            else:
                self._log(error)
        finally:
            attempt_s.reset(token)

    def _full_queue(self, error: ProblemError) -> tuple[str, str] | None:
        """Returns the other queue of this worker whose size has caused the refusal, or None."""
        is_for_size = error.code.code == "topic_full" or "storedBytes" in error.details
        others = (each for each in self._task.shared if each != self._task.source)
        return next((each for each in others if each[0] == published_topic.get()), None) if is_for_size else None

    def pause_s(self) -> float:
        if self._in_name_of is not None:
            return 0
        now = time.monotonic()
        share_s = min(max(PAUSE_SHARE * (now - self._began), PAUSE_S_MIN), PAUSE_S_MAX)
        return min(share_s * random.SystemRandom().uniform(0.75, 1.25), max(self._task.gives_up_at - now, 0))

    def _log(self, error: ProblemError) -> None:
        now, code = time.monotonic(), error.code.code
        if now - _logged_at.get(code, -math.inf) >= LOG_S:
            _logged_at[code] = now
            text = "Task %s waits for the cluster, so far for %.0f s, and others may too. The last error was %s: %s"
            log.warning(text, self._task.name, now - self._began, code, error.message)


class TaskClient(Client):
    """A client that does not back off within an attempt of `complete`, which retries the whole step with its checks."""

    def ask[T](self, call: Call[T]) -> T:
        if (timeout_s := attempt_s.get()) is None:
            return super().ask(call)
        return Client.ask(self.within(min(timeout_s, self._timeout_s)), call.changed(may_pause=False))

    def disconnect(self) -> None:
        """Closes the idle connections, without waiting for the publishes of other threads."""
        self._transport.close()


class AsyncTaskClient(AsyncClient):
    """Works like `TaskClient`."""

    async def ask[T](self, call: Call[T]) -> T:
        return await super().ask(call if attempt_s.get() is None else call.changed(may_pause=False))
