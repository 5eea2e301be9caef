"""Lets publishes that overlap in one event loop share a request.

A publish goes at once and by its own route, unless a request for its topic is on its way. It then joins a *group*,
which is sent as one batch when that request ends, after `LINGER_S`, or when it is full, whichever comes first.

Rules:
- Each message of the batch has the idempotency key and the trace context of its call.
- The batch is sent once. Each call whose message it has not stored goes on alone, with the usual retries and errors.
- The calls of a group have the same timeout and began at about the same time, so the first one's deadline serves all.
- A cancelled call leaves its group. The batch is withdrawn once no call waits for it.
- A publish is recognised by its request, whoever has built that. One with a further header, such as `Use-Reserve`, is
  never shared.
"""

from __future__ import annotations

import asyncio
import contextvars
import math
import re
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

import msgspec

from falconq_cluster.client.connections.driving import drive_async
from falconq_cluster.client.connections.exchange import Actions, Broken, Call, Reply, Send
from falconq_cluster.client.connections.homes import Homes
from falconq_cluster.client.connections.nodes import Nodes
from falconq_cluster.client.connections.outages import is_no_route
from falconq_cluster.client.connections.retries import SharedTry, Tries, exchange
from falconq_cluster.client.connections.slots import Bound
from falconq_cluster.client.errors import ProblemError, UnknownOutcome, problem_of
from falconq_cluster.client.tracing import trace_headers

T = TypeVar("T")

LINGER_S = 0.005
"""The longest time for which a group collects publishes, so that a request that hangs holds up no others."""
MESSAGES_MAX, BYTES_MAX = 256, 256 * 1024
"""A group is full at either size. Nodes and proxies accept several times as much by default."""
MESSAGE_BYTES_MAX = 32 * 1024
"""A larger message goes alone, since a request of its own adds little to its cost."""
REST_S = 60.0
"""Nothing is shared for this long after a node or a proxy has refused a batch."""

_LINES = {"Content-Type": "application/x-ndjson"}
_KEY = re.compile("[!-~]+")
_encode = msgspec.json.Encoder().encode


class _Result(msgspec.Struct, gc=False):
    """What tells a stored message from a refused one."""

    code: str | None = None


class _Response(msgspec.Struct):
    results: list[msgspec.Raw]


_decode_response = msgspec.json.Decoder(_Response).decode
_decode_result = msgspec.json.Decoder(_Result).decode

Outcome = Reply | ProblemError | None
"""A stored message's result as a response of its own, or an error, or None if the message was not sent."""


_Kind = tuple[str, float]
"""The target and the timeout, which the calls of a group have in common."""


@dataclass(slots=True, eq=False)
class _Group:
    kind: _Kind
    began_at: float
    """When its first call began."""
    lines: dict[asyncio.Future[Outcome], bytes] = field(default_factory=dict)
    """The message of each call that still waits, by the future on which it waits."""
    size: int = 0
    task: asyncio.Task[None] | None = None
    tries: Tries | None = None
    """This is set once the batch may have been sent."""


class _Request:
    """The latest request for a topic, and the publishes that have arrived since it began."""

    group: _Group | None = None


def is_publish(call: Call[Any]) -> bool:
    """Whether the call publishes one message, with an idempotency key and no further header."""
    headers = call.headers
    return (
        call.target.endswith("/messages")
        and len(headers) == 2  # noqa: PLR2004
        and "Idempotency-Key" in headers
        and headers.get("Content-Type") == "application/json"
    )


def _line_of(call: Call[Any]) -> bytes | None:
    """Returns the publish as a line of a batch, or None if it must go alone.

    The body may be any bytes. As a node judges each line by itself, an invalid one does no harm to the others.
    """
    body, key = call.body, call.headers["Idempotency-Key"]
    if len(body) > MESSAGE_BYTES_MAX or body[:1] != b"{" or b"\n" in body or not _KEY.fullmatch(key):
        return None
    own = {"idempotencyKey": key, **trace_headers()} if call.is_traced else {"idempotencyKey": key}
    return b"%b,%b" % (_encode(own)[:-1], body[1:])


def _read_outcomes(count: int, reply: Reply) -> list[Outcome]:
    """Raises: ValueError if the response is not for this batch."""
    outcomes: list[Outcome] = []
    for result in _decode_response(reply.body).results:
        if _decode_result(result).code is None:
            outcomes.append(Reply(reply.status, reply.headers, bytes(result)))
        else:
            problem = msgspec.json.decode(result)
            outcomes.append(problem_of(problem, status=problem["status"]))
    if len(outcomes) != count:
        raise ValueError(f"it has {len(outcomes)} results for {count} messages")
    return outcomes


