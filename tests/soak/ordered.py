"""Ordering by key and by partition, with several workers, while partitions are added.

A lane is the unit of ordering: a key or a partition. A delivery must be either a redelivery, or the successor of the
last message of its lane for which an ack was sent.
"""

import asyncio
import time
from abc import abstractmethod
from collections import Counter
from typing import Any

from tests.soak.bounds import DEDUPE_WINDOW_MS
from tests.soak.leases import LEASE_MS
from tests.soak.publishing import PAUSE_SECONDS
from tests.soak.queues import FINISH_SECONDS, QUIET_SECONDS
from tests.soak.world import CONFLICT, Actor, World, make_consumer, make_topic

KEYS = 20
PARTITIONS_FIRST, PARTITIONS_MAX = 2, 12
MESSAGES_PER_ADDITION = 30
RETRY = {"minMs": 1000, "maxMs": 10_000}
"""Several back-offs fit into FINISH_SECONDS."""


class Growing(Actor):
    """Publishes and adds partitions. It sends its last index, so that every node routes by the latest count."""

    name, topic = "order", "accounts"
    features = ("publish with a partition key", "partition added")

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.published: Counter[str] = Counter()
        self.next_offset: Counter[str] = Counter()
        self.partitions = PARTITIONS_FIRST
        self._seen_index = "0"

    async def prepare(self) -> None:
        settings = {"retention": {"acked": True}, "dedupeWindowMs": DEDUPE_WINDOW_MS, "retry": RETRY}
        await make_topic(self.world, self.topic, partitions=PARTITIONS_FIRST, **settings)
        # Retention waits only for consumers that exist.
        for kind in (ByKey, ByPartition):
            await make_consumer(self.world, self.topic, kind.consumer, ordering=kind.ordering, leaseMs=LEASE_MS)

    async def step(self, task: int) -> None:
        if self.partitions < min(PARTITIONS_FIRST + self.published.total() // MESSAGES_PER_ADDITION, PARTITIONS_MAX):
            await self._grow()
        key = f"a{self.world.rng.randrange(KEYS)}"
        value, step = self.world.number(), self.published[key] + 1
        body = {"message": {"n": value, "key": key, "step": step}, "partitionKey": key}
        headers = {"Idempotency-Key": f"accounts-{value}", "FalconQ-Min-Index": self._seen_index}
        path = f"/v1/topics/{self.topic}/messages"
        outcome = await self.world.retry("POST", path, "publish with a partition key", json=body, headers=headers)
        if outcome.is_ok:
            self._seen_index = outcome.headers["FalconQ-Index"]
            self.published[key] = step
            partition = str(outcome.body["partitionID"])
            self.next_offset[partition] = outcome.body["offset"] + 1
        await asyncio.sleep(PAUSE_SECONDS)

    async def _grow(self) -> None:
        self.partitions += 1
        body = {"partitions": self.partitions}
        outcome = await self.world.retry("PATCH", f"/v1/topics/{self.topic}", "partition added", json=body)
        self._seen_index = outcome.headers.get("FalconQ-Index", self._seen_index)


class Ordered(Actor):
    """The workers of one ordered consumer."""

    concurrency = 3
    consumer = ordering = ""

    def __init__(self, world: World, growing: Growing) -> None:
        super().__init__(world)
        self.growing = growing
        self.features = (f"delivery ordered by {self.ordering}",)
        self._path = f"/v1/topics/{growing.topic}/consumers/{self.consumer}"
        self.settled: Counter[str] = Counter()
        """For each lane, the highest position, counted from 1, for which an ack was sent."""

    @staticmethod
    @abstractmethod
    def lane_of(delivery: dict[str, Any]) -> tuple[str, int]:
        """Returns the delivery's lane and its position in the lane, counted from 1."""

    @abstractmethod
    def published(self) -> Counter[str]:
        """Returns the number of published messages of each lane."""

    async def step(self, task: int) -> None:
        await self._work()
        await asyncio.sleep(PAUSE_SECONDS)

    def check(self, deliveries: list[dict[str, Any]]) -> None:
        """Checks the deliveries of one pull."""
        for delivery in deliveries:
            order_key, place = self.lane_of(delivery)
            if place > self.settled[order_key] + 1:
                example = f"{order_key}: {place} was delivered, but the last ack was for {self.settled[order_key]}"
                self.world.fail(f"a {self.ordering}'s messages are delivered in order", example)
        for order_key, count in Counter(self.lane_of(delivery)[0] for delivery in deliveries).items():
            if count > 1:
                self.world.fail(f"one message of a {self.ordering} is in flight", f"{order_key}: {count} at once")

    async def _work(self, wait_ms: int = 200, acks: float = 0.8) -> int:
        pull = {"max": 10, "waitMs": wait_ms}
        outcome = await self.world.request("POST", f"{self._path}/pull", "ordered pull", json=pull)
        if not outcome.is_ok or outcome.body is None:
            return 0
        deliveries = outcome.body["deliveries"]
        self.check(deliveries)
        self.world.counts[self.features[0]] += len(deliveries)
        body: dict[str, list[Any]] = {"ack": [], "nack": []}
        for delivery in deliveries:
            order_key, place = self.lane_of(delivery)
            roll = self.world.rng.random()
            if roll < acks:
                # From here on the ack may have taken effect.
                self.settled[order_key] = max(self.settled[order_key], place)
                body["ack"].append(delivery["lease"]["id"])
            elif roll < 0.95:
                body["nack"].append({"id": delivery["lease"]["id"], "delayMs": 50})
        await self.world.request("POST", f"{self._path}/ack", "ordered ack", json=body, allowed={CONFLICT})
        return len(deliveries)

    async def finish(self) -> None:
        quiet_since = time.monotonic()
        end = quiet_since + FINISH_SECONDS
        while time.monotonic() < (end if self._unsettled() else min(end, quiet_since + QUIET_SECONDS)):
            if await self._work(wait_ms=1000, acks=1.0):
                quiet_since = time.monotonic()
        for order_key in self._unsettled():
            shown = await self.world.retry("GET", self._path, "consumer")
            counts = f"{self.settled[order_key]} of {self.published()[order_key]} were settled"
            self.world.fail("nothing acknowledged is lost", f"of {self.ordering} {order_key}, {counts}: {shown.body}")

    def _unsettled(self) -> Counter[str]:
        return self.published() - self.settled


class ByKey(Ordered):
    """Ordering by key, which must survive the addition of partitions."""

    name, consumer, ordering = "order", "ledger", "key"

    @staticmethod
    def lane_of(delivery: dict[str, Any]) -> tuple[str, int]:
        return delivery["message"]["key"], delivery["message"]["step"]

    def published(self) -> Counter[str]:
        return self.growing.published


class ByPartition(Ordered):
    """Ordering by partition. Offsets give the order, because they have no gaps and all messages have one priority."""

    name, consumer, ordering = "order", "copier", "partition"

    @staticmethod
    def lane_of(delivery: dict[str, Any]) -> tuple[str, int]:
        return str(delivery["partitionID"]), delivery["offset"] + 1

    def published(self) -> Counter[str]:
        return self.growing.next_offset
