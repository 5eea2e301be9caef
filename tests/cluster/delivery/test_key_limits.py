"""Keys keep to their own limits on three nodes, while tries fail and the leader is killed."""

import asyncio
import random
import time
from collections import Counter

from falconq_cluster.client import Handlers, Job, Postpone, Queue, RetryLater
from tests.cluster.support.figures import show
from tests.cluster.support.timed_scenarios import client_of, kill_and_restart_leader
from tests.cluster.support.waiting import until

CALLS = Queue("calls", tuple[str, int], partition_key=lambda call: call[0])
COUNTS = {"paid": 600, "free": 40, "upgraded": 200}
FAILING_SHARE = 0.3


class Customers:
    """Runs the jobs, and counts how many of each customer run at a time."""

    def __init__(self):
        self.running, self.peaks, self.succeeded = Counter(), Counter(), set()
        self.tries = Counter()
        self.may_end = asyncio.Event()
        """While this is clear, jobs keep their places, so that even a slow machine reaches each limit."""
        self._chance = random.Random(1)

    async def call(self, job: Job[tuple[str, int]]) -> None:
        key, number = job.message
        if number < 0:
            raise RetryLater("1h")
        self.running[key] += 1
        self.peaks[key] = max(self.peaks[key], self.running[key])
        try:
            await asyncio.sleep(self._chance.uniform(0.05, 0.15))
            await self.may_end.wait()
        finally:
            self.running[key] -= 1
        luck = self._chance.random()
        self.tries["failed" if luck < FAILING_SHARE else "succeeded"] += 1
        if luck < FAILING_SHARE:
            raise (Postpone if luck < FAILING_SHARE / 3 else RetryLater)(self._chance.choice(["0ms", "50ms", "1s"]))
        self.succeeded.add(job.message)

    async def fill(self, **limits):
        async def are_full():
            return all(self.running[key] >= limit for key, limit in limits.items())

        self.may_end.clear()
        await until("the customers use all their places", are_full)

    async def finish(self, count):
        async def have_succeeded():
            return len(self.succeeded) >= count

        self.may_end.set()
        await until(f"{count} jobs have succeeded", have_succeeded, timeout=120)


async def test_customers_peak_at_exactly_their_limits_and_a_raised_limit_acts_on_waiting_jobs(cluster):
    customers, (first, second, third) = Customers(), cluster.nodes.values()

    async def work(*nodes):
        handlers = Handlers(concurrency=40)
        handlers.on(CALLS)(customers.call)
        async with client_of(*nodes) as own:
            await handlers.run(own)

    async with client_of(first, second, third) as client, asyncio.TaskGroup() as group:
        await CALLS.limit_key(client, "paid", max_in_flight=20)
        await client.put_topic(CALLS.name, {"maxInFlightPerKey": 2, "leaseMs": "20s"})
        # These two wait an hour for their retries, and must not keep their customer's two places.
        await CALLS.publish_batch(client, [("free", -1), ("free", -2)])
        await CALLS.publish_batch(client, [(key, number) for key, count in COUNTS.items() for number in range(count)])
        workers = [group.create_task(work(*nodes)) for nodes in ((second, third, first), (third, first, second))]
        await customers.fill(paid=20, free=2, upgraded=2)
        await customers.finish(60)
        assert customers.peaks == {"paid": 20, "free": 2, "upgraded": 2}

        started = time.monotonic()
        await CALLS.limit_key(client, "upgraded", max_in_flight=20)
        await customers.fill(upgraded=20)
        show("from raising a limit of 2 until 20 jobs run", [time.monotonic() - started])

        await customers.finish(len(customers.succeeded) + 60)
        await kill_and_restart_leader(cluster)
        await customers.finish(sum(COUNTS.values()))
        for worker in workers:
            worker.cancel()
    assert customers.peaks == {"paid": 20, "free": 2, "upgraded": 20}
    assert 0.25 < customers.tries["failed"] / customers.tries.total() < 0.35
