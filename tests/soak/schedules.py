"""A schedule that runs for the whole soak, a consumer with a rate, and schedules that come and go."""

import asyncio

from tests.cluster.support.timed_scenarios import most_within, ms_of
from tests.soak.world import Actor, World, drain, make_consumer, make_topic, required

TOPIC = "timers"
SCHEDULES = f"/v1/topics/{TOPIC}/schedules"
EVERY_MS, LEASE_MS = 1000, 1000
RATE = {"messages": 3, "perMs": 1000, "burst": 1}


class Schedules(Actor):
    """Checks that each run is published once, and that the limited consumer keeps its rate."""

    name, features = "schedules", ("scheduled run", "schedule run now", "limited delivery")

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._delivered_ms: list[int] = []
        self._run_count = 0

    async def prepare(self) -> None:
        await make_topic(self.world, TOPIC, maxDeliveries=0)
        await make_consumer(self.world, TOPIC, "limited", rate=RATE, leaseMs=LEASE_MS)
        await self._ask("PUT", "steady", json={"everyMs": EVERY_MS, "message": "steady"})

    async def _ask(self, method, path, **arguments):
        return required(await self.world.retry(method, f"{SCHEDULES}/{path}", "schedule request", **arguments)).body

    async def step(self, task: int) -> None:
        world, name = self.world, f"s{self.world.number()}"
        await self._ask("PUT", name, json={"cron": "0 0 29 2 *", "message": "now"})
        for action in ("pause", "resume"):
            await self._ask("POST", f"{name}/{action}")
        await self._ask("POST", f"{name}/run", headers={"Idempotency-Key": name})
        self._run_count += 1
        world.counts["schedule run now"] += 1
        await self._ask("GET", f"{name}?consistency=linearizable")
        await world.retry("GET", SCHEDULES, "schedule request")
        await world.retry("DELETE", f"{SCHEDULES}/{name}", "schedule request", allowed={404})
        for _ in range(8):
            # It acknowledges nothing, so redeliveries keep the consumer at its rate.
            pulled = await world.retry(
                "POST", f"/v1/topics/{TOPIC}/consumers/limited/pull", "limited pull", json={"waitMs": 500}
            )
            for each in pulled.body["deliveries"] if pulled.body else ():
                self._delivered_ms.append(ms_of(each["lease"]["expiresAt"]))
                world.counts["limited delivery"] += 1
        await asyncio.sleep(0.5)

    async def finish(self) -> None:
        world, runs = self.world, (await self._ask("POST", "steady/pause"))["runs"]
        messages = [message for message, _ in await drain(world, TOPIC, "all")]
        times_ms = [ms_of(each["headers"]["falconq-scheduled-at"]) for each in messages if each["message"] == "steady"]
        world.counts["scheduled run"] += len(times_ms)
        due_count = (max(times_ms) - min(times_ms)) // EVERY_MS + 1
        if not len(set(times_ms)) == len(times_ms) == runs["published"] >= due_count - runs["missed"] - runs["refused"]:
            world.fail("each run is published once", f"{len(times_ms)} messages, {due_count} times, and {runs}")
        if len(messages) - len(times_ms) != self._run_count:
            world.fail("a run now is published once", f"{len(messages) - len(times_ms)} for {self._run_count} requests")
        if (most := most_within(sorted(self._delivered_ms), RATE["perMs"])) > RATE["messages"] + RATE["burst"]:
            world.fail("a consumer keeps its rate", f"{most} deliveries within a period of {RATE}")
