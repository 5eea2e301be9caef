"""The state that all clients of the soak share, and their way of sending requests.

Each request goes to a random node of any shard, and has one of four outcomes:

- `ok`: it succeeded, or got an error that the client expected.
- `refused`: it certainly had no effect, and may be retried.
- `unknown`: it may have taken effect, or may still do so.
- `error`: it got a response that a valid request must never get, which fails the run.

Every native response is also checked against the OpenAPI document. A failed check is recorded, and the run continues.
"""

import asyncio
import json
import random
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import count
from typing import Any

import aiohttp

from tests.cluster.support.clients import described
from tests.cluster.support.processes import Node

REQUEST_SECONDS = 8.0
RETRY_SECONDS = 0.1
CONFLICT, TOO_MANY, UNAVAILABLE, UNKNOWN = 409, 429, 503, 504
EXAMPLES_MAX = 5
"""The report shows this many examples of each failed check."""
ADMIN_TOKEN = "an-admin-token-only-for-the-soak"
ADMIN = {"Authorization": f"Bearer {ADMIN_TOKEN}"}
RELAYED = "relayed request"


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a request, and its timing."""

    kind: str
    status: int
    """The HTTP status, or 0 if there was no response."""
    body: Any
    headers: Mapping[str, str]
    sent: float
    ended: float
    """The `time.monotonic()` at which the request was sent, and at which it ended."""
    follows_unknown: bool = False
    """Whether an earlier attempt had an unknown outcome, and so may have taken effect or may still do so."""

    @property
    def is_ok(self) -> bool:
        return self.kind == "ok"


@dataclass(frozen=True, slots=True)
class Token:
    """An access token, and its key pair for SQS."""

    name: str
    secret: str
    keys: tuple[str, str]

    @property
    def headers(self) -> dict[str, str]:
        return {"Authorization": f"Bearer {self.secret}"}


@dataclass(slots=True)
class World:
    """The cluster as its clients see it."""

    nodes: list[Node]
    session: aiohttp.ClientSession
    """Its default headers carry the token of requests that name none."""
    rng: random.Random
    is_stopping: asyncio.Event = field(default_factory=asyncio.Event)
    """Once this is set, clients finish their current step and stop."""
    admin: dict[str, str] = field(default_factory=dict)
    """The headers of an administrator's request. They are empty if the nodes need no tokens."""
    failures: Counter[str] = field(default_factory=Counter)
    """The number of failures of each check."""
    examples: list[str] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)
    """How often each feature was used successfully."""
    routes: set[str] = field(default_factory=set)
    """The routes that have returned a success, such as `GET /v1/topics/{topic}`."""
    numbers: count[int] = field(default_factory=count)
    open_attempts: dict[tuple[str, str], list[tuple[str, float]]] = field(default_factory=dict)
    """For each (topic, consumer), the id and first sending time of the consume attempts that must be reused."""

    def __post_init__(self) -> None:
        # aiohttp repeats a GET, PUT or DELETE whose connection breaks, which would hide an unknown outcome.
        self.session._retry_connection = False

    def fail(self, check: str, example: str) -> None:
        self.failures[check] += 1
        if self.failures[check] <= EXAMPLES_MAX:
            self.examples.append(f"{check}: {example}")

    def number(self) -> int:
        """Returns a number that no other client uses."""
        return next(self.numbers)

    async def send(self, method: str, url: str, **arguments: Any) -> Outcome:
        """Sends one HTTP request. Any response counts as `ok` here, and its body is not parsed."""
        sent = time.monotonic()
        try:
            async with self.session.request(method, url, **arguments) as response:
                return Outcome("ok", response.status, await response.read(), response.headers, sent, time.monotonic())
        except (aiohttp.ClientError, TimeoutError) as error:
            kind = "refused" if isinstance(error, aiohttp.ClientConnectorError) else "unknown"
            return Outcome(kind, 0, {"detail": repr(error)}, {}, sent, time.monotonic())

    async def request(
        self,
        method: str,
        path: str,
        what: str,
        *,
        allowed: Collection[int] = (),
        node: Node | None = None,
        **arguments: Any,
    ) -> Outcome:
        """Sends one native request. A 2xx response, or one with a status in `allowed`, counts as a use of `what`."""
        node = node or self.rng.choice(self.nodes)
        outcome = await self.send(method, node.url + path, **arguments)
        status, headers, raw = outcome.status, outcome.headers, outcome.body
        if not status:
            return outcome
        for mistake in described().mistakes(method=method, target=path, status=status, headers=headers, body=raw):
            self.fail("a response matches the OpenAPI document", mistake)
        body = _parse(raw, headers)
        kind = _kind_of(status, body, allowed)
        if status < 300:
            self.used_route(method, path)
        if kind == "ok":
            self.counts[what] += 1
            if was_relayed(node, outcome):
                self.counts[RELAYED] += 1
        elif kind == "error":
            self.fail("a valid request is not refused", f"{method} {path}: {status} {body}")
        return replace(outcome, kind=kind, body=body)

    async def retry(self, method: str, path: str, what: str, **arguments: Any) -> Outcome:
        """Retries an idempotent native request until it is answered."""
        return await until_answered(lambda: self.request(method, path, what, **arguments))

    def used_route(self, method: str, path: str) -> None:
        self.routes.add(f"{method} {described().path_of(path)}")

    async def create_token(self, *roles: str, **settings: object) -> Token:
        """Creates a token. Its secret is shown only once, so each attempt uses a new name."""

        def attempt() -> Awaitable[Outcome]:
            body = {"name": f"token-{self.number()}", "roles": roles, **settings}
            return self.request("POST", "/v1/tokens", "token created", json=body, headers=self.admin)

        created = required(await until_answered(attempt)).body
        keys = created["keys"]
        return Token(created["name"], created["token"], (keys["accessKeyId"], keys["secretAccessKey"]))


