"""Scripts for schedulers, leases, pausing, seeking and minimum priorities.

If the response to a pull is lost, its messages stay leased until they time out. The checks of pulls allow for that.
"""

import asyncio
import time
from collections import Counter
from typing import TYPE_CHECKING, Any

from tests.soak.scripts.reading import numbers
from tests.soak.world import CONFLICT, failed_leases

if TYPE_CHECKING:
    from tests.soak.scripts.client import Client, Script
    from tests.soak.world import Outcome

EMPTY = 204
LEASE_MS = 1500
CLOCK_SLACK = 0.1
"""The cluster's clock may run 5% fast or slow. This allows for twice that."""
SLACK_SECONDS = 0.2
WEIGHTS = {"low": 1, "mid": 3, "high": 6}
ROUND = sum(WEIGHTS.values())
AGED_MS = 1500
IN_FLIGHT = 4
REDELIVERY_SECONDS = 30.0


async def _taken(client: Client, consumer: str, count: int) -> list[dict[str, Any]]:
    """Consumes `count` messages in batches of random sizes."""
    found: list[dict[str, Any]] = []
    while len(found) < count:
        part = await client.take(consumer, min(client.world.rng.randrange(1, 15), count - len(found)))
        if not part:
            break
        found += part
    return found


async def strictly(client: Client) -> None:
    """The most urgent level of any partition goes first, each level in the order of its publishing."""
    await client.make(partitions=2, levels=list(WEIGHTS))
    await client.publish([{"message": number, "priority": number % 3} for number in range(60)])
    found = await _taken(client, "worker", 60)
    levels = [list(WEIGHTS).index(message["priority"]) for message in found]
    client.equal("the most urgent goes first", levels, sorted(levels, reverse=True))
    client.equal("every message is delivered once", sorted(numbers(found)), list(range(60)))


async def by_weight(client: Client) -> None:
    """Each level has its share of every round, while all have messages."""
    await client.make(partitions=2, levels=list(WEIGHTS), scheduler={"policy": "weighted", "weights": WEIGHTS})
    await client.publish([{"message": number, "priority": number % 3} for number in range(180)])
    found = await _taken(client, "worker", 80)
    shares = [Counter(message["priority"] for message in found[at : at + ROUND]) for at in range(0, len(found), ROUND)]
    client.equal("each level has its share of every round", [dict(share) for share in shares], [WEIGHTS] * 8)


async def by_age(client: Client) -> None:
    """An overdue message goes first. While none is overdue, the most urgent one does."""
    await client.make(scheduler={"policy": "aged", "overdueAfterMs": {"low": AGED_MS}})
    old = await client.one({"message": "old", "priority": "low"})
    new = await client.one({"message": "new", "priority": "high"})
    is_late = client.world.rng.random() < 0.5
    if is_late:
        await asyncio.sleep(max(0.0, old.ended + AGED_MS / 1000 * (1 + CLOCK_SLACK) + SLACK_SECONDS - time.monotonic()))
    sent = time.monotonic()
    first = numbers(await client.take("worker", 1))
    if is_late and sent > new.ended:
        client.equal("an overdue message goes first", first, ["old"])
    elif time.monotonic() < old.sent + AGED_MS / 1000 * (1 - CLOCK_SLACK):
        client.equal("the most urgent goes first while none is overdue", first, ["new"])
    rest = numbers(await client.take_all("worker"))
    client.equal("every message is delivered once", sorted([*first, *rest]), ["new", "old"])


async def pausing(client: Client) -> None:
    """A paused consumer receives nothing, and receives everything once it is resumed."""
    await client.make()
    await client.request("PUT", "/consumers/worker", json={})
    await client.publish([{"message": number} for number in range(5)])
    await client.request("POST", "/consumers/worker/pause")
    outcome = await _pull(client, {"max": 5, "waitMs": 100})
    client.equal("a paused consumer receives nothing", outcome.status, EMPTY)
    client.equal("a paused consumer receives nothing", await client.take("worker", 5), [])
    await client.request("POST", "/consumers/worker/resume")
    client.equal("a resumed consumer receives everything", numbers(await client.take_all("worker")), list(range(5)))


