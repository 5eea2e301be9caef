"""A work queue whose workers acknowledge, nack, reject, extend and abandon their leases."""

import asyncio
import time
from typing import Any

from tests.soak.bounds import DEDUPE_WINDOW_MS
from tests.soak.leases import LEASE_MS, Leases
from tests.soak.publishing import PAUSE_SECONDS, value_of
from tests.soak.world import CONFLICT, Actor, Outcome, World, failed_leases, make_topic

DELIVERIES_MAX = 5
LEVELS = ("low", "mid", "high")
FINISH_SECONDS = 60.0
QUIET_SECONDS = LEASE_MS / 1000 + 2
"""This is longer than a lease and the delay of a nack. A backoff may be longer still."""


class Jobs(Actor):
    """A fair topic with weighted priorities and dead letters. Two tasks publish, and four are workers."""

    name, concurrency, topic, dead_topic, consumer = "queue", 6, "jobs", "jobs-dead", "builders"
    features = ("batch", "pull", "ack", "nack", "reject", "extend")

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.published: dict[int, str] = {}
        """The priority of each acknowledged publish."""
        self.leases = Leases(world, self.topic)
        self.acked: set[str] = set()
        """The ids of the messages whose ack succeeded."""
        self.maybe_done: set[int] = set()
        """The values for which an ack was sent."""

    async def prepare(self) -> None:
        await make_topic(
            self.world,
            self.topic,
            levels=list(LEVELS),
            scheduler={"policy": "weighted", "weights": {"low": 1, "mid": 3, "high": 6}},
            fairness="key",
            maxDeliveries=DELIVERIES_MAX,
            deadLetterTopic=self.dead_topic,
            retention={"acked": True},
            dedupeWindowMs=DEDUPE_WINDOW_MS,
        )

    async def step(self, task: int) -> None:
        if task < 2:
            await self._publish()
        else:
            await self._work()
        await asyncio.sleep(PAUSE_SECONDS)

    async def _publish(self) -> None:
        values = [self.world.number() for _ in range(5)]
        body = [{"message": {"n": value}, "priority": value % 3, "partitionKey": f"k{value % 7}"} for value in values]
        path, headers = f"/v1/topics/{self.topic}/messages:batch", {"Idempotency-Key": f"jobs-{values[0]}"}
        while True:
            outcome = await self.world.retry("POST", path, "batch", json=body, headers=headers)
            if outcome.is_ok and not any("code" in row for row in outcome.body["results"]):
                break
        self.published.update({value: LEVELS[value % 3] for value in values})

    async def pull(self, count: int, wait_ms: int = 200) -> list[dict[str, Any]]:
        body = {"max": count, "waitMs": wait_ms, "leaseMs": LEASE_MS}
        path = f"/v1/topics/{self.topic}/consumers/{self.consumer}/pull"
        outcome = await self.world.request("POST", path, "pull", json=body)
        if not outcome.is_ok or outcome.body is None:
            return []
        deliveries: list[dict[str, Any]] = outcome.body["deliveries"]
        for delivery in deliveries:
            self._check_delivery(delivery, outcome)
        return deliveries

    def _check_delivery(self, delivery: dict[str, Any], outcome: Outcome) -> None:
        self.leases.delivered(delivery["id"], outcome)
        if delivery["deliveryCount"] > DELIVERIES_MAX:
            self.world.fail("maxDeliveries limits the deliveries", f"{self.topic}: {delivery['id']}")

    async def settle(self, body: dict[str, list[Any]], given: dict[str, dict[str, Any]]) -> None:
        """Sends a settlement. `given` maps each lease id to its delivery."""
        acks = body.get("ack", [])
        ended = [*acks, *(item["id"] for item in body.get("reject", []))]
        for lease in [*ended, *(item["id"] for kind in ("nack", "extend") for item in body.get(kind, []))]:
            self.leases.changing(given[lease]["id"])
        self.maybe_done.update(value_of(given[lease]) for lease in acks)
        path = f"/v1/topics/{self.topic}/consumers/{self.consumer}/ack"
        outcome = await self.world.request("POST", path, "settlement", json=body, allowed={CONFLICT})
        if not outcome.is_ok:
            return
        failed = failed_leases(outcome)
        for kind, items in body.items():
            self.world.counts[kind] += sum((item if kind == "ack" else item["id"]) not in failed for item in items)
        for lease in set(ended) - failed:
            self.leases.settled(given[lease]["id"], outcome.ended)
        self.acked.update(given[lease]["id"] for lease in acks if lease not in failed)

    async def _work(self) -> None:
        deliveries = await self.pull(self.world.rng.randrange(1, 20))
        given = {delivery["lease"]["id"]: delivery for delivery in deliveries}
        body: dict[str, list[Any]] = {"ack": [], "nack": [], "reject": [], "extend": []}
        for lease in given:
            roll = self.world.rng.random()
            if roll < 0.75:
                body["ack"].append(lease)
            elif roll < 0.87:
                delay_ms = self.world.rng.randrange(500)
                body["nack"].append({"id": lease, "delayMs": delay_ms, "priority": self.world.rng.randrange(3)})
            elif roll < 0.92:
                body["reject"].append({"id": lease, "reason": "it does not build"})
            elif roll < 0.95:
                body["extend"].append({"id": lease, "leaseMs": 1000})
            # The remaining leases are abandoned, as if their worker had crashed.
        if given:
            await self.settle(body, given)

    async def finish(self) -> None:
        end = time.monotonic() + FINISH_SECONDS
        while (await self._drain() + await self._redrive() or self._unsettled()) and time.monotonic() < end:
            pass
        for value in self._unsettled():
            self.world.fail("nothing acknowledged is lost", f"{self.topic}: {value} was never settled")

    def _unsettled(self) -> list[int]:
        return sorted(set(self.published) - self.maybe_done)

    async def _drain(self) -> int:
        """Acknowledges messages until none has arrived for `QUIET_SECONDS`, and returns their number."""
        count = 0
        quiet_since = time.monotonic()
        end = quiet_since + FINISH_SECONDS
        while time.monotonic() < min(end, quiet_since + QUIET_SECONDS):
            deliveries = await self.pull(400, wait_ms=1000)
            given = {delivery["lease"]["id"]: delivery for delivery in deliveries}
            if given:
                count += len(given)
                quiet_since = time.monotonic()
                await self.settle({"ack": list(given)}, given)
        return count

    async def _redrive(self) -> int:
        """Redrives the dead letters, and returns their number."""
        path = f"/v1/topics/{self.topic}/dead-letters:redrive"
        outcome = await self.world.retry("POST", path, "redrive", json={})
        return int(outcome.body["count"]) if outcome.is_ok else 0
