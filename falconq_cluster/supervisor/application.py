"""Finds the workers in an application's modules, sets up the log, and runs the workers in a child."""

import asyncio
import contextvars
import inspect
import logging
import signal
import sys
from annotationlib import Format
from collections.abc import Callable, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    ExitStack,
    asynccontextmanager,
    contextmanager,
    suppress,
)
from functools import partial
from operator import attrgetter
from typing import Any

from falconq_cluster.client import Client, Handlers, HandlersStuck, ProblemError
from falconq_cluster.client.connections.outages import KNOWN_ADDRESSES
from falconq_cluster.client.log import UNNAMED_LOG
from falconq_cluster.client.workers.base import BaseWorker, run_workers
from falconq_cluster.client.workers.handlers.event_loop import run_in
from falconq_cluster.common import exit_codes
from falconq_cluster.supervisor.console import SafeFormatter, log_to_console
from falconq_cluster.supervisor.host import SupervisedHost, exit_code_of
from falconq_cluster.supervisor.program import Program
from falconq_cluster.supervisor.shared import Shared


class NoWorker(Exception):
    """A name does not lead to a worker. The text says why."""


def run(program: Program, descriptor: int, supervisor_id: int) -> int:
    """Loads and runs the program's workers, and returns the child's exit code.

    The caller has already imported their modules, outside any event loop, as Django demands.
    """
    if program.is_replacement:
        KNOWN_ADDRESSES.add_all()
    host = SupervisedHost(program, Shared(descriptor), supervisor_id)
    try:
        with asyncio.Runner(loop_factory=_event_loop) as runner, ExitStack() as ends:
            context = contextvars.copy_context()
            make = partial(_call_factory, runner, context, ends)
            names = {each: name for name in program.names for each in _load(name, make)}  # Each runs only once.
            workers = [worker for each, name in names.items() for worker in _workers_of(name, each)]
            _set_up_log(program.log_level)
            run_in(runner, run_workers(workers, (signal.SIGINT, signal.SIGTERM), host=host), context)
    except NoWorker as error:
        sys.stderr.write(f"falconq: {error}\n")
        return exit_codes.USAGE
    except (ProblemError, HandlersStuck) as error:
        if not host.engines:
            sys.stderr.write(f"falconq: {error}\n")
        return exit_code_of(error)
    return 0


def _event_loop() -> asyncio.AbstractEventLoop:
    """Returns the event loop that the application got or set while it was imported, or else a new one.

    The application's objects may already be bound to that loop.
    """
    with suppress(RuntimeError):
        if not (loop := asyncio.get_event_loop()).is_closed():
            return loop
    asyncio.set_event_loop(loop := asyncio.new_event_loop())
    return loop


def _set_up_log(level: str) -> None:
    """Makes the workers' log lines appear, unless the application has configured their logger by name."""
    log_to_console(level)
    loggers = own, _, root = [logging.getLogger(name) for name in ("falconq.client", "falconq", None)]
    if UNNAMED_LOG.disabled:  # By default, `dictConfig` and `fileConfig` disable every logger that exists.
        own.disabled = False
    if any(each.level or each.handlers or not each.propagate for each in loggers if each is not root):
        return
    own.setLevel(min(logging.getLevelNamesMapping()[level], root.level or logging.DEBUG))
    if all(isinstance(each, logging.NullHandler) for each in root.handlers):
        own.addHandler(handler := logging.StreamHandler())
        handler.setFormatter(SafeFormatter())


def _call_factory(runner: asyncio.Runner, context: contextvars.Context, ends: ExitStack, factory: Any) -> Any:
    """Calls the application's function that makes workers, and returns them.

    If it is a generator or a context manager, `ends` finishes it after the workers end, so it can close what they use.
    """
    made = context.run(factory)
    if inspect.isgenerator(made) or inspect.isasyncgen(made):
        made = (contextmanager if inspect.isgenerator(made) else asynccontextmanager)(partial(lambda it: it, made))()
    if isinstance(made, AbstractAsyncContextManager):
        ends.callback(lambda: runner.run(made.__aexit__(None, None, None), context=context))
        return runner.run(made.__aenter__(), context=context)
    if isinstance(made, AbstractContextManager):
        ends.callback(context.run, made.__exit__, None, None, None)
        return context.run(made.__enter__)
    return runner.run(made, context=context) if inspect.iscoroutine(made) else made


def _load(name: str, make: Callable[[Any], Any]) -> list[BaseWorker[Any] | Handlers]:
    """Raises: NoWorker."""
    module_name, _, attribute = name.partition(":")
    if (module := sys.modules.get(module_name)) is None:
        raise NoWorker(f"there is no module {module_name} in {sys.path[0]} or among the packages")
    try:
        found = attrgetter(attribute)(module)
    except AttributeError:
        known = [each for each, value in vars(module).items() if isinstance(value, BaseWorker | Handlers)]
        advice = f"its workers are {', '.join(known)}" if known else "create it there with Handlers()"
        raise NoWorker(f"module {module_name} has no {attribute}; {advice}") from None
    if _takes_no_arguments(found):
        found = make(found)
    given = list(found) if isinstance(found, list | tuple) else [found]
    if not given:
        raise NoWorker(f"{name} gives no worker, because its {type(found).__name__} is empty")
    for each in given:
        if not isinstance(each, BaseWorker | Handlers):
            advice = "name your Handlers or the result of client.worker(...), not its handler"
            raise NoWorker(f"{name} gives a {type(each).__name__}; {advice}")
    return given


def _workers_of(name: str, given: BaseWorker[Any] | Handlers) -> Sequence[BaseWorker[Any]]:
    """Raises: NoWorker."""
    if isinstance(given, BaseWorker):
        return [given]
    try:
        return given.workers(Client.from_env())  # Such workers run `async` handlers too, in the command's event loop.
    except ValueError as error:
        raise NoWorker(f"{name} can't run: {error}") from error


def _takes_no_arguments(function: Any) -> bool:
    try:
        inspect.signature(function, annotation_format=Format.STRING).bind()
    except TypeError, ValueError:
        return False
    return True
