"""The state that all clients of the soak share, and their way of sending requests.

Each request goes to a random node, and has one of three outcomes. It is `ok`; or it is `refused`, and certainly had no
effect; or its outcome is `unknown`. A failed check is recorded, and the run continues.
"""

from __future__ import annotations

import asyncio
import json
import random
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from itertools import count
from typing import Any

import aiohttp

from tests.cluster.processes import Node

REQUEST_SECONDS = 8.0
TROUBLE_SECONDS = 0.1
SURE = frozenset((429, 503))
CONFLICT = 409
UNKNOWN = 504
KEPT_OF_EACH = 5


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a request, and its timing."""

    kind: str
    status: int
    """The HTTP status, or 0 if there was no response."""
    body: Any
    headers: dict[str, str]
    sent: float
    ended: float
    """The `time.monotonic()` at which the request was sent, and at which it ended."""
    follows_unknown: bool = False
    """Whether an earlier attempt had an unknown outcome, and so may have taken effect or may still do so."""

    @property
    def is_ok(self) -> bool:
        return self.kind == "ok"


@dataclass(slots=True)
class World:
    """The cluster as its clients see it."""

    nodes: Sequence[Node]
    session: aiohttp.ClientSession
    rng: random.Random
    is_stopping: asyncio.Event = field(default_factory=asyncio.Event)
    """Once this is set, clients finish their current step and stop."""
    failures: Counter[str] = field(default_factory=Counter)
    """The number of failures of each check."""
    examples: list[str] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)
    """How often each feature was used successfully."""
    numbers: count[int] = field(default_factory=count)
    open_attempts: dict[tuple[str, str], list[tuple[str, float]]] = field(default_factory=dict)
    """For each (topic, consumer), the id and first sending time of the consume attempts that must be reused."""

    def fail(self, promise: str, example: str) -> None:
        self.failures[promise] += 1
        if self.failures[promise] <= KEPT_OF_EACH:
            self.examples.append(f"{promise}: {example}")

    def number(self) -> int:
        """Returns a number that no other client uses."""
        return next(self.numbers)

    async def request(
        self, method: str, path: str, what: str, *, allowed: Collection[int] = (), **arguments: Any
    ) -> Outcome:
        """Sends one request. A 2xx response, or one with a status in `allowed`, counts as a use of `what`."""
        node = self.rng.choice(self.nodes)
        sent = time.monotonic()
        status, body, headers = 0, None, {}
        kind = "unknown"
        try:
            async with self.session.request(method, node.url + path, **arguments) as response:
                status, headers = response.status, dict(response.headers)
                raw = await response.read()
                body = _read(raw, headers)
                is_ok = status < 300 or (status in allowed and not _is_trouble(status, body))
                kind = "ok" if is_ok else "refused" if status in SURE else "unknown"
        except aiohttp.ClientConnectorError as error:
            kind, body = "refused", {"detail": str(error)}
        except (aiohttp.ClientError, TimeoutError, ValueError) as error:
            body = {"detail": repr(error)}
        ended = time.monotonic()
        if kind == "ok":
            self.counts[what] += 1
        elif status and status not in SURE and status != UNKNOWN:
            self.fail("a valid request is not refused", f"{method} {path}: {status} {body}")
        return Outcome(kind, status, body, headers, sent, ended)

    async def retry(self, method: str, path: str, what: str, **arguments: Any) -> Outcome:
        """Retries an idempotent request until it is answered. `sent` is the time of the first attempt."""
        first: float | None = None
        follows_unknown = False
        while True:
            outcome = await self.request(method, path, what, **arguments)
            first = first or outcome.sent
            if outcome.is_ok or (outcome.status and outcome.status not in SURE and outcome.status != UNKNOWN):
                return replace(outcome, sent=first, follows_unknown=follows_unknown)
            follows_unknown |= outcome.kind == "unknown"
            await asyncio.sleep(TROUBLE_SECONDS)


def _read(raw: bytes, headers: dict[str, str]) -> Any:
    """JSON, the objects of lines, or None of nothing."""
    if headers.get("Content-Type", "").startswith("application/x-ndjson"):
        return [json.loads(line) for line in raw.splitlines()]
    return json.loads(raw) if raw else None


def failed_leases(outcome: Outcome) -> set[str]:
    """Returns the ids of the leases that a settlement lists as failed, in a 200 or a 409 response."""
    body = outcome.body if outcome.status < CONFLICT else outcome.body["details"]
    return {item["id"] for item in body["failed"]}


def _is_trouble(status: int, body: Any) -> bool:
    """A limit of the node, where the one of the topic is waited for."""
    return status == 429 and (body or {}).get("code") != "topic_full"


class Actor(ABC):
    """A group of concurrent clients that use and check a set of features."""

    name = ""
    concurrency = 1

    def __init__(self, world: World) -> None:
        self.world = world

    async def prepare(self) -> None:  # noqa: B027 (most need nothing)
        """Creates the actor's topics, before any client starts."""

    @abstractmethod
    async def step(self, task: int) -> None:
        """Performs one step of the task with this number, including a pause."""

    async def finish(self) -> None:  # noqa: B027 (some have no final checks)
        """Drains the topics and runs the final checks, after all clients have stopped and all nodes are ready."""

    async def run(self, task: int) -> None:
        while not self.world.is_stopping.is_set():
            await self.step(task)


async def make_topic(world: World, topic: str, **settings: object) -> None:
    outcome = await world.retry("PUT", f"/v1/topics/{topic}", "topic set", json=settings)
    if not outcome.is_ok:
        raise RuntimeError(f"topic {topic}: {outcome.status} {outcome.body}")


async def take(
    world: World, topic: str, consumer: str, batch: int, index: str = "0"
) -> tuple[list[dict[str, Any]], Outcome]:
    """Consumes the next messages with an attempt id, and retries until there is a response.

    A request with an unknown outcome may still take messages after its retry returned none. Its attempt id is therefore
    reused until it returns messages, and `sent` is the time of the attempt's first request. A node that lags may return
    nothing, so `index` names the log index that it must have reached.
    """
    kept = world.open_attempts.get((topic, consumer))
    is_open = bool(kept)
    attempt, sent = kept.pop(0) if kept else (f"{world.rng.getrandbits(64):x}", time.monotonic())
    query = {"consumerID": consumer, "batch": str(batch), "attempt": attempt}
    outcome = await world.retry(
        "GET", f"/topic/{topic}/consume", "consume", params=query, headers={"FalconQ-Min-Index": index}
    )
    messages = list(outcome.body["messages"]) if outcome.is_ok else []
    if not messages and (is_open or outcome.follows_unknown):
        world.open_attempts.setdefault((topic, consumer), []).append((attempt, sent))
    return messages, replace(outcome, sent=sent)


async def drain(world: World, topic: str, consumer: str) -> list[tuple[dict[str, Any], Outcome]]:
    """Consumes all remaining messages, including those that open attempts have taken."""
    found: list[tuple[dict[str, Any], Outcome]] = []
    empty_count = 0
    while empty_count <= len(world.open_attempts.get((topic, consumer), ())):
        messages, outcome = await take(world, topic, consumer, 1000)
        empty_count = 0 if messages else empty_count + 1
        found += [(message, outcome) for message in messages]
    return found
