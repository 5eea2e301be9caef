"""Keeps a number of child processes running.

It stops on a signal, or when a child ends for a reason that would also end its replacement.
"""

import asyncio
import logging
import signal
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

from falconq_cluster.client.workers.engine.signals import StopSignals, handling
from falconq_cluster.supervisor import processes
from falconq_cluster.supervisor.child import Child
from falconq_cluster.supervisor.console import logging_in_thread
from falconq_cluster.supervisor.history import History
from falconq_cluster.supervisor.program import HANGUP, SUSPEND, USER_SIGNALS, Program
from falconq_cluster.supervisor.shared import POLL_S

log = logging.getLogger("falconq.supervisor")

CHILDREN_PER_PROCESS_MAX = 4
"""Limits all children, including those that are being replaced, to this multiple of `--processes`.

A child that is being replaced still uses memory, so at the limit a replacement waits until a child has ended.
"""
DEBOUNCE_MS = 200


class Supervisor:
    """Starts and replaces the child processes, without importing any of the application's code.

    Other threads may call `is_ready` and `is_live`.
    """

    def __init__(self, program: Program, count: int, *, reloads: bool) -> None:
        self._program, self._count, self._reloads = program, count, reloads
        self._children: dict[asyncio.Task[int | None], Child] = {}
        self._codes: list[int] = []
        """The exit codes of the children that are not replaced. With the first one, the others stop too."""
        self._history = History()
        self._is_full = False
        self._signals = StopSignals(lambda: None, lambda: None)
        self._has_changed = threading.Event()
        self._other_signals: deque[int] = deque()
        self._handles_hangup = False
        self._successors: set[Child] = set()
        """The children that were started while the child that they replace was still running."""
        self._may_overlap = True
        """Whether a replacement may start while the child that it replaces is still running.

        It becomes False once such a start fails, as it does if the old child holds a port or a lock.
        """

    def is_ready(self) -> bool:
        """Whether at least `count` children respond, take jobs, and got responses to their last pulls."""
        return (
            not self._signals.has_come and sum(each.is_ready for each in self._children.copy().values()) >= self._count
        )

    def is_live(self) -> bool:
        """Whether every child either works, or will be killed at a deadline if it stays frozen."""
        return all(each.is_live for each in self._children.copy().values())

    def run(self) -> int:
        """Returns the exit code of the first child that has failed, or 0. Only the main thread may call it."""
        # Handle the terminal's signals only if they are not being ignored, as SIGHUP is under `nohup`.
        of_terminal = [each for each in (HANGUP, SUSPEND) if each and signal.getsignal(each) != signal.SIG_IGN]
        with (
            logging_in_thread(log, logging.getLogger("falconq.client")),
            handling((signal.SIGINT, signal.SIGTERM), self._signals),
            handling((*of_terminal, *USER_SIGNALS), lambda number, _: self._other_signals.append(number)),
            self._watching_files(),
        ):
            code = asyncio.run(self._run())
        return code if self._signals.second is None else 128 + self._signals.second

    async def _run(self) -> int:
        while True:
            code = await self._run_children()
            if self._reloads and not self._is_interrupted():
                log.warning("The workers have ended, and will start again when a file changes.")
                while not self._is_interrupted():
                    await self._pause()
            if self._signals.has_come or not self._reloads:
                return code
            self._has_changed.clear()

    async def _run_children(self) -> int:
        children, codes = self._children, self._codes
        program = self._program
        codes.clear()
        while True:
            for task in [each for each in children if each.done()]:
                child, code = children.pop(task), task.result()
                if code and child in self._successors and not child.has_started:
                    log.warning(
                        "A process could not start beside the one that it replaces, so the next ones will wait."
                    )
                    self._may_overlap = False
                elif code is not None:
                    if not (code or codes or self._is_interrupted()):
                        text = "Worker process %d was stopped by a signal or by the application, so all workers stop."
                        log.warning(text, child.id)
                    codes.append(code)
                self._successors.discard(child)
            if codes or self._is_interrupted():
                if not children:
                    return next(filter(None, codes), 0)
                for child in children.values():
                    child.stop()
                    if self._signals.second is not None:
                        child.abort()
            else:
                self._start_children(program)
                program = program._replace(is_replacement=True)
            await self._pause()

    def _start_children(self, program: Program) -> None:
        children = self._children
        retiring_count = sum(each.is_retiring for each in children.values()) if self._may_overlap else 0
        missing = self._count - len(children) + retiring_count
        room = CHILDREN_PER_PROCESS_MAX * self._count - len(children)
        if missing > room and not self._is_full:
            log.warning("No process can start, because %d that are being replaced still have jobs.", retiring_count)
        self._is_full = missing > room
        for _ in range(min(missing, room)):
            child = Child(program, self._history)
            children[asyncio.create_task(self._watch(child))] = child
            if retiring_count:
                self._successors.add(child)

    async def _watch(self, child: Child) -> int | None:
        code = await child.watch()
        if self._signals.first == signal.SIGINT:
            processes.pass_on_ctrl_c(child.id)
        is_followed = self._reloads or (code is None and not self._codes)
        await child.clean_up(is_followed=is_followed and not self._signals.has_come)
        return code

    def _is_interrupted(self) -> bool:
        return self._signals.has_come or self._has_changed.is_set()

    async def _pause(self) -> None:
        processes.reap_orphans({each.id for each in self._children.values()})
        self._pass_on_signals()
        await asyncio.sleep(POLL_S)

    def _pass_on_signals(self) -> None:
        """Passes the queued signals on to the children.

        If the application does not handle SIGHUP, that signal stops the command, because its terminal may have been
        closed.
        """
        children = self._children.values()
        self._handles_hangup |= any(each.handles_hangup for each in children)
        while self._other_signals:
            if (number := self._other_signals.popleft()) == SUSPEND:
                self._suspend(number)
            elif number != HANGUP or self._handles_hangup:
                for each in children:
                    if number != HANGUP or each.handles_hangup:
                        each.pass_on(number)
            elif not self._signals.has_come:
                self._signals(number, None)

    def _suspend(self, number: int) -> None:
        """Suspends the children and then this process, and resumes the children when this process is resumed.

        Ctrl-Z reaches only this process, because each child has a session of its own.
        """
        for child in self._children.values():
            child.set_suspended(is_suspended=True)
        handler = signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)
        signal.signal(number, handler)
        for child in self._children.values():
            child.set_suspended(is_suspended=False)

    @contextmanager
    def _watching_files(self) -> Iterator[None]:
        """With `reloads`, sets `_has_changed` when a Python file changes. Watching begins before the block runs."""
        if not self._reloads:
            yield
            return
        import watchfiles  # noqa: PLC0415 (it is optional)

        is_over, is_python = threading.Event(), watchfiles.PythonFilter()
        # Changes are filtered below. Given a filter, `watchfiles.watch` would not yield while an ignored file keeps
        # changing.
        batches = watchfiles.watch(
            self._program.directory,
            watch_filter=None,
            debounce=DEBOUNCE_MS,
            rust_timeout=DEBOUNCE_MS,
            yield_on_timeout=True,
            stop_event=is_over,
            ignore_permission_denied=True,
        )

        def watch() -> None:
            for changes in batches:
                if any(is_python(*each) for each in changes) and not self._has_changed.is_set():
                    log.info("A file has changed, so the workers stop and start again.")
                    self._has_changed.set()

        logging.getLogger("watchfiles").setLevel(logging.WARNING)
        next(batches)
        watching = threading.Thread(target=watch, name="falconq-files")
        watching.start()
        try:
            yield
        finally:
            is_over.set()
            watching.join()
