"""Publishes in every native format, and consumes with attempt ids, so that each message must arrive exactly once.

A publish with an idempotency key is retried until it succeeds, and sometimes once more. It must be stored once. A
publish without a key is never retried. It must be stored once if it was acknowledged, and otherwise at most once.
"""

import asyncio
import json
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

from tests.soak.bounds import DEDUPE_WINDOW_MS
from tests.soak.world import Actor, Outcome, World, drain, make_topic, take

PAUSE_SECONDS = 0.02
DUPLICATE_SHARE = 0.2
"""The fraction of successful publishes that are sent again."""
CLOCK_SLACK = 0.1
"""The cluster's clock may run 5% fast or slow while it follows the wall clock. This allows for twice that."""
SLACK_SECONDS = 0.2
KEPT = {"retention": {"acked": True}, "dedupeWindowMs": DEDUPE_WINDOW_MS}
"""Topics delete consumed messages, because the ledger remembers them."""


@dataclass(slots=True)
class Ledger:
    """Compares what was published with what was consumed.

    Values in `sure` were acknowledged, and values in `maybe` were sent and may have been stored.
    """

    sure: set[int] = field(default_factory=set)
    maybe: set[int] = field(default_factory=set)
    groups: list[list[int]] = field(default_factory=list)
    """The values of each atomic batch."""
    received: Counter[int] = field(default_factory=Counter)
    places: dict[tuple[int, int], int] = field(default_factory=dict)
    """The value at each (partition, offset)."""

    def receive(self, world: World, topic: str, message: dict[str, Any]) -> int:
        value = value_of(message)
        self.received[value] += 1
        place = message["partitionID"], message["offset"]
        if self.places.setdefault(place, value) != value:
            world.fail("an offset holds one message", f"{topic} {place}: {self.places[place]} and {value}")
        return value

    def check(self, world: World, topic: str) -> None:
        for value, times in self.received.items():
            if times > 1:
                world.fail("a message is stored once", f"{topic}: {value} was consumed {times} times")
            if value not in self.sure and value not in self.maybe:
                world.fail("only published messages are delivered", f"{topic}: {value}")
        for value in sorted(self.sure - set(self.received)):
            world.fail("nothing acknowledged is lost", f"{topic}: {value}")
        for group in self.groups:
            if len({value in self.received for value in group}) > 1:
                world.fail("an atomic batch is stored completely or not at all", f"{topic}: {group}")


def value_of(message: dict[str, Any]) -> int:
    """Returns the unique number that identifies a message of the load."""
    content = message["message"]
    return int(content["n"] if isinstance(content, dict) else content)


class Publishing(Actor):
    """Each task publishes in another format to a topic with three partitions."""

    name, concurrency, topic = "publishing", 6, "orders"
    features = (
        "publish",
        "publish with a key",
        "publish and wait",
        "publish with a sequence",
        "duplicate publish",
        "atomic batch",
        "NDJSON batch",
        "append to the stream",
        "CloudEvent",
        "CloudEvent to the sink",
    )

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.ledger = Ledger()
        self.sequences: Counter[int] = Counter()
        self.acknowledged_count = 0

    async def prepare(self) -> None:
        await make_topic(self.world, self.topic, partitions=3, **KEPT)

    async def step(self, task: int) -> None:
        ways = (self._plain, self._keyed, self._sequenced, self._atomic, self._lines, self._event)
        await ways[task]()
        await asyncio.sleep(PAUSE_SECONDS)

    def _path(self, suffix: str = "") -> str:
        return f"/v1/topics/{self.topic}/messages{suffix}"

    async def _publish(self, what: str, path: str, values: list[int], **arguments: Any) -> None:
        """Retries a publish until it succeeds, and sometimes sends it once more."""
        self.ledger.maybe.update(values)
        outcome = await self.world.retry("POST", path, what, **arguments)
        if outcome.is_ok:
            self.ledger.sure.update(values)
            self.acknowledged_count += len(values)
        if self.world.rng.random() < DUPLICATE_SHARE:
            await self.world.retry("POST", path, "duplicate publish", **arguments)

    async def _plain(self) -> None:
        value = self.world.number()
        self.ledger.maybe.add(value)
        body = {"message": value, "priority": value % 2, "partitionKey": f"k{value % 7}"}
        outcome = await self.world.request("POST", f"/topic/{self.topic}/publish", "publish", json=body)
        if outcome.is_ok:
            self.ledger.sure.add(value)
            self.acknowledged_count += 1
        elif outcome.kind == "refused":
            self.ledger.maybe.discard(value)

    async def _keyed(self) -> None:
        value = self.world.number()
        headers = {"Idempotency-Key": f"key-{value}", "traceparent": f"00-{value + 1:032x}-{value + 1:016x}-01"}
        body = {"message": {"n": value}, "headers": {"kind": "keyed"}}
        what, path = "publish with a key", self._path()
        if self.world.rng.choice((True, False)):
            what, path, body = "publish and wait", self._path(":wait?waitMs=10"), body | {"keepOutcomeMs": 1000}
        await self._publish(what, path, [value], json=body, headers=headers)

    async def _sequenced(self) -> None:
        value = self.world.number()
        self.sequences[0] += 1
        body = {"message": value, "producer": {"id": "sequenced", "sequence": self.sequences[0]}}
        await self._publish("publish with a sequence", self._path(), [value], json=body)

    async def _atomic(self) -> None:
        values = [self.world.number() for _ in range(self.world.rng.randrange(2, 20))]
        self.ledger.groups.append(values)
        body = [{"message": value, "priority": value % 2, "partitionKey": f"k{value % 5}"} for value in values]
        headers = {"Idempotency-Key": f"atomic-{values[0]}"}
        path = self._path(":batch") + "?atomic=true"
        await self._publish("atomic batch", path, values, json=body, headers=headers)

    async def _lines(self) -> None:
        values = [self.world.number() for _ in range(self.world.rng.randrange(1, 40))]
        headers = {"Idempotency-Key": f"lines-{values[0]}", "Content-Type": "application/x-ndjson"}
        if self.world.rng.choice((True, False)):
            what, path = "NDJSON batch", self._path(":batch")
            lines = [json.dumps({"message": value, "partitionKey": f"k{value % 5}"}) for value in values]
        else:
            what, path = "append to the stream", f"/v1/topics/{self.topic}/stream"
            lines = [json.dumps({"n": value}) for value in values]
        await self._publish(what, path, values, data="\n".join(lines), headers=headers)

    async def _event(self) -> None:
        value = self.world.number()
        headers = {"ce-specversion": "1.0", "ce-id": str(value), "ce-source": "/soak", "ce-type": "soak.done"}
        headers["Content-Type"] = "application/json"
        sink = f"/v1/topics/{self.topic}/sink"
        what, path = self.world.rng.choice((("CloudEvent", self._path()), ("CloudEvent to the sink", sink)))
        await self._publish(what, path, [value], data=json.dumps({"n": value}), headers=headers)

    async def finish(self) -> None:
        for message, _ in await drain(self.world, self.topic, "billing"):
            self.ledger.receive(self.world, self.topic, message)
        self.ledger.check(self.world, self.topic)


