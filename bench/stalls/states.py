"""The large states. Each is built in a topic of its own, through the API and with a few requests at a time."""

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Any

from bench.stalls.node import MeasuredNode

CONSUMER = "sqs"
"""Every topic has the consumer that SQS uses, so that both protocols meet the same state."""
HOUR_MS = 3_600_000
LEASE_MS = 12 * HOUR_MS
BATCH, PULLED, LANES = 10_000, 400, 8


class Topic:
    """What a producer and a worker do with one topic."""

    def __init__(self, node: MeasuredNode, name: str) -> None:
        self.node, self.name = node, name
        self.path = f"/v1/topics/{name}"
        self.consumer_path = f"{self.path}/consumers/{CONSUMER}"

    async def create(self, *, is_queue: bool = False, consumer: dict[str, Any] | None = None, **settings: Any) -> None:
        if is_queue:
            await self.node.call("PUT", f"{self.path}/sqs-queue", {"attributes": {"VisibilityTimeout": "43200"}})
            return
        await self.node.call("PUT", self.path, {"maxInFlight": 50_000, "leaseMs": LEASE_MS} | settings)
        await self.node.call("PUT", self.consumer_path, consumer or {})

    async def publish(self, count: int, *, keys: int = 0, text: str = "job", **fields: Any) -> None:
        """The messages take turns with so many keys, all of which are new."""
        prefix = secrets.token_hex(4)
        messages = (
            {"message": text, **fields} | ({"partitionKey": f"{prefix}-{number % keys}"} if keys else {})
            for number in range(count)
        )
        while batch := list(islice(messages, max(1, min(BATCH, 2_000_000 // len(text))))):
            await self.node.call("POST", f"{self.path}/messages:batch", batch)

    async def lease(self, count: int, **headers: str) -> list[str]:
        """Returns the lease ids of up to `count` messages."""
        ids: list[str] = []
        while len(ids) < count:
            body = {"max": min(PULLED, count - len(ids))}
            pulled = await self.node.call("POST", f"{self.consumer_path}/pull", body, **headers)
            if not pulled:
                break
            ids += [each["lease"]["id"] for each in pulled["deliveries"]]
        return ids

    async def settle(self, kind: str, ids: list[str], **fields: Any) -> None:
        items, path = [each if kind == "ack" else {"id": each, **fields} for each in ids], f"{self.consumer_path}/ack"
        await in_lanes(
            self.node.call("POST", path, {kind: items[at : at + PULLED]}) for at in range(0, len(ids), PULLED)
        )


async def in_lanes(jobs: Iterable[Awaitable[Any]]) -> list[Any]:
    """Runs a few of the jobs at a time, and returns their results in any order."""

    async def lane(left: Iterator[Awaitable[Any]]) -> list[Any]:
        return [await job for job in left]

    left = iter(jobs)
    return [result for results in await asyncio.gather(*(lane(left) for _ in range(LANES))) for result in results]


def _parts(count: int, size: int) -> Iterator[int]:
    return (min(size, count - start) for start in range(0, count, size))


async def _retries(topic: Topic, count: int) -> None:
    """All messages have failed. Most wait for an hour, and the last ones are due."""
    await topic.create(is_queue=True)
    for left, size in zip(range(count, 0, -BATCH), _parts(count, BATCH), strict=True):
        await topic.publish(size, keys=100)
        await topic.settle("nack", await topic.lease(size), delayMs=HOUR_MS if left > BATCH else 0)


async def _gaps(topic: Topic, count: int) -> None:
    """Every second message is acknowledged and removed, and those between them are postponed."""
    await topic.create(retention={"acked": True})
    for size in _parts(2 * count, BATCH):
        await topic.publish(size)
        ids = await topic.lease(size)
        await topic.settle("ack", ids[1::2])
        await topic.settle("postpone", ids[::2], delayMs=HOUR_MS)


async def _keys(topic: Topic, count: int) -> None:
    """Each key of a fair topic has a waiting message, and a rate."""
    await topic.create(fairness="key", consumer={"ratePerKey": {"messages": 100, "perMs": 1000}})
    await topic.publish(count, keys=count)


async def _ordered(topic: Topic, count: int) -> None:
    """The whole batch of each ordered key has failed, and is due again."""
    await topic.create(consumer={"ordering": "key", "messagesPerKey": PULLED})
    await topic.publish(count, keys=max(1, count // PULLED))
    await topic.settle("nack", await topic.lease(count))


async def _leases(topic: Topic, count: int) -> None:
    """The messages are leased. They have two levels and expire, so the leases are not all alike."""
    await topic.create()
    await topic.publish(count // 2)
    await topic.publish(count - count // 2, ttlMs=LEASE_MS, priority="high")
    await topic.settle("extend", (await topic.lease(count))[::2], leaseMs=LEASE_MS)


async def _schedules(topic: Topic, count: int) -> None:
    await topic.create()
    body = {"cron": "30 2 * * *", "timeZone": "Europe/Berlin", "message": "report"}
    # The calls set a few more, and the limit is 20,000.
    await in_lanes(topic.node.call("PUT", f"{topic.path}/schedules/s{each}", body) for each in range(count * 97 // 100))


async def _topics(topic: Topic, count: int) -> None:
    """Each topic has a message and a consumer. Every second one is an SQS queue."""

    async def add(number: int) -> None:
        other = Topic(topic.node, f"many-{number}")
        await other.create(is_queue=number % 2 == 0)
        await other.publish(1)

    await topic.create(is_queue=True)
    await in_lanes(map(add, range(count)))


async def _backlog(topic: Topic, count: int) -> None:
    """Enough messages wait, in many partitions, to fill the largest pages and pulls of all clients."""
    await topic.create(partitions=256)
    await topic.publish(count, keys=1000)


async def _large(topic: Topic, count: int) -> None:
    """The messages have 100 KB, so that every page and pull is as large as a response may be."""
    await topic.create()
    await topic.publish(count, text="x" * 100_000)


async def _outcomes(topic: Topic, count: int) -> None:
    """The jobs of a work queue have succeeded, each with a key of its own and a result that is kept."""
    await topic.create(retention={"acked": True})
    for size in _parts(count, BATCH):
        await topic.publish(size, keys=size, keepOutcomeMs=LEASE_MS)
        await topic.settle("complete", await topic.lease(size), result="done")


@dataclass(frozen=True, slots=True)
class State:
    size: int
    build: Callable[[Topic, int], Awaitable[None]]
    is_queue: bool = False


STATES = {
    "retries": State(1_000_000, _retries, is_queue=True),
    "gaps": State(1_000_000, _gaps),
    "keys": State(100_000, _keys),
    "ordered": State(40_000, _ordered),
    "leases": State(20_000, _leases),
    "schedules": State(20_000, _schedules),
    "topics": State(10_000, _topics, is_queue=True),
    "backlog": State(500_000, _backlog),
    "large": State(10_000, _large),
    "outcomes": State(100_000, _outcomes),
}
