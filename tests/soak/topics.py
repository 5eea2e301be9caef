"""Retention, purges, the creation and deletion of topics, and the expiry of consumers.

These clients also write most of the load's bytes, which tests that nodes reclaim disk space.
"""

import asyncio
import time

from tests.soak.queues import FINISH_SECONDS
from tests.soak.world import Actor, World, make_topic

BIN_BYTES = 4 << 20
EXPIRES_SECONDS = 600.0
"""The shortest `expireAfterMs` that a consumer can have."""
CLOCK_SLACK = 0.06
"""The cluster's clock may run 5% fast or slow while it follows the wall clock."""
SLACK_SECONDS = 10.0
NEAR_SECONDS = 80.0
"""A run that ends at most this long before the consumer must have expired waits for it."""


class Recent(Actor):
    """Fills a topic with a message limit, fills and purges one with a byte limit, and creates and deletes topics."""

    name, concurrency, topic = "retention", 3, "recent"
    kept = 2000
    features = ("batch beyond a message limit", "batch beyond a byte limit", "purge", "topic changed", "topic deleted")

    async def prepare(self) -> None:
        await make_topic(self.world, self.topic, retention={"messages": self.kept}, overflow="drop-oldest")
        await make_topic(self.world, "bin", retention={"bytes": BIN_BYTES}, overflow="drop-oldest")

    async def step(self, task: int) -> None:
        world = self.world
        if task == 0:
            values = [world.number() for _ in range(50)]
            body = [{"message": {"n": value, "text": "x" * 500}} for value in values]
            await world.request(
                "POST", f"/v1/topics/{self.topic}/messages:batch", "batch beyond a message limit", json=body
            )
            await asyncio.sleep(0.1)
        elif task == 1:
            body = [{"message": {"n": world.number(), "text": "y" * 500}} for _ in range(50)]
            await world.request("POST", "/v1/topics/bin/messages:batch", "batch beyond a byte limit", json=body)
            if world.rng.random() < 0.02 or not world.counts["purge"]:
                await world.request("POST", "/v1/topics/bin/purge", "purge")
            await asyncio.sleep(0.1)
        else:
            await self._create_and_delete()

    async def _create_and_delete(self) -> None:
        topic = f"passing-{self.world.number()}"
        await make_topic(self.world, topic, partitions=4)
        body = [{"message": {"n": self.world.number()}} for _ in range(100)]
        await self.world.request("POST", f"/v1/topics/{topic}/messages:batch", "batch", json=body)
        await self.world.retry("PATCH", f"/v1/topics/{topic}", "topic changed", json={"partitions": 8})
        # A retry gets 404 if the response to the first attempt was lost.
        await self.world.retry("DELETE", f"/v1/topics/{topic}", "topic deleted", allowed={404})
        await asyncio.sleep(0.5)

    async def finish(self) -> None:
        limit = self.kept + 100
        end = time.monotonic() + FINISH_SECONDS
        while True:
            outcome = await self.world.retry("GET", f"/topics/{self.topic}/partitions", "partitions")
            depth = sum(sum(partition["depth"].values()) for partition in outcome.body["partitions"])
            if depth <= limit:
                return
            if time.monotonic() > end:
                self.world.fail("retention enforces its limit", f"{depth} messages with a limit of {self.kept}")
                return
            await asyncio.sleep(0.2)


class Abandoned(Actor):
    """Checks that an unused consumer expires on time."""

    name, topic, consumer = "expiry", "left", "nobody"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._since = 0.0
        self._path = f"/v1/topics/{self.topic}/consumers/{self.consumer}"

    async def prepare(self) -> None:
        await make_topic(self.world, self.topic)
        body = {"expireAfterMs": int(EXPIRES_SECONDS * 1000)}
        self._since = time.monotonic()
        await self.world.retry("PUT", self._path, "consumer set", json=body)

    async def step(self, task: int) -> None:
        await self.poll()
        await asyncio.sleep(5.0)

    async def poll(self) -> bool:
        """Returns whether the consumer exists."""
        outcome = await self.world.retry("GET", self._path, "consumer", allowed={404})
        is_there = outcome.status != 404
        self.check(is_there=is_there, sent=outcome.sent, ended=outcome.ended)
        return is_there

    def check(self, *, is_there: bool, sent: float, ended: float) -> None:
        if not is_there and ended - self._since < EXPIRES_SECONDS * (1 - CLOCK_SLACK):
            self.world.fail("a consumer does not expire early", f"gone after {ended - self._since:.0f} s")
        if is_there and sent - self._since > EXPIRES_SECONDS * (1 + CLOCK_SLACK) + SLACK_SECONDS:
            self.world.fail("an unused consumer expires", f"there after {sent - self._since:.0f} s")

    async def finish(self) -> None:
        """Waits for the expiry, if the run was almost long enough to see it."""
        due = self._since + EXPIRES_SECONDS * (1 + CLOCK_SLACK) + SLACK_SECONDS
        if due - time.monotonic() > NEAR_SECONDS:
            return
        await asyncio.sleep(max(0.0, due - time.monotonic()))
        await self.poll()
