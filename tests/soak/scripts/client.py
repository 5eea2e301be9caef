"""Clients that are alone with a topic of their own: what they are answered is known beforehand.

What lives here: one topic after the other, each for one script, and what scripts share.
Rules: all that a script asks is repeated until it is answered, so it is exact also while nodes die: publishes have
keys, consumes an `attempt`. Its topic is deleted in the end. The scripts are in this folder.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import replace
from http import HTTPStatus
from typing import Any

from tests.soak.world import Outcome, World, make_topic, take

PAUSE_SECONDS = 0.1


class Client:
    """Who plays a script."""

    def __init__(self, world: World, topic: str, script: str) -> None:
        self.world = world
        self.topic = topic
        self.script = script
        self.index = "0"
        """Of the last answer; reads show no less."""
        self.is_wrong = False
        """Something was, so that there is nothing more to wait for."""

    async def make(self, **settings: object) -> None:
        await make_topic(self.world, self.topic, **settings)

    async def ask(
        self,
        method: str,
        suffix: str,
        *,
        also: Collection[int] = (),
        headers: dict[str, str] | None = None,
        **more: Any,
    ) -> Outcome:
        """The answer at `/v1/topics/{topic}{suffix}`, or at a path that names the topic as `{topic}`."""
        path = suffix.format(topic=self.topic) if "{topic}" in suffix else f"/v1/topics/{self.topic}{suffix}"
        given = {"FalconQ-Min-Index": self.index} | (headers or {})
        outcome = await self.world.insist(method, path, f"script: {self.script}", also=also, headers=given, **more)
        self.index = str(max(int(self.index), int(outcome.headers.get("FalconQ-Index", "0"))))
        return outcome

    async def publish(self, bodies: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
        """What each of them was answered, all together or none."""
        headers = {"Idempotency-Key": f"script-{self.world.number()}"}
        outcome = await self.ask("POST", "/messages:batch?atomic=true", headers=headers, json=list(bodies))
        return list(outcome.body["results"]) if outcome.is_ok else []

    async def one(self, body: dict[str, Any], *, also: Collection[int] = (), key: str = "") -> Outcome:
        """One message, with a key; 201 also if a try without an answer has stored it."""
        headers = {"Idempotency-Key": key or f"script-{self.world.number()}"}
        return as_first(await self.ask("POST", "/messages", also=also, headers=headers, json=body))

    async def take(self, consumer: str, batch: int) -> list[dict[str, Any]]:
        messages, _ = await take(self.world, self.topic, consumer, batch, self.index)
        return messages

    async def take_all(self, consumer: str, batch: int = 100) -> list[dict[str, Any]]:
        """Until nothing is left."""
        found: list[dict[str, Any]] = []
        while messages := await self.take(consumer, batch):
            found += messages
        return found

    def equal(self, promise: str, given: object, wanted: object) -> None:
        """Says what is wrong when they are not."""
        if given != wanted:
            self.is_wrong = True
            self.world.breaks(promise, f"{self.topic} ({self.script}): got {given!r}, expected {wanted!r}")


def as_first(outcome: Outcome) -> Outcome:
    """The answer to a new message: a duplicate counts as created only after a try whose outcome is unknown."""
    is_own = outcome.status == HTTPStatus.OK and outcome.follows_unknown
    return replace(outcome, status=HTTPStatus.CREATED.value) if is_own else outcome


Script = Callable[[Client], Awaitable[None]]
