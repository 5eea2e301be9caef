"""Scripts for peeks, replays, long polls and the content of messages."""

import asyncio
import base64
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from tests.soak.scripts.client import Client, Script

GONE = 410
COUNT = 12


def numbers(messages: list[dict[str, Any]]) -> list[Any]:
    """Returns the contents of the messages, in order."""
    return [message["message"] for message in messages]


async def peeking(client: Client) -> None:
    """Peeks by offset, by time and in delivery order, through any node."""
    await client.make(dedupeWindowMs=60_000)
    placed = await client.publish([{"message": number, "priority": number % 2} for number in range(COUNT)])
    if not placed:
        return
    by_offset = [number for _, number in sorted((place["offset"], n) for n, place in enumerate(placed))]
    path = "/topic/{topic}/peek?batch=100"
    for suffix, expected in (
        ("", by_offset),
        ("&offset=5", by_offset[5:]),
        ("&offset=3&order=offset", by_offset[3:]),
        ("&at=2020-01-01T00:00:00Z", by_offset),
        ("&order=delivery", [*range(1, COUNT, 2), *range(0, COUNT, 2)]),
    ):
        outcome = await client.request("GET", path + suffix)
        client.equal("a peek returns the messages in order", numbers(outcome.body["messages"]), expected)


async def replaying(client: Client) -> None:
    """Replays page by page as JSON and as NDJSON. A purged offset is reported as gone."""
    await client.make()
    await client.publish([{"message": number, "priority": number % 2} for number in range(COUNT)])
    for accept in ("application/json", "application/x-ndjson"):
        found: list[dict[str, Any]] = []
        while len(found) < COUNT:
            path = f"/messages?from=offset:{len(found)}&max=5"
            outcome = await client.request("GET", path, headers={"Accept": accept})
            page = outcome.body if isinstance(outcome.body, list) else outcome.body["messages"]
            found += page
            if not page:
                break
        client.equal("replay has every offset once", [m["offset"] for m in found], list(range(COUNT)))
        client.equal("replay has every message once", sorted(numbers(found)), list(range(COUNT)))
    await client.request("POST", "/purge")
    outcome = await client.request("GET", "/messages?from=offset:0", allowed={GONE})
    client.equal("a purged offset returns 410", outcome.status, GONE)
    client.equal("a purged topic delivers nothing", await client.take_all("late"), [])


async def following(client: Client) -> None:
    """A reader of the topic's stream gets each message once, although any node may serve each page."""
    await client.make(partitions=3)
    if not await client.publish([{"message": number, "partitionKey": f"k{number}"} for number in range(COUNT)]):
        return
    found: list[int] = []
    query = {"offset": "-1", "max": "5", "live": "long-poll", "waitMs": "100", "envelope": "true"}
    for _ in range(COUNT):
        outcome = await client.request("GET", "/stream", params=query)
        found += numbers(outcome.body or [])
        query["offset"] = outcome.headers["Stream-Next-Offset"]
        if "Stream-Up-To-Date" in outcome.headers:
            break
    client.equal("a stream has every message once", sorted(found), list(range(COUNT)))


async def polling(client: Client) -> None:
    """A long poll returns a message that is published while it waits."""
    await client.make()
    found: list[Any] = []

    async def wait() -> None:
        # Keep the attempt id until it has messages, because an abandoned request may still be waiting with it.
        query = {"consumerID": "waiting", "batch": "1", "waitMs": "2000"}
        query["attempt"] = f"{client.world.rng.getrandbits(64):x}"
        while not found:
            outcome = await client.request("GET", "/topic/{topic}/consume", params=query)
            found.extend(numbers(outcome.body["messages"]))

    waiting = asyncio.create_task(wait())
    await client.one({"message": "wake up"})
    await waiting
    client.equal("a long poll returns the next message", found, ["wake up"])


async def carrying(client: Client) -> None:
    """Headers, keys, trace contexts, text and bytes are delivered unchanged."""
    await client.make(partitions=3)
    trace = f"00-{client.world.number() + 1:032x}-{1:016x}-01"
    key = {"Idempotency-Key": f"script-{client.world.number()}", "traceparent": trace}
    body = {"message": {"a": [1, None]}, "headers": {"colour": "red"}, "partitionKey": "k", "priority": "high"}
    await client.request("POST", "/messages", headers=key, json=body)
    (message,) = await client.take_all("reader") or [{}]
    client.equal("JSON is delivered unchanged", message.get("message"), {"a": [1, None]})
    headers = {"colour": "red", "traceparent": trace}
    client.equal("headers and traces are delivered unchanged", message.get("headers"), headers)
    client.equal("keys and levels are delivered unchanged", _place(message), ["k", "high"])
    for kind, raw, expected in (
        ("text/plain", b"as it is", "as it is"),
        ("application/octet-stream", b"\x00\xff", base64.b64encode(b"\x00\xff").decode()),
    ):
        key = {"Idempotency-Key": f"script-{client.world.number()}", "Content-Type": kind}
        key |= {"FalconQ-Priority": "high", "FalconQ-Key": "raw"}
        await client.request("POST", "/messages", headers=key, data=raw)
        (message,) = await client.take_all("reader") or [{}]
        client.equal("raw bodies are delivered unchanged", message.get("message"), expected)
        client.equal("keys and levels are delivered unchanged", _place(message), ["raw", "high"])


def _place(message: dict[str, Any]) -> list[Any]:
    return [message.get("partitionKey"), message.get("priority")]


SCRIPTS: dict[str, Script] = {
    "peek": peeking,
    "replay": replaying,
    "topic stream": following,
    "long poll": polling,
    "content": carrying,
}