class Consuming(Actor):
    """Two clients that share one consumer of the topic of `Publishing`."""

    name, concurrency = "publishing", 2
    features = ("consume",)

    def __init__(self, world: World, publishing: Publishing) -> None:
        super().__init__(world)
        self.publishing = publishing

    async def step(self, task: int) -> None:
        messages, _ = await take(self.world, self.publishing.topic, "billing", 100)
        for message in messages:
            self.publishing.ledger.receive(self.world, self.publishing.topic, message)
        await asyncio.sleep(PAUSE_SECONDS)


class Reading(Actor):
    """Checks that a linearizable read shows every publish that was acknowledged before it began."""

    name = "publishing"
    features = ("linearizable read",)

    def __init__(self, world: World, publishing: Publishing) -> None:
        super().__init__(world)
        self.publishing = publishing

    async def step(self, task: int) -> None:
        least = self.publishing.acknowledged_count
        path = f"/topics/{self.publishing.topic}/partitions?consistency=linearizable"
        outcome = await self.world.request("GET", path, "linearizable read")
        if outcome.is_ok:
            seen = sum(partition["nextOffset"] for partition in outcome.body["partitions"])
            if seen < least:
                self.world.fail("a linearizable read shows what was acknowledged", f"{seen} of {least}")
        await asyncio.sleep(0.1)


class Later(Actor):
    """Publishes messages with a delay or a time to live, and checks when they are delivered."""

    name, concurrency, topic = "delays", 3, "later"
    features = ("delayed publish", "publish with a time to live")

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.ledger = Ledger()
        self.due: dict[int, float] = {}
        """The earliest time at which each delayed message may be delivered."""
        self.expiry: dict[int, float] = {}
        """The latest time at which each message with a time to live may be delivered."""

    async def prepare(self) -> None:
        await make_topic(self.world, self.topic, **KEPT)

    async def step(self, task: int) -> None:
        if task == 0:
            messages, outcome = await take(self.world, self.topic, "billing", 100)
            for message in messages:
                self._check_delivery(message, outcome)
        else:
            await self._publish(is_delayed=task == 1)
        await asyncio.sleep(PAUSE_SECONDS)

    async def _publish(self, *, is_delayed: bool) -> None:
        world = self.world
        value, ms = world.number(), world.rng.randrange(1, 3000)
        self.ledger.maybe.add(value)
        body = {"message": value, "delayMs" if is_delayed else "ttlMs": ms}
        path, headers = f"/v1/topics/{self.topic}/messages", {"Idempotency-Key": f"later-{value}"}
        if is_delayed:
            outcome = await world.retry("POST", path, "delayed publish", json=body, headers=headers)
            self.due[value] = outcome.sent + ms / 1000 * (1 - CLOCK_SLACK) - SLACK_SECONDS
            self.ledger.sure.add(value)
        else:
            outcome = await world.retry("POST", path, "publish with a time to live", json=body, headers=headers)
            self.expiry[value] = outcome.ended + ms / 1000 * (1 + CLOCK_SLACK) + SLACK_SECONDS

    def _check_delivery(self, message: dict[str, Any], outcome: Outcome) -> None:
        value = self.ledger.receive(self.world, self.topic, message)
        if outcome.ended < self.due.get(value, 0.0):
            early = self.due[value] - outcome.ended
            self.world.fail("a delayed message is not delivered early", f"{value}, by {early:.3f} s")
        if outcome.sent > self.expiry.get(value, outcome.sent):
            late = outcome.sent - self.expiry[value]
            self.world.fail("an expired message is not delivered", f"{value}, by {late:.3f} s")

    async def finish(self) -> None:
        await asyncio.sleep(4.0)
        for message, outcome in await drain(self.world, self.topic, "billing"):
            self._check_delivery(message, outcome)
        self.ledger.check(self.world, self.topic)
