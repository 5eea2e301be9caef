"""One call from its first request to its result: retries, failover and deadlines, without I/O.

Rules:
- What was surely not done is repeated; what may have been done is repeated only if a repeat does it once.
- 503 and broken connections lead to the next node at once; 429 waits as long as the node says.
- No call outlives its deadline. A call that may have been carried out then ends as `UnknownOutcome`, never as failed.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass, field, replace
from typing import Generic, TypeVar

import msgspec

from falconq_cluster.client.connections.nodes import Node, Nodes
from falconq_cluster.client.errors import ProblemError, UnknownOutcome, Unreachable, problem_of
from falconq_cluster.client.tracing import trace_headers

T = TypeVar("T")

TRY_S = 7.0
"""Longest wait for one node's answer, where another may be asked: a node waits up to 5 s for a leader."""
PAUSE_S = 0.05
PAUSE_S_MAX = 1.0
SLOW_DOWN = 429


@dataclass(frozen=True, slots=True)
class Reply:
    """A node's answer; names of headers are in lower case."""

    status: int
    headers: Mapping[str, str]
    body: bytes


@dataclass(frozen=True, slots=True)
class Broken:
    """No answer: the node was not reached, or the connection broke or was silent after the request was sent."""

    reason: str
    was_sent: bool


@dataclass(frozen=True, slots=True)
class Call(Generic[T]):
    """A request to any node, and how its answer is read."""

    method: str
    target: str
    """Path and query."""
    read: Callable[[Reply], T]
    body: bytes = b""
    headers: Mapping[str, str] = field(default_factory=dict)
    wait_s: float = 0.0
    """How long the node may wait for messages; added to the deadline."""
    is_repeatable: bool = True
    """Whether a repeat is harmless after an unknown outcome."""
    done_codes: frozenset[str] = frozenset()
    """Codes that answer a repeat when the first request worked."""
    result_codes: frozenset[str] = frozenset()
    """Codes of problems that `read` turns into a result."""
    is_traced: bool = True
    """Whether it belongs to the span in which it is made."""


@dataclass(frozen=True, slots=True)
class Send:
    """To do: send the call to the node, and wait at most so long."""

    node: Node
    call: Call[object]
    timeout_s: float


@dataclass(frozen=True, slots=True)
class Pause:
    """To do: wait."""

    seconds: float


Steps = Generator[Send | Pause, Reply | Broken | None, T]


def exchange(call: Call[T], nodes: Nodes, *, timeout_s: float) -> Steps[T]:
    """Yields what is to be done, takes what came of it, and returns the result. Raises: ProblemError."""
    if call.is_traced and (trace := trace_headers()):
        call = replace(call, headers={**trace, **call.headers})
    deadline = nodes.now() + timeout_s + call.wait_s
    asked: set[Node] = set()
    is_open = False
    refusal: ProblemError | None = None
    pause_s = PAUSE_S
    while True:
        left_s = max(deadline - nodes.now(), 0.001)
        node = nodes.choose(asked)
        try_s = min(left_s, TRY_S + call.wait_s) if call.is_repeatable else left_s
        reply = yield Send(node, call, try_s)  # type: ignore[arg-type]  # T is only read.
        assert reply is not None
        error = error_of(reply, call)
        results = call.result_codes | (call.done_codes if is_open else frozenset())
        if error is None or error.code.code in results:
            assert isinstance(reply, Reply)
            nodes.worked(node)
            return call.read(reply)
        refusal = error if isinstance(reply, Reply) else refusal
        is_unknown = isinstance(error, UnknownOutcome)
        is_open = is_open or is_unknown
        if not (error.code.is_retryable or (is_unknown and call.is_repeatable)):
            raise error
        wait_s = 0.0
        if error.code.status == SLOW_DOWN:
            wait_s = _retry_after_s(reply)
        else:
            nodes.failed(node)
            asked.add(node)
            if len(asked) == len(nodes.all):
                asked.clear()
                wait_s, pause_s = pause_s * (1 + nodes.chance()) / 2, min(pause_s * 2, PAUSE_S_MAX)
        if nodes.now() + wait_s >= deadline:
            raise _last(error, refusal, is_open=is_open, timeout_s=timeout_s)
        if wait_s:
            yield Pause(wait_s)


def error_of(reply: Reply | Broken, call: Call[T]) -> ProblemError | None:
    """What went wrong, or None."""
    if isinstance(reply, Broken):
        # A read that got lost did nothing.
        is_unknown = reply.was_sent and call.method != "GET"
        return (UnknownOutcome if is_unknown else Unreachable)(reply.reason)
    if reply.status < 400:  # noqa: PLR2004 (HTTP)
        return None
    try:
        problem = msgspec.json.decode(reply.body, type=dict[str, object])
    except msgspec.MsgspecError:
        problem = {}
    if "code" not in problem:
        # Something between the client and the node answers.
        text = f"{call.method} {call.target} was answered {reply.status} without a problem document"
        is_server = reply.status >= 500  # noqa: PLR2004 (HTTP)
        return error_of(Broken(text, was_sent=True), call) if is_server else problem_of({}, status=reply.status)
    return problem_of(problem, status=reply.status)


def _retry_after_s(reply: Reply | Broken) -> float:
    """What the node asks for, at least the shortest pause."""
    value = reply.headers.get("retry-after", "") if isinstance(reply, Reply) else ""
    return max(float(value), PAUSE_S) if value.isdigit() else PAUSE_S_MAX


def _last(error: ProblemError, refusal: ProblemError | None, *, is_open: bool, timeout_s: float) -> ProblemError:
    """The error that ends a call whose time is over; the deadline may have cut off a repeat of the last `refusal`."""
    text = f"{error.message} (given up; the deadline was {timeout_s:g} s)"
    if refusal is not None and refusal is not error:
        text += f"; the last answer before: {refusal.message}"
    if is_open:
        return UnknownOutcome(text)
    return type(error)(text, code=error.code, details=error.details)