async def seeking(client: Client) -> None:
    """Seeks to an offset, to a time, and to both ends of the topic."""
    await client.make()
    early = [await client.one({"message": number}) for number in range(3)]
    await asyncio.sleep(0.01)
    late = [await client.one({"message": number}) for number in range(3, 6)]
    client.equal("every message is delivered once", numbers(await client.take_all("worker")), list(range(6)))
    time_of_late = late[0].body["timestamp"]
    is_apart = early[-1].body["timestamp"] < time_of_late
    for to, expected in (
        ({"offset": 4}, [4, 5]),
        ("earliest", [*range(6)]),
        ({"time": time_of_late}, [3, 4, 5] if is_apart else None),
        ("latest", []),
    ):
        await client.request("POST", "/consumers/worker/seek", json={"to": to})
        given = numbers(await client.take_all("worker"))
        if expected is not None:
            client.equal("a seek delivers everything from its position", given, expected)
    (position,) = (await client.request("GET", "/consumers/worker/position?consistency=linearizable")).body[
        "partitions"
    ]
    client.equal("a consumer that has finished everything is at the end", position["offset"], position["nextOffset"])


async def _pull(client: Client, body: dict[str, Any]) -> Outcome:
    """Pulls, and retries until there is a response."""
    return await client.request("POST", "/consumers/worker/pull", json=body)


def _deliveries(outcome: Outcome) -> list[dict[str, Any]]:
    return outcome.body["deliveries"] if outcome.is_ok and outcome.body else []


async def limiting(client: Client) -> None:
    """At most `maxInFlight` messages are leased, and a message is redelivered when its lease expires."""
    await client.make(maxInFlight=IN_FLIGHT)
    await client.publish([{"message": number} for number in range(10)])
    begin = time.monotonic()
    outcome = await _pull(client, {"max": 10, "leaseMs": LEASE_MS})
    first = _deliveries(outcome)
    more = await _pull(client, {"max": 10, "leaseMs": LEASE_MS})
    if time.monotonic() < begin + LEASE_MS / 1000 * (1 - CLOCK_SLACK):
        in_flight = len(first) + len(_deliveries(more))
        client.equal("maxInFlight limits the leases", max(in_flight, IN_FLIGHT), IN_FLIGHT)
    counts: Counter[Any] = Counter(numbers(first) + numbers(_deliveries(more)))
    end = time.monotonic() + REDELIVERY_SECONDS
    acked: set[Any] = set()
    unsure: set[Any] = set()
    while len(acked | unsure) < 10 and time.monotonic() < end and not client.has_failed:
        given = _deliveries(await _pull(client, {"max": 10, "leaseMs": LEASE_MS, "waitMs": 1000}))
        for delivery in given:
            number = delivery["message"]
            counts[number] += 1
            if delivery["deliveryCount"] < counts[number]:
                client.equal("each delivery is counted", delivery["deliveryCount"], f">= {counts[number]}")
            if number in acked:
                client.equal("an acknowledged message is not redelivered", number, None)
        body = {"ack": [delivery["lease"]["id"] for delivery in given]}
        settled = await client.request("POST", "/consumers/worker/ack", json=body, allowed={CONFLICT})
        failed = failed_leases(settled)
        acked |= {delivery["message"] for delivery in given if delivery["lease"]["id"] not in failed}
        if settled.follows_unknown:  # The first try may have settled them.
            unsure.update(numbers(given))
    client.equal("unacknowledged messages are redelivered", len(acked | unsure), 10)


async def choosing(client: Client) -> None:
    """`minLevel` skips less urgent messages, and `autoCommit` delivers a message at most once."""
    await client.make()
    await client.publish([{"message": number, "priority": number % 2} for number in range(20)])
    given: list[dict[str, Any]] = []
    for _ in range(3):
        outcome = await _pull(client, {"max": 4, "minLevel": "high", "autoCommit": True})
        given += _deliveries(outcome)
    client.equal("minLevel skips lower priorities", [m for m in given if m["priority"] != "high"], [])
    client.equal("autoCommit returns no lease", [m for m in given if m["lease"]], [])
    given += await client.take_all("worker")
    twice = [number for number, count in Counter(numbers(given)).items() if count > 1]
    client.equal("autoCommit delivers at most once", twice, [])
    low = sorted(number for number in numbers(given) if number % 2 == 0)
    client.equal("skipped messages are delivered later", low, list(range(0, 20, 2)))


SCRIPTS: dict[str, Script] = {
    "scheduler strict": strictly,
    "scheduler weighted": by_weight,
    "scheduler aged": by_age,
    "pause and resume": pausing,
    "seek": seeking,
    "maxInFlight and expiry": limiting,
    "minLevel and autoCommit": choosing,
}
