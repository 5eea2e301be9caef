"""Reads the dead letters of the `jobs` topic, and redrives them while the load runs.

A dead letter is identified by the id of its original message. One that is redriven before it is read is not checked.
"""

import asyncio
from collections import Counter
from typing import Any

from tests.soak.publishing import value_of
from tests.soak.queues import DELIVERIES_MAX, LEVELS, Jobs
from tests.soak.world import Actor, World, drain, make_consumer, make_topic, take

CONSUMER = "inspector"
PAUSE_SECONDS = 0.2
REDRIVE_SECONDS = 3.0


class Dead(Actor):
    """One task checks the dead letters, and the other redrives them."""

    name, concurrency = "queue", 2
    features = ("dead letter", "redrive")

    def __init__(self, world: World, jobs: Jobs) -> None:
        super().__init__(world)
        self.jobs = jobs
        self.received: Counter[str] = Counter()
        """The number of dead letters for each original message id."""

    async def prepare(self) -> None:
        topic = self.jobs.dead_topic
        await make_topic(self.world, topic, levels=list(LEVELS))
        await make_consumer(self.world, topic, CONSUMER)

    async def step(self, task: int) -> None:
        if task == 0:
            messages, _ = await take(self.world, self.jobs.dead_topic, CONSUMER, 100)
            for message in messages:
                self.receive(message)
            await asyncio.sleep(PAUSE_SECONDS)
        else:
            path = f"/v1/topics/{self.jobs.topic}/dead-letters:redrive"
            await self.world.request("POST", path, "redrive", json={})
            await asyncio.sleep(REDRIVE_SECONDS)

    def receive(self, message: dict[str, Any]) -> None:
        """Checks one dead letter."""
        headers, value = message["headers"], value_of(message)
        before = headers["falconq-dead-id"]
        self.received[before] += 1
        self.world.counts["dead letter"] += 1
        if self.received[before] > 1:
            self.world.fail("a dead letter is moved once", f"{before}: {value}")
        if message["priority"] != self.jobs.published.get(value, message["priority"]):
            self.world.fail("a dead letter keeps its level", f"{before}: {value}")
        is_rejected = headers["falconq-dead-reason"] != "maxDeliveries"
        if not is_rejected and int(headers["falconq-dead-deliveries"]) < DELIVERIES_MAX:
            self.world.fail("no message is dead-lettered before maxDeliveries", f"{before}: {headers}")

    async def finish(self) -> None:
        for message, _ in await drain(self.world, self.jobs.dead_topic, CONSUMER):
            self.receive(message)
        for before in sorted(self.jobs.acked & set(self.received)):
            self.world.fail("an acknowledged message is not dead-lettered", before)
