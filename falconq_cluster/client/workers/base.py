"""What both kinds of worker share: their handlers, and the runs that are in progress."""

import signal
from collections.abc import Callable, Coroutine, Iterable, Sequence
from typing import Any, Protocol, overload

from falconq_cluster.client.answers import Message
from falconq_cluster.client.workers.engine.engine import Engine
from falconq_cluster.client.workers.engine.host import Host
from falconq_cluster.client.workers.engine.plan import Plan
from falconq_cluster.client.workers.engine.process import run_engines
from falconq_cluster.client.workers.job import Job
from falconq_cluster.common.children import check_main_guard


class BaseWorker[Body = Any]:
    """A worker that shares a consumer's messages with other workers."""

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._engines: list[Engine] = []
        self._is_stopped = False

    @overload
    def handler[Handler: Callable[[Message], Any]](self, function: Handler) -> Handler: ...
    @overload
    def handler[T](self, function: Callable[[Job[Body]], T]) -> Callable[[Job[Body]], T]: ...
    @overload
    def handler[Outcomes: Sequence[Any] | Coroutine[Any, Any, Sequence[Any] | None] | None](
        self, function: Callable[[list[Job[Body]]], Outcomes]
    ) -> Callable[[list[Job[Body]]], Outcomes]: ...
    def handler(self, function: Callable[[Any], Any]) -> Callable[[Any], Any]:
        """Registers the function that processes each message. A plain function runs in `concurrency` threads.

        What it returns is the result of a job that was published with `keep_outcome_ms`, and is otherwise ignored.
        If the worker has `batch`, it takes a list of jobs, and returns None or a list with each job's result or error.
        """
        self._plan.handling.set_handler(function)
        return function

    def handler_for[Member](self, member: type[Member]) -> MemberDecorator[Member]:
        """Returns a decorator that registers the handler for one member of the union that is the `message_type`.

        The function of `handler` gets the members that have none of their own.
        Raises: TypeError if this is no member, or if the members have no tag that tells them apart.
        """
        self._plan.handling.check_member(member)

        def register[T](function: Callable[[Job[Member]], T]) -> Callable[[Job[Member]], T]:
            self._plan.handling.set_handler(function, member=member)
            return function

        return register

    def middleware[Middleware: Callable[[Job, Callable[[Any], Any]], Any]](self, function: Middleware) -> Middleware:
        """Registers a function that is called with each message and with the next middleware or the handler."""
        self._plan.handling.middleware.append(function)
        return function

    @property
    def topic(self) -> str:
        """The name of the worker's topic, or that of its `Spread`."""
        topic = self._plan.topic
        return topic if isinstance(topic, str) else topic.name

    @property
    def is_ready(self) -> bool:
        """Whether the worker runs, is not stopping, and got a response to its last pull."""
        return any(engine.is_ready for engine in self._engines.copy())

    def _stop(self) -> list[Engine]:
        """Tells each `run` or `drain` in progress to stop, and returns their engines."""
        self._is_stopped = True
        engines = self._engines.copy()
        for engine in engines:
            engine.stop()
        return engines


class MemberDecorator[Member](Protocol):
    """The decorator that `handler_for` returns."""

    def __call__[T](self, function: Callable[[Job[Member]], T], /) -> Callable[[Job[Member]], T]: ...


async def run_workers(
    workers: Sequence[BaseWorker[Any]],
    signals: Iterable[signal.Signals] = (),
    *,
    is_draining: bool = False,
    heeds_earlier_stop: bool = True,
    host: Host[Engine] | None = None,
) -> int:
    """Runs the workers until one ends, which stops the others. Returns how many messages were handled successfully.

    Their `async` handlers run in the caller's event loop.
    Raises: ProblemError, HandlersStuck, TypeError, and RuntimeError if a script lacks the main guard that it needs.
    """
    check_main_guard()
    # ruff: disable[SLF001]
    host = host or Host()
    runs = [(each, Engine(each._plan, host, is_draining=is_draining)) for each in workers]
    host.engines += [engine for _, engine in runs]
    for worker, engine in runs:
        worker._engines.append(engine)
        if worker._is_stopped and heeds_earlier_stop:
            engine.stop()
    try:
        await run_engines(host, signals)
    finally:
        for worker, engine in runs:
            worker._engines.remove(engine)
            worker._is_stopped = False
    # ruff: enable[SLF001]
    return sum(engine.done_count for _, engine in runs)
