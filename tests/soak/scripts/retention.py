"""Scripts for retention limits, overflow policies and a topic's quota.

Trimming happens in the background, so the scripts wait for it. Retained messages must be readable at all times.
"""

import asyncio
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from tests.soak.scripts.reading import numbers

if TYPE_CHECKING:
    from tests.soak.scripts.client import Client, Script

CREATED, FULL = 201, 429
ROOM = 5
QUOTA_BYTES = 1000 * ROOM + 500
POLLS_MAX = 300
"""Trimming usually takes about a second, which is ten polls."""
PAUSE_SECONDS = 0.1
KEPT_MS = 2000
CLOCK_SLACK = 0.1
"""The cluster's clock may run 5% fast or slow. This allows for twice that."""
TEXT = "x" * 300_000


async def _kept(client: Client) -> list[Any]:
    outcome = await client.request("GET", "/topic/{topic}/peek?batch=1000")
    return numbers(outcome.body["messages"])


async def _until(client: Client, promise: str, condition: Callable[[list[Any]], bool]) -> None:
    """Waits until the retained messages meet the condition. Linearizable reads ensure that a leader could trim."""
    for _ in range(POLLS_MAX):
        outcome = await client.request("GET", "/topic/{topic}/peek?batch=1000&consistency=linearizable")
        kept = numbers(outcome.body["messages"])
        if condition(kept):
            return
        await asyncio.sleep(PAUSE_SECONDS)
    client.equal(promise, [str(each)[:20] for each in kept], "less")


async def rejecting(client: Client) -> None:
    """A full topic refuses publishes, and accepts them again once its messages are settled."""
    await client.make(retention={"messages": ROOM, "acked": True}, overflow="reject")
    await client.request("PUT", "/consumers/worker", json={})
    for number in range(ROOM + 2):
        outcome = await client.one({"message": number}, allowed={FULL})
        client.equal("a full topic refuses", outcome.status, CREATED if number < ROOM else FULL)
    client.equal("overflow=reject drops nothing", await _kept(client), list(range(ROOM)))
    given = numbers(await client.take_all("worker"))
    client.equal("overflow=reject drops nothing", given, list(range(ROOM)))
    await _until(client, "settled messages are trimmed", lambda kept: not kept)
    outcome = await client.one({"message": "again"}, allowed={FULL})
    client.equal("a topic with room accepts", outcome.status, CREATED)


async def dropping_oldest(client: Client) -> None:
    """The newest messages are kept, under a message limit and under a byte limit."""
    await client.make(retention={"messages": ROOM}, overflow="drop-oldest")
    for number in range(2 * ROOM):
        await client.one({"message": number})
    await _until(client, "retention enforces its limit", lambda kept: len(kept) <= ROOM)
    client.equal("the newest are kept", await _kept(client), list(range(ROOM, 2 * ROOM)))
    await client.request("PATCH", "", json={"retention": {"bytes": 1 << 20}})
    for number in range(5):
        await client.one({"message": [number, TEXT]})
    await _until(client, "retention enforces its limit", lambda kept: len(kept) <= (1 << 20) // len(TEXT))
    client.equal("the newest are kept", [each[0] for each in await _kept(client)], [2, 3, 4])


async def dropping_lowest(client: Client) -> None:
    """A new message never displaces a more urgent one."""
    await client.make(retention={"messages": ROOM}, overflow="drop-lowest")
    for number in range(ROOM):
        await client.one({"message": number, "priority": "high" if number % 2 else "low"})
    for number in range(ROOM, ROOM + 3):
        await client.one({"message": number, "priority": "high"})
    await _until(client, "retention enforces its limit", lambda kept: len(kept) <= ROOM)
    client.equal("the least urgent goes first", await _kept(client), [1, 3, 5, 6, 7])
    outcome = await client.one({"message": "low"}, allowed={FULL})
    client.equal("a message displaces no more urgent one", outcome.status, FULL)


async def ageing(client: Client) -> None:
    """A message is trimmed when it is too old, and not before."""
    await client.make(retention={"ms": KEPT_MS}, overflow="drop-oldest")
    outcome = await client.one({"message": 1})
    surely = outcome.sent + KEPT_MS / 1000 * (1 - CLOCK_SLACK)
    while True:
        kept = await _kept(client)
        if time.monotonic() > surely:
            break
        client.equal("a message is not trimmed early", kept, [1])
        await asyncio.sleep(PAUSE_SECONDS)
    await _until(client, "an old message is trimmed", lambda kept: not kept)


async def quota(client: Client) -> None:
    """A topic at its quota of stored bytes refuses publishes, and accepts them again after a purge."""
    await client.request("PUT", "", json={"quotas": {"storedBytes": QUOTA_BYTES}}, headers=client.world.admin)
    statuses = [(await client.one({"message": [n, "x" * 1000]}, allowed={FULL})).status for n in range(ROOM + 2)]
    stored = statuses.count(CREATED)
    client.equal("a topic's quota is enforced", (stored in (ROOM, ROOM + 1), statuses[-1]), (True, FULL))
    client.equal("a publish beyond a quota stores nothing", [each[0] for each in await _kept(client)], [*range(stored)])
    await client.request("POST", "/purge")
    outcome = await client.one({"message": "again"}, allowed={FULL})
    client.equal("a topic with room accepts", outcome.status, CREATED)


async def declaring(client: Client) -> None:
    """A declaration creates a topic that works, and a dry run then finds no difference."""
    body = {"documents": [{"content": {"topics": {client.topic: {"retention": {"messages": ROOM}}}}}]}
    what = "request of a script"
    applied = await client.world.retry("POST", "/v1/apply", what, headers=client.world.admin, json=body)
    if not applied.is_ok:
        return
    again = await client.world.retry("POST", "/v1/apply?dryRun=true", what, headers=client.world.admin, json=body)
    if again.is_ok:
        client.equal("an applied declaration has no changes", again.body["changes"], [])
    if await client.publish([{"message": 1}]):
        taken = await client.take_all("worker")
        client.equal("a declared topic delivers", [each["message"] for each in taken], [1])


SCRIPTS: dict[str, Script] = {
    "topic quota": quota,
    "declaration": declaring,
    "overflow reject": rejecting,
    "overflow drop-oldest": dropping_oldest,
    "overflow drop-lowest": dropping_lowest,
    "retention by age": ageing,
}
