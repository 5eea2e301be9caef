"""Scripts that inspect, change and cancel a message by its id.

No consumer receives a message before it is edited, so every edit must succeed.
"""

import asyncio
import time
from typing import TYPE_CHECKING, Any

from tests.soak.scripts.reading import numbers

if TYPE_CHECKING:
    from tests.soak.scripts.client import Client, Script

MISSING = 404
DELAY_MS = 2500
CLOCK_SLACK = 0.1
"""The cluster's clock may run 5% fast or slow. This allows for twice that."""
COMES_SECONDS = 30.0
PAUSE_SECONDS = 0.2


async def editing_ready(client: Client) -> None:
    """A cancelled message is never delivered, and a changed one is delivered once with its new priority."""
    await client.make(partitions=2)
    placed = await client.publish([{"message": number, "priority": "low"} for number in range(6)])
    if not placed:
        return
    cancelled, changed, kept = (f"/messages/{place['id']}" for place in placed[:3])
    await client.request("DELETE", cancelled, allowed={MISSING})
    await client.request("PATCH", changed, json={"priority": "high"})
    explained = await client.request("GET", kept)
    client.equal("a message shows its state", explained.body.get("state"), "ready")
    given = await client.take_all("reader")
    client.equal("all but the cancelled message are delivered once", sorted(numbers(given)), [1, 2, 3, 4, 5])
    levels = {message["message"]: message["priority"] for message in given}
    client.equal(
        "only the changed message has a new priority",
        levels,
        {n: "high" if n == 1 else "low" for n in range(1, 6)},
    )
    client.equal("a changed message is scheduled by its new priority", numbers(given)[:1], [1])
    found = await client.request("GET", cancelled, allowed={MISSING})
    client.equal("a cancelled message is not found", found.status, MISSING)


async def editing_delayed(client: Client) -> None:
    """Delayed messages can be changed and cancelled like ready ones."""
    await client.make()
    kept, changed, cancelled = [
        await client.one({"message": number, "priority": "low", "delayMs": DELAY_MS}) for number in range(3)
    ]
    explained = await client.request("GET", f"/messages/{kept.body['id']}", allowed={MISSING})
    if time.monotonic() < kept.sent + DELAY_MS / 1000 * (1 - CLOCK_SLACK):
        client.equal("a message shows its state", explained.body.get("state"), "delayed")
    path = f"/messages/{cancelled.body['id']}"
    await client.request("DELETE", path, allowed={MISSING})
    body = {"priority": "high", "delayMs": DELAY_MS}
    await client.request("PATCH", f"/messages/{changed.body['id']}", json=body)
    given = await _consume(client, 2)
    client.equal("all but the cancelled message are delivered once", sorted(numbers(given)), [0, 1])
    levels = {message["message"]: message["priority"] for message in given}
    client.equal("only the changed message has a new priority", levels, {0: "low", 1: "high"})
    found = await client.request("GET", path, allowed={MISSING})
    client.equal("a cancelled message is not found", found.status, MISSING)
    explained = await client.request("GET", f"/messages/{kept.body['id']}", allowed={MISSING})
    client.equal("a message shows its state", explained.body.get("state"), "acked")


async def _consume(client: Client, count: int) -> list[dict[str, Any]]:
    """Consumes until `count` messages have arrived and a cancelled message would have been due."""
    begin = time.monotonic()
    end = begin + COMES_SECONDS
    found: list[dict[str, Any]] = []
    while time.monotonic() < begin + 2 * DELAY_MS / 1000 or (len(found) < count and time.monotonic() < end):
        found += await client.take_all("reader")
        await asyncio.sleep(PAUSE_SECONDS)
    return found


SCRIPTS: dict[str, Script] = {"edit a ready message": editing_ready, "edit a delayed message": editing_delayed}
