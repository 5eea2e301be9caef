"""Reads a consumer as Server-Sent Events, reconnecting to a random node every few seconds.

The client resumes with the last event id that it saw, as `EventSource` does. Once the new stream has opened, all events
up to that id are acknowledged and must never be redelivered. Later ones may be.
"""

import asyncio
import json
import time
from collections.abc import AsyncGenerator
from typing import Any

import aiohttp

from tests.soak.bounds import DEDUPE_WINDOW_MS
from tests.soak.publishing import PAUSE_SECONDS, value_of
from tests.soak.world import REQUEST_SECONDS, RETRY_SECONDS, Actor, World, make_topic

OK = 200
QUIET_SECONDS = 10.0
"""This is longer than the leases of a broken stream."""
STREAM_SECONDS = (0.5, 6.0)


class Streams(Actor):
    """One task publishes to a fair topic, and the other reads the stream."""

    name, concurrency, topic, consumer = "streams", 2, "ticker", "screen"
    lease_ms = 3000
    features = ("event stream", "event")

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.sure: set[int] = set()
        self.seen: dict[int, int] = {}
        """The number of the event with which each value last arrived."""
        self.last_id = 0
        self.last_name = ""
        """The complete last event id, which also identifies its stream."""
        self.acknowledged_id = 0
        """The event number from which the latest successful stream resumed."""

    async def prepare(self) -> None:
        settings = {"fairness": "key", "retention": {"acked": True}, "dedupeWindowMs": DEDUPE_WINDOW_MS}
        await make_topic(self.world, self.topic, **settings)

    async def step(self, task: int) -> None:
        if task == 0:
            value = self.world.number()
            headers = {"Idempotency-Key": f"tick-{value}"}
            body = {"message": value, "priority": value % 2, "partitionKey": f"k{value % 3}"}
            path = f"/v1/topics/{self.topic}/messages"
            outcome = await self.world.retry("POST", path, "publish", json=body, headers=headers)
            if outcome.is_ok:
                self.sure.add(value)
            await asyncio.sleep(PAUSE_SECONDS)
        else:
            await self.read(self.world.rng.uniform(*STREAM_SECONDS))

    async def read(self, seconds: float) -> int:
        """Reads one stream for at most `seconds`, and returns the number of messages."""
        path = f"/v1/topics/{self.topic}/consumers/{self.consumer}/events?leaseMs={self.lease_ms}"
        headers = {"Last-Event-ID": self.last_name} if self.last_id else {}
        node = self.world.rng.choice(self.world.nodes)
        limit = aiohttp.ClientTimeout(REQUEST_SECONDS + seconds, sock_read=seconds)
        end, count = time.monotonic() + seconds, 0
        try:
            async with self.world.session.get(node.url + path, headers=headers, timeout=limit) as response:
                if response.status != OK:
                    await asyncio.sleep(RETRY_SECONDS)
                    return 0
                self.acknowledged_id = self.last_id
                self.world.counts["event stream"] += 1
                self.world.used_route("GET", path)
                async for event in events_of(response):
                    count += self.receive(event)
                    if time.monotonic() > end:
                        return count
        except aiohttp.ClientError, TimeoutError:
            await asyncio.sleep(RETRY_SECONDS)
        return count

    def receive(self, event: dict[str, str]) -> int:
        """Checks an event, and returns 1 if it is a message."""
        if event.get("event") != "message":
            return 0
        number, value = int(event["id"].partition("-")[0]), value_of(json.loads(event["data"]))
        self.world.counts["event"] += 1
        before = self.seen.get(value)
        if before is not None and before <= self.acknowledged_id:
            self.world.fail("an acknowledged event is not redelivered", f"{value}: {before}, now {number}")
        if number <= self.last_id:
            self.world.fail("event ids increase", f"{number} after {self.last_id}")
        self.seen[value] = number
        self.last_id, self.last_name = number, event["id"]
        return 1

    async def finish(self) -> None:
        quiet_since = time.monotonic()
        while time.monotonic() < quiet_since + QUIET_SECONDS and self.sure - set(self.seen):
            if await self.read(2.0):
                quiet_since = time.monotonic()
        for value in sorted(self.sure - set(self.seen)):
            self.world.fail("nothing acknowledged is lost", f"{self.topic}: {value}")


async def events_of(response: aiohttp.ClientResponse) -> AsyncGenerator[dict[str, str]]:
    """Yields the fields of each event, and skips comments (WHATWG HTML, section 9.2)."""
    event: dict[str, str] = {}
    async for raw in response.content:
        line = raw.decode().rstrip("\n")
        name, _, value = line.partition(": ")
        if line == "":
            if event:
                yield event
            event = {}
        elif name:
            event[name] = event[name] + "\n" + value if name in event else value


def as_event(number: int, value: Any) -> dict[str, str]:
    """Returns an event as a node would send it."""
    return {"id": str(number), "event": "message", "data": json.dumps({"message": value})}
