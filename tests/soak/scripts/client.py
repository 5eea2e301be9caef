"""The client with which a script talks to its topic."""

from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import replace
from http import HTTPStatus
from typing import Any

from tests.soak.world import Outcome, World, make_topic, take

PAUSE_SECONDS = 0.1


class Client:
    """Sends one script's requests, retries them until they are answered, and records failed checks."""

    def __init__(self, world: World, topic: str, script: str) -> None:
        self.world = world
        self.topic = topic
        self.script = script
        self.index = "0"
        """The highest log index of any response. Later reads must show at least this."""
        self.has_failed = False
        """Whether a check has failed, so that the script need not wait any longer."""

    async def make(self, **settings: object) -> None:
        await make_topic(self.world, self.topic, **settings)

    async def request(
        self,
        method: str,
        suffix: str,
        *,
        allowed: Collection[int] = (),
        headers: dict[str, str] | None = None,
        **more: Any,
    ) -> Outcome:
        """Sends a request to `/v1/topics/{topic}{suffix}`, or to `suffix` itself if that contains `{topic}`."""
        path = suffix.format(topic=self.topic) if "{topic}" in suffix else f"/v1/topics/{self.topic}{suffix}"
        given = {"FalconQ-Min-Index": self.index} | (headers or {})
        outcome = await self.world.retry(method, path, "request of a script", allowed=allowed, headers=given, **more)
        self.index = str(max(int(self.index), int(outcome.headers.get("FalconQ-Index", "0"))))
        return outcome

    async def publish(self, bodies: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
        """Publishes an atomic batch, and returns the result of each message."""
        headers = {"Idempotency-Key": f"script-{self.world.number()}"}
        outcome = await self.request("POST", "/messages:batch?atomic=true", headers=headers, json=list(bodies))
        return list(outcome.body["results"]) if outcome.is_ok else []

    async def one(self, body: dict[str, Any], *, allowed: Collection[int] = (), key: str = "") -> Outcome:
        """Publishes one message with an idempotency key. The status is 201 even if a lost attempt stored it."""
        headers = {"Idempotency-Key": key or f"script-{self.world.number()}"}
        return as_first(await self.request("POST", "/messages", allowed=allowed, headers=headers, json=body))

    async def take(self, consumer: str, batch: int) -> list[dict[str, Any]]:
        messages, _ = await take(self.world, self.topic, consumer, batch, self.index)
        return messages

    async def take_all(self, consumer: str, batch: int = 100) -> list[dict[str, Any]]:
        """Consumes until the topic is empty."""
        found: list[dict[str, Any]] = []
        while messages := await self.take(consumer, batch):
            found += messages
        return found

    def equal(self, promise: str, given: object, expected: object) -> None:
        """Records a failure of the check unless the two values are equal."""
        if given != expected:
            self.has_failed = True
            self.world.fail(promise, f"{self.topic} ({self.script}): got {given!r}, expected {expected!r}")


def as_first(outcome: Outcome) -> Outcome:
    """Turns a duplicate's status into 201 if an earlier attempt with an unknown outcome may have stored it."""
    is_own = outcome.status == HTTPStatus.OK and outcome.follows_unknown
    return replace(outcome, status=HTTPStatus.CREATED.value) if is_own else outcome


Script = Callable[[Client], Awaitable[None]]
