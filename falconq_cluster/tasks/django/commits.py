"""Puts off a publish until the open transactions of this thread have been committed."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from django.db import DEFAULT_DB_ALIAS, connections, transaction


def open_transactions() -> list[str]:
    """Returns the aliases of the databases in which this thread has an atomic block.

    A `TestCase` opens an atomic block in every database. Those blocks are ignored if any other is open. If none is,
    only one database is returned, preferably `default`, whose callbacks `captureOnCommitCallbacks()` runs.
    """
    opened = [each for each in connections.all(initialized_only=True) if each.in_atomic_block]
    opened.sort(key=lambda each: each.alias != DEFAULT_DB_ALIAS)
    own = [each for each in opened if not all(getattr(block, "_from_testcase", False) for block in each.atomic_blocks)]
    return [each.alias for each in own or opened[:1]]


@dataclass(slots=True, eq=False)
class _Hook:
    """A task's callback in one database. Only its first call counts."""

    alias: str
    waiting: set[str]
    """The databases that have not committed yet. All hooks of the task share this set."""
    result: Any
    publish: Callable[[], None]
    errors: list[Exception] | None = None
    """During a commit, an error goes here, since raising it would skip the other callbacks. Otherwise it is raised."""

    def __call__(self) -> None:
        if self.alias not in self.waiting:
            return
        self.waiting.remove(self.alias)
        if self.waiting:
            return
        try:
            self.publish()
        except Exception as error:
            if self.errors is None:
                raise
            self.errors.append(error)


def after_commits(aliases: list[str], result: Any, publish: Callable[[], None]) -> None:
    """Calls the function after the last of these databases has committed, and never if one of them rolls back."""
    waiting = set(aliases)
    for alias in aliases:
        connection = connections[alias]
        if "run_and_clear_commit_hooks" not in vars(connection):
            connection.run_and_clear_commit_hooks = partial(_run_hooks, connection)
        transaction.on_commit(_Hook(alias, waiting, result, publish), using=alias)


def uncommitted_result(result_id: str) -> Any:
    """Returns the result of a task that waits for a transaction of this thread, or None."""
    hooks = (hook for each in connections.all(initialized_only=True) for hook in _hooks_of(each))
    return next((hook.result for hook in hooks if hook.waiting and hook.result.id == result_id), None)


def _hooks_of(connection: Any) -> list[_Hook]:
    return [callback for _, callback, *_ in connection.run_on_commit if isinstance(callback, _Hook)]


def _run_hooks(connection: Any) -> None:
    """Runs a commit's callbacks, and then raises the error of the first publish that has failed.

    Django skips the rest after a callback that raises, which would lose committed tasks.
    """
    hooks = _hooks_of(connection)
    errors: list[Exception] = []
    for hook in hooks:
        hook.errors = errors
    try:
        type(connection).run_and_clear_commit_hooks(connection)
    finally:
        for hook in hooks:
            hook()
        if errors:
            first, *others = errors
            for other in others:
                first.add_note(" ".join([*getattr(other, "__notes__", ()), repr(other)]))
            raise first
