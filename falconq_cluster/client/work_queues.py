"""Makes sure that the topic of a `Queue` exists as a work queue, and remembers its settings.

Rules:
- A topic that exists is never changed.
- A refusal is no error, because in production the topic file and `topic_defaults` decide. The request that follows
  reports whatever matters to it.
- Calls of one event loop look a topic up one at a time, so a burst of publishes makes one lookup.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from falconq_cluster.client.answers import Topic
from falconq_cluster.client.calls import topics
from falconq_cluster.client.calls.building import Calls
from falconq_cluster.client.connections.driving import drive, drive_async
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.client.errors import PreconditionFailed, ProblemError, TopicNotFound, UnknownOutcome, Unreachable

KNOWN_S, UNKNOWN_S = 60.0, 5.0
"""How long a lookup is relied on: if it has found the topic, and if that was missing or could not be read."""


class _Known(NamedTuple):
    topic: Topic | None
    until: float


class WorkQueues:
    """What one client or worker knows of its queues' topics. Any thread or event loop may use it."""

    def __init__(self) -> None:
        self._known: dict[str, _Known] = {}
        self._locks = WeakValueDictionary[tuple[asyncio.AbstractEventLoop, str], asyncio.Lock]()

    def is_known(self, name: str) -> bool:
        return name in self._known and time.monotonic() < self._known[name].until

    def topic(self, name: str) -> Topic | None:
        """Returns what `ensure` has found, which is None if the topic is missing or can't be read."""
        return self._known[name].topic

    def ensure(self, name: str, ask: Callable[[Call[Any], float], object], deadline: float) -> None:
        """Creates the topic if it is missing and the token may. Raises: ProblemError, which is transient."""
        drive(self._calls(name), lambda call: ask(call, left_s(deadline)))

    async def ensure_async(
        self, name: str, ask: Callable[[Call[Any], float], Awaitable[object]], deadline: float
    ) -> None:
        """Works like `ensure`."""
        lock = self._locks.setdefault((asyncio.get_running_loop(), name), asyncio.Lock())
        try:
            async with asyncio.timeout(left_s(deadline)):
                await lock.acquire()
        except TimeoutError:
            raise Unreachable(f"topic {name} could not be looked up in time, so nothing was sent to it") from None
        try:
            if not self.is_known(name):
                await drive_async(self._calls(name), lambda call: ask(call, left_s(deadline)))
        finally:
            lock.release()

    def _calls(self, name: str) -> Calls[None]:
        try:
            self._known[name] = _Known((yield from _found_or_created(name)), time.monotonic() + KNOWN_S)
        except UnknownOutcome as error:  # The caller would take this for the outcome of its message.
            raise Unreachable(f"topic {name} could not be created in time, so nothing was sent to it") from error
        except ProblemError as error:
            if error.code.is_retryable:
                raise
            self._known[name] = _Known(None, time.monotonic() + UNKNOWN_S)


def left_s(deadline: float) -> float:
    """Returns the timeout of a request that must end at this monotonic time."""
    return max(deadline - time.monotonic(), 0.001)


def _found_or_created(name: str) -> Calls[Topic]:
    found: Topic
    try:
        found = yield topics.topic(name)
    except TopicNotFound:
        create = topics.put_topic(name, {"workQueue": True})
        try:
            found = yield replace(create, headers={**create.headers, "If-None-Match": "*"})
        except PreconditionFailed:  # Somebody else has just created it.
            found = yield topics.topic(name)
    return found
