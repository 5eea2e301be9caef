"""Keeps a request's coroutine within the node's work budget.

A handler runs in pieces: from its start or from an `await` that has waited, to the next one that waits. `paced` stands
between the handler and its task. It counts the time of each piece, and holds the next one back while the budget is
spent. So handlers need no code of their own for it, whatever they wait for. They only must keep each piece short.
"""

import asyncio
import types
from collections.abc import Callable, Coroutine, Generator
from contextvars import Context, copy_context
from typing import Any

from falconq_cluster.server.broker.api.work_budget import WorkBudget


class _Turn(asyncio.Future[None]):
    """A future whose waiting task resumes synchronously, inside the call of `take`.

    With a plain future the task would resume in the next loop iteration. The work budget could then not measure its
    time, and would not know how many more tasks to wake.
    """

    def add_done_callback(self, wake: Callable[[Any], object], /, *, context: Context | None = None) -> None:
        # Compare with None, because an empty `Context` is falsy.
        self._wake, self._wake_context = wake, copy_context() if context is None else context
        super().add_done_callback(wake, context=self._wake_context)

    def take(self) -> None:
        if not self.cancelled():
            self.remove_done_callback(self._wake)
            self.set_result(None)
            self._wake_context.run(self._wake, self)


@types.coroutine
def paced[T](budget: WorkBudget, kind: str, coroutine: Coroutine[Any, Any, T]) -> Generator[Any, None, T]:
    """Awaits the coroutine, and pauses it while the work budget is spent.

    A cancellation is passed on without a pause, so that a pull whose client is gone takes no messages.
    """
    error: BaseException | None = None
    while True:
        if budget.is_spent and (error is None or isinstance(error, Exception)):
            turn = _Turn()
            budget.defer(kind, turn.take)
            try:
                yield from turn
            except BaseException as interruption:  # noqa: BLE001  # The coroutine gets it.
                error = interruption
            del turn  # Avoid a reference cycle: `turn` refers to the task, whose exception refers to this frame.
        began_ns = budget.now_ns()
        try:
            awaited = coroutine.send(None) if error is None else coroutine.throw(error)
        except StopIteration as stop:
            return stop.value  # type: ignore[no-any-return]
        finally:
            error = None
            budget.spend(began_ns)
        try:
            yield awaited
        except BaseException as raised:  # noqa: BLE001  # The coroutine gets it.
            error = raised
        del awaited  # A future keeps its result, which may be large.
