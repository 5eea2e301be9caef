"""Keeps a number of children running, until a signal comes, or one ends for a reason that a new one would share."""

from __future__ import annotations

import asyncio
import logging
import signal
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

from falconq_cluster.client.workers.signals import StopSignals, handling
from falconq_cluster.supervisor import processes
from falconq_cluster.supervisor.child import Child, Suspect
from falconq_cluster.supervisor.program import HANGUP, USER_SIGNALS, Program
from falconq_cluster.supervisor.shared import POLL_S

log = logging.getLogger("falconq.supervisor")

CHILDREN_PER_PROCESS_MAX = 4
"""Children that are being replaced still use memory. With this many in all, a replacement waits for one to end."""
SUSPECTS_MAX = 2_000
"""The oldest are forgotten. One that is still a danger becomes a suspect again."""
DEBOUNCE_MS = 200


class Supervisor:
    """It imports none of the application's code. Other threads may ask whether it is ready and live."""

    def __init__(self, program: Program, count: int = 1, *, reloads: bool = False) -> None:
        self._program, self._count, self._reloads = program, count, reloads
        self._children: dict[asyncio.Task[int | None], Child] = {}
        self._suspects: dict[Suspect, None] = {}
        self._signals = StopSignals(lambda: None, lambda: None)
        self._has_changed = threading.Event()
        self._other_signals: deque[int] = deque()
        self._handles_hangup = False
        self._successors: set[Child] = set()
        """The children that were started while one that they replace was still there."""
        self._may_overlap = True
        """This is cleared when such a child fails to start, as it does if its predecessor holds a port or a lock."""

    def is_ready(self) -> bool:
        """Whether each place has a child that responds, is not stopping, and got a response to its last pulls."""
        return (
            not self._signals.has_come and sum(each.is_ready for each in self._children.copy().values()) >= self._count
        )

    def is_live(self) -> bool:
        """Whether no child is frozen without a limit that will end it."""
        return all(each.is_live for each in self._children.copy().values())

    def run(self) -> int:
        """Returns the exit code of the first child that has failed, or 0. Only the main thread may call it."""
        hangup = [] if HANGUP is None or signal.getsignal(HANGUP) == signal.SIG_IGN else [HANGUP]  # `nohup` ignores it.
        with (
            handling((signal.SIGINT, signal.SIGTERM), self._signals),
            handling((*hangup, *USER_SIGNALS), lambda number, _: self._other_signals.append(number)),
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
            log.info("A file has changed, so the workers start again.")
            self._has_changed.clear()

    async def _run_children(self) -> int:
        children, codes = self._children, list[int]()
        while True:
            for task in [each for each in children if each.done()]:
                child, code = children.pop(task), task.result()
                if code and child in self._successors and not child.has_started:
                    log.warning(
                        "A process could not start beside the one that it replaces, so the next ones will wait."
                    )
                    self._may_overlap = False
                elif code is not None:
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
                retiring_count = sum(each.is_retiring for each in children.values()) if self._may_overlap else 0
                missing = self._count - len(children) + retiring_count
                for _ in range(min(missing, CHILDREN_PER_PROCESS_MAX * self._count - len(children))):
                    child = Child(self._program, self._suspects, self._add_suspects)
                    children[asyncio.create_task(child.watch())] = child
                    if retiring_count:
                        self._successors.add(child)
            await self._pause()

    def _is_interrupted(self) -> bool:
        return self._signals.has_come or self._has_changed.is_set()

    async def _pause(self) -> None:
        processes.reap_orphans({each.id for each in self._children.values()})
        self._pass_on_signals()
        await asyncio.sleep(POLL_S)

    def _pass_on_signals(self) -> None:
        """A hangup that the application does not handle stops the command, whose terminal may have been closed."""
        children = self._children.values()
        self._handles_hangup |= any(each.handles_hangup for each in children)
        while self._other_signals:
            if (number := self._other_signals.popleft()) != HANGUP:
                receivers = list(children)
            else:
                receivers = [each for each in children if each.handles_hangup]
                if not self._handles_hangup and not self._signals.has_come:
                    self._signals(number, None)
            for each in receivers:
                each.pass_on(number)

    def _add_suspects(self, suspects: list[Suspect]) -> None:
        self._suspects |= dict.fromkeys(suspects)
        for oldest in list(self._suspects)[:-SUSPECTS_MAX]:
            del self._suspects[oldest]

    @contextmanager
    def _watching_files(self) -> Iterator[None]:
        """With `reloads`, it misses no change of a Python file once it has been entered."""
        if not self._reloads:
            yield
            return
        import watchfiles  # noqa: PLC0415 (it is optional)

        is_over, is_python = threading.Event(), watchfiles.PythonFilter()
        # With a filter of its own, `watch` would not yield for as long as another file keeps changing.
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
                if any(is_python(*each) for each in changes):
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
