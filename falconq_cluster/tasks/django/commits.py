"""Puts off a publish until the open transactions of this thread have been committed."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from django.db import connections, transaction


def open_transactions() -> list[str]:
    """Returns the aliases of the databases in which this thread has an atomic block.

    A `TestCase` opens an atomic block in every database. Those blocks are ignored if any other is open. If none is,
    only the first database is returned.
    """
    opened = [each for each in connections.all(initialized_only=True) if each.in_atomic_block]
    own = [each for each in opened if not all(getattr(block, "_from_testcase", False) for block in each.atomic_blocks)]
    return [each.alias for each in own or opened[:1]]


def after_commits(aliases: list[str], call: Callable[[], None]) -> None:
    """Calls the function after the last of these databases has committed, and never if one of them rolls back."""
    waiting = set(aliases)

    def committed(alias: str) -> None:
        waiting.remove(alias)
        if not waiting:
            call()

    for alias in aliases:
        transaction.on_commit(partial(committed, alias), using=alias)