class Sharing:
    """Sends the publishes of one client in one event loop."""

    def __init__(
        self, nodes: Nodes, homes: Homes | None, bound: Bound, send: Callable[[Send], Awaitable[Reply | Broken]]
    ) -> None:
        self._nodes, self._homes, self._bound, self._send = nodes, homes, bound, send
        self._loop = asyncio.get_running_loop()
        self._latest: dict[_Kind, _Request] = {}
        """The latest request of each kind, until it ends."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._rests_until = -math.inf

    async def publish(self, call: Call[T], timeout_s: float) -> T:
        """Returns the result of a call for which `is_publish` holds. Raises: ProblemError."""
        kind, shared, own = (call.target, timeout_s), None, None
        if (latest := self._latest.get(kind)) is None:
            own = self._latest[kind] = _Request()
        elif (began_at := time.monotonic()) >= self._rests_until and (line := _line_of(call)) is not None:
            future: asyncio.Future[Outcome] = self._loop.create_future()
            group = self._join(latest, kind, began_at, future, line)
            try:
                outcome = await future
            except asyncio.CancelledError:
                group.lines.pop(future, None)
                if not group.lines and group.task is not None:
                    group.task.cancel()
                raise
            if isinstance(outcome, Reply):
                return call.read(outcome)
            shared = SharedTry(began_at, outcome, None if group.tries is None else group.tries.hung)
        try:
            actions = exchange(call, self._nodes, self._homes, timeout_s=timeout_s, bound=self._bound, shared=shared)
            return await drive_async(actions, self._send)
        finally:
            if own is not None:
                self._ended(kind, own)

    def _join(self, latest: _Request, kind: _Kind, now: float, future: asyncio.Future[Outcome], line: bytes) -> _Group:
        if (group := latest.group) is None:
            group = latest.group = _Group(kind, now)
            self._loop.call_later(LINGER_S, self._flush, kind, latest)
        group.lines[future] = line
        group.size += len(line)
        if len(group.lines) >= MESSAGES_MAX or group.size >= BYTES_MAX:
            self._flush(kind, latest)
        return group

    def _ended(self, kind: _Kind, request: _Request) -> None:
        if request.group is None:
            self._flush(kind, request)
        else:  # The caller that has just got its result may publish again, and then joins this group.
            self._loop.call_soon(self._flush, kind, request)

    def _flush(self, kind: _Kind, request: _Request) -> None:
        """Sends the group that waits behind this request, unless that has been done."""
        if self._latest.get(kind) is not request:
            return
        group, request.group = request.group, None
        if group is None or len(group.lines) <= 1:
            del self._latest[kind]
            if group is not None:
                _tell_all(group, None)
            return
        own = self._latest[kind] = _Request()
        # The task gets an empty context, since it belongs to none of the callers.
        sending = drive_async(self._try_once(group), self._send)
        group.task = self._loop.create_task(sending, name="falconq-publish", context=contextvars.Context())
        self._tasks.add(group.task)
        group.task.add_done_callback(partial(self._sent, group, own))

    def _try_once(self, group: _Group) -> Actions[None]:
        """Sends the messages whose calls still wait once it has a slot, and tells each call its outcome."""
        target, timeout_s = group.kind
        shared = SharedTry(group.began_at)
        tries = Tries(self._nodes, self._homes, timeout_s, target, slots=self._bound.ordinary, shared=shared)
        try:
            yield from tries.wait_for_slot(None)
            waiting = {future: line for future, line in group.lines.items() if not future.done()}
            if waiting and time.monotonic() >= self._rests_until:
                read, body = partial(_read_outcomes, len(waiting)), b"\n".join(waiting.values())
                batch = Call("POST", f"{target}:batch", read, body, _LINES, is_traced=False, is_shared=True)
                group.tries = tries
                for future, outcome in zip(waiting, (yield from tries.run(batch)), strict=True):
                    if not future.done():
                        future.set_result(outcome)
                group.lines.clear()
        except ProblemError as error:
            if is_no_route(error) or not (error.code.is_retryable or isinstance(error, UnknownOutcome)):
                self._rests_until = time.monotonic() + REST_S
            _tell_all(group, error)
        except ValueError:
            _tell_all(group, None)  # The token can't be read. Each call meets that again, and raises it.
        finally:
            tries.release_slot()

    def _sent(self, group: _Group, request: _Request, task: asyncio.Task[None]) -> None:
        """Leaves no call waiting, however the task has ended. The calls that it has told have run by now."""
        self._tasks.discard(task)
        if group.lines:
            _tell_all(group, None if group.tries is None else UnknownOutcome("its shared request was interrupted"))
        self._flush(group.kind, request)


def _tell_all(group: _Group, outcome: Outcome) -> None:
    for future in group.lines:
        if not future.done():
            future.set_result(outcome)
    group.lines.clear()
