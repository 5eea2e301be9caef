"""Scripts for fair turns, pulls from several topics, single dead letters and the life cycle of a consumer.

If the response to a pull is lost, the order of the remaining deliveries proves nothing, and that check is skipped.
"""

from typing import TYPE_CHECKING

from tests.soak.scripts.reading import numbers
from tests.soak.world import CONFLICT, make_topic

if TYPE_CHECKING:
    from tests.soak.scripts.client import Client, Script

MISSING = 404
LONG_LEASE_MS = 600_000


async def taking_turns(client: Client) -> None:
    """A key with a backlog does not delay the other keys, and `maxInFlightPerKey` limits its leases."""
    await client.make(partitions=2, fairness="key", maxInFlightPerKey=2)
    await client.request("PUT", "/consumers/worker", json={})
    await client.publish([{"message": key, "partitionKey": key} for key in "aaaaaabbbc"])
    pull = await client.request("POST", "/consumers/worker/pull", json={"max": 10, "leaseMs": LONG_LEASE_MS})
    if pull.follows_unknown:
        return
    keys = numbers(pull.body["deliveries"])
    client.equal("keys take turns within their limit", [sorted(keys[:3]), sorted(keys[3:])], [[*"abc"], [*"ab"]])
    listed = (await client.request("GET", "/consumers/worker/keys")).body["keys"]
    waiting = {each["partitionKey"]: (each["waiting"], each["waitsFor"]) for each in listed if each["waiting"]}
    client.equal("the list of keys shows who waits", waiting, {"a": (4, "key_limit"), "b": (1, "key_limit")})
    own = {"partitionKey": "a", "maxInFlight": 5, "rate": None}
    await client.request("POST", "/key-limits", json=own)
    limits = (await client.request("GET", "/key-limits")).body["limits"]
    client.equal("a key's own limit is listed", limits, [own])
    pull = await client.request("POST", "/consumers/worker/pull", json={"max": 10, "leaseMs": LONG_LEASE_MS})
    if not pull.follows_unknown:
        client.equal("a raised limit acts on waiting messages", numbers(pull.body["deliveries"]), [*"aaa"])


async def pulling_several(client: Client) -> None:
    """One pull reads two topics, the earlier one first. They are separate families, so their shards may differ."""
    other = f"{client.topic}-other"
    await client.make()
    await make_topic(client.world, other)
    await client.one({"message": "second"})
    key = {"Idempotency-Key": other}
    await client.request("POST", "/v1/topics/{topic}-other/messages", headers=key, json={"message": "first"})
    body = {"topics": [other, client.topic], "consumer": "worker", "max": 2, "waitMs": 1000, "leaseMs": LONG_LEASE_MS}
    found: list[object] = []
    for _ in range(2):
        pull = await client.world.retry("POST", "/v1/pull", "request of a script", json=body)
        delivered = numbers(pull.body["deliveries"])
        if len(delivered) > 1:
            client.equal("a pull reads its topics in order", delivered, ["first", "second"])
        found += delivered
        if len(found) > 1:
            break
    # A shard that is unavailable is skipped, so a message may be missing here.
    client.equal("a pull from several topics repeats nothing", sorted(found), sorted({*found} & {"first", "second"}))
    await client.request("DELETE", "/v1/topics/{topic}-other", allowed={MISSING})


async def redriving_one(client: Client) -> None:
    """A rejected message is listed as a dead letter, and can be redriven by its id."""
    await client.make()
    await client.one({"message": "poison"})
    pull = await client.request("POST", "/consumers/worker/pull", json={"leaseMs": LONG_LEASE_MS})
    if pull.follows_unknown:
        return
    rejected = {"id": pull.body["deliveries"][0]["lease"]["id"], "reason": "bad input"}
    await client.request("POST", "/consumers/worker/ack", json={"reject": [rejected]}, allowed={CONFLICT})
    dead = (await client.request("GET", "/dead-letters")).body["deadLetters"]
    client.equal("a dead letter is listed", [(d["message"], d["reason"]) for d in dead], [("poison", "bad input")])
    for each in dead:
        await client.request("POST", f"/dead-letters/{each['id']}/redrive", allowed={MISSING})
    client.equal("a redriven message is delivered once", numbers(await client.take_all("worker")), ["poison"])
    await client.request("DELETE", "/v1/topics/{topic}.dead", allowed={MISSING})


async def recreating(client: Client) -> None:
    """A consumer can be changed, and one that was deleted starts again from the beginning."""
    await client.make()
    await client.one({"message": 1})
    await client.request("PUT", "/consumers/worker", json={"start": "latest"})
    changed = await client.request("PATCH", "/consumers/worker", json={"maxInFlight": 7})
    client.equal(
        "a change keeps the other settings", [changed.body[n] for n in ("start", "maxInFlight")], ["latest", 7]
    )
    client.equal("a consumer that starts at the end skips older messages", await client.take_all("worker"), [])
    await client.request("DELETE", "/consumers/worker", allowed={MISSING})
    query = {"consumerID": "worker", "worker": "w", "attempt": "1"}
    again = await client.request("POST", "/topic/{topic}/consume", params=query)
    client.equal("a deleted consumer starts again", numbers(again.body["messages"]), [1])


SCRIPTS: dict[str, Script] = {
    "fair turns": taking_turns,
    "pull from several topics": pulling_several,
    "redrive by id": redriving_one,
    "change and delete a consumer": recreating,
}
