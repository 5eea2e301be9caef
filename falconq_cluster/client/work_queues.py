"""Makes sure that the topic of a `Queue` exists as a work queue, and remembers its settings.

Rules:
- A topic that exists is not changed, unless it has taken the place of the work queue that the last lookup found. After
  a deletion or a restore, a publish that relied on that lookup has created it as an ordinary topic.
- A refusal is no error, because in production the topic file and `topic_defaults` decide. The request that follows
  reports whatever matters to it.
- Calls of one event loop look a topic up one at a time, and all go on together once one has succeeded.
"""

from __future__ import annotations

import asyncio
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from dataclasses import replace
from itertools import islice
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
_TIMEOUT_STEPS = 20
_Line = OrderedDict[asyncio.Future[None], None]
"""The calls that need a topic, in the order of their arrival. The first one looks it up."""


class _Known(NamedTuple):
    topic: Topic | None
    until: float


class WorkQueues:
    """What one client or worker knows of its queues' topics. Any thread or event loop may use it."""

    def __init__(self) -> None:
        self._known: dict[str, _Known] = {}
        self._lines = WeakValueDictionary[tuple[asyncio.AbstractEventLoop, str], _Line]()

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
        loop = asyncio.get_running_loop()
        line, turn = self._lines.setdefault((loop, name), OrderedDict()), loop.create_future()
        line[turn] = None
        try:
            if len(line) > 1:
                await asyncio.wait([turn], timeout=left_s(deadline))
            if not self.is_known(name):
                if next(iter(line), None) is not turn:
                    raise Unreachable(f"topic {name} could not be looked up in time, so nothing was sent to it")
                await drive_async(self._calls(name), lambda call: ask(call, left_s(deadline)))
        finally:
            line.pop(turn, None)
            for each in islice(line, None if self.is_known(name) else 1):
                if not each.done():
                    each.set_result(None)
            if self.is_known(name):
                line.clear()

    def _calls(self, name: str) -> Calls[None]:
        last = self.topic(name) if name in self._known else None
        try:
            self._known[name] = _Known((yield from _found_or_created(name, last)), time.monotonic() + KNOWN_S)
        except UnknownOutcome as error:  # The caller would take this for the outcome of its message.
            raise Unreachable(f"topic {name} could not be created in time, so nothing was sent to it") from error
        except ProblemError as error:
            if error.code.is_retryable:
                raise
            self._known[name] = _Known(None, time.monotonic() + UNKNOWN_S)


def left_s(deadline: float) -> float:
    """Returns the timeout of a request that must end at this monotonic time."""
    return max(deadline - time.monotonic(), 0.001)


def rounded_left_s(deadline: float, timeout_s: float) -> float:
    """Rounds `left_s` down to a few steps, because only publishes with equal timeouts share a request."""
    left, step_s = left_s(deadline), timeout_s / _TIMEOUT_STEPS
    return left // step_s * step_s if left > step_s else left


def _found_or_created(name: str, last: Topic | None) -> Calls[Topic]:
    found: Topic
    declare = topics.put_topic(name, {"workQueue": True})
    try:
        found = yield topics.topic(name)
    except TopicNotFound:
        try:
            found = yield replace(declare, headers={**declare.headers, "If-None-Match": "*"})
        except PreconditionFailed:  # Somebody else has just created it.
            found = yield topics.topic(name)
    was_work_queue = last is not None and last.settings.get("workQueue") and last.created_at != found.created_at
    if was_work_queue and not found.settings.get("workQueue"):
        found = yield declare
    return found
