"""The workloads of `falconq bench`: the requests that each connection repeats.

Rules:
- A connection that reads has a consumer of its own. At the end of the topic it starts again; that is not measured.
- A message is made once: building it is not measured.
"""

import random
import string
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Protocol

import msgspec

from falconq_cluster.cli.bench.connection import Request

PUBLISH, BATCH, CONSUME, PULL, MIXED, FAILOVER = "publish", "batch", "consume", "pull", "mixed", "failover"
READING = frozenset({CONSUME, PULL, MIXED})
"""The workloads that read messages, and so need a topic that is filled beforehand."""
LEASE_MS = 60_000


class Ask(Protocol):
    """Sends a request and returns the response's body. A failure is counted, and returns None.

    The latency is recorded under `name`, unless that is None.
    """

    async def __call__(self, name: str | None, request: Request, *, due_s: float | None = None) -> bytes | None: ...


Done = Callable[[str, int], None]
"""A callback that takes a kind of request, such as "publish", and the number of messages that one request handled."""
Iteration = Callable[[float | None], Awaitable[None]]
"""One iteration of a connection's workload. It takes the time at which it was due, or None without a fixed rate."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """What is to be measured."""

    workload: str
    topic: str
    message_bytes: int
    batch: int


class _Consumed(msgspec.Struct):
    count: int


class _Lease(msgspec.Struct):
    id: str


class _Delivery(msgspec.Struct):
    lease: _Lease


class _Pulled(msgspec.Struct):
    deliveries: list[_Delivery]


_read_consumed = msgspec.json.Decoder(_Consumed).decode
_read_pulled = msgspec.json.Decoder(_Pulled).decode


def message(size: int) -> dict[str, str]:
    """Returns a message of this size. It is random, because nodes may compress what they store."""
    return {"message": "".join(random.choices(string.ascii_letters, k=max(size - 2, 0)))}  # noqa: S311 (no secret)  # nosec B311


def iteration_of(plan: Plan, number: int, ask: Ask, done: Done) -> Iteration:
    """Returns the function that the connection with this number calls for each iteration of the workload."""
    match plan.workload:
        case "publish" | "failover":
            return _publishing(plan, ask, done)
        case "batch":
            return _batches(plan, ask, done)
        case "consume":
            return _consuming(plan, number, ask, done)
        case "pull":
            return _pulling(plan, number, ask, done)
        case _:
            assert plan.workload == MIXED
            kinds = (_publishing(plan, ask, done), _consuming(plan, number, ask, done))
            return (*kinds, _publishing(plan, ask, done), _pulling(plan, number, ask, done))[number % 4]


def _publishing(plan: Plan, ask: Ask, done: Done) -> Iteration:
    request = Request("POST", f"/v1/topics/{plan.topic}/messages", msgspec.json.encode(message(plan.message_bytes)))

    async def publish(due_s: float | None) -> None:
        if await ask(PUBLISH, request, due_s=due_s) is not None:
            done(PUBLISH, 1)

    return publish


def _batches(plan: Plan, ask: Ask, done: Done) -> Iteration:
    body = msgspec.json.encode([message(plan.message_bytes)] * plan.batch)
    request = Request("POST", f"/v1/topics/{plan.topic}/messages:batch", body)

    async def publish(due_s: float | None) -> None:
        if await ask(BATCH, request, due_s=due_s) is not None:
            done(BATCH, plan.batch)

    return publish


def _consuming(plan: Plan, number: int, ask: Ask, done: Done) -> Iteration:
    name = f"consume-{number}"
    request = Request("GET", f"/topic/{plan.topic}/consume?consumerID={name}&batch={plan.batch}")

    async def consume(due_s: float | None) -> None:
        body = await ask(CONSUME, request, due_s=due_s)
        if body is None:
            return
        count = _read_consumed(body).count
        done(CONSUME, count)
        if count == 0:
            await ask(None, _rewind(plan, name))

    return consume


def _pulling(plan: Plan, number: int, ask: Ask, done: Done) -> Iteration:
    name = f"pull-{number}"
    target = f"/v1/topics/{plan.topic}/consumers/{name}"
    request = Request("POST", f"{target}/pull", msgspec.json.encode({"max": plan.batch, "leaseMs": LEASE_MS}))

    async def pull(due_s: float | None) -> None:
        body = await ask(PULL, request, due_s=due_s)
        if body is None:
            return
        leases = [each.lease.id for each in _read_pulled(body).deliveries] if body else []
        done(PULL, len(leases))
        if not leases:
            await ask(None, _rewind(plan, name))
        elif await ask("ack", Request("POST", f"{target}/ack", msgspec.json.encode({"ack": leases}))) is not None:
            done("ack", len(leases))

    return pull


def _rewind(plan: Plan, consumer: str) -> Request:
    return Request("POST", f"/v1/topics/{plan.topic}/consumers/{consumer}/seek", b'{"to": "earliest"}')