async def until_answered(attempt: Callable[[], Awaitable[Outcome]]) -> Outcome:
    """Repeats a request while it is refused or its outcome is unknown. `sent` is the time of the first attempt."""
    first: float | None = None
    follows_unknown = False
    while True:
        outcome = await attempt()
        first = first or outcome.sent
        if outcome.kind in ("ok", "error"):
            return replace(outcome, sent=first, follows_unknown=follows_unknown)
        follows_unknown |= outcome.kind == "unknown"
        await asyncio.sleep(RETRY_SECONDS)


def required(outcome: Outcome) -> Outcome:
    """Ends the run if a request failed without which it cannot continue."""
    if not outcome.is_ok:
        raise RuntimeError(f"a required request got {outcome.status}: {outcome.body}")
    return outcome


def was_relayed(node: Node, outcome: Outcome) -> bool:
    """Returns whether the response came from another shard than that of the node that was asked."""
    return outcome.headers.get("FalconQ-Shard") not in (None, node.settings.get("shard"))


def _kind_of(status: int, body: Any, allowed: Collection[int]) -> str:
    # A client that allows 429 expects a limit that it has set itself, and not an overloaded node.
    if status == TOO_MANY and not (status in allowed and body["code"] in ("topic_full", "quota_exceeded")):
        return "refused"
    if status < 300 or status in allowed:
        return "ok"
    return {UNAVAILABLE: "refused", UNKNOWN: "unknown"}.get(status, "error")


def _parse(raw: bytes, headers: Mapping[str, str]) -> Any:
    """Returns the value of JSON, the list of values of NDJSON, None for an empty body, and otherwise the bytes."""
    content_type = headers.get("Content-Type", "")
    if content_type.startswith("application/x-ndjson"):
        return [json.loads(line) for line in raw.splitlines()]
    return json.loads(raw) if raw and "json" in content_type else raw or None


def failed_leases(outcome: Outcome) -> set[str]:
    """Returns the ids of the leases that a settlement lists as failed, in a 200 or a 409 response."""
    body = outcome.body if outcome.status < CONFLICT else outcome.body["details"]
    return {item["id"] for item in body["failed"]}


class Actor(ABC):
    """A group of concurrent clients that use and check a set of features."""

    name = ""
    """The name for `--only`. Actors that share a topic share a name."""
    concurrency = 1
    features: Sequence[str] = ()
    """The keys of `World.counts` that must not be zero at the end of a run."""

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
    required(await world.retry("PUT", f"/v1/topics/{topic}", "topic set", json=settings))


async def make_consumer(world: World, topic: str, consumer: str, **settings: object) -> None:
    required(await world.retry("PUT", f"/v1/topics/{topic}/consumers/{consumer}", "consumer set", json=settings))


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
