"""Scripts for conditional publishes, idempotency keys and producer sequences."""

import asyncio
from typing import TYPE_CHECKING

from tests.soak.scripts.client import as_first
from tests.soak.scripts.reading import numbers

if TYPE_CHECKING:
    from tests.soak.scripts.client import Client, Script

CREATED, REPEATED, CONFLICT, FAILED, REUSED = 201, 200, 409, 412, 422
WRITERS, TURNS = 3, 3


async def expecting(client: Client) -> None:
    """Of several publishes that expect the same last offset, exactly one succeeds."""
    await client.make()
    won: list[int] = []
    for last in range(-1, TURNS - 1):
        tries = [
            client.one({"message": number, "partitionID": 0, "expectedLastOffset": last}, allowed={FAILED})
            for number in range(WRITERS)
        ]
        outcomes = await asyncio.gather(*tries)
        winners = [number for number, outcome in enumerate(outcomes) if outcome.status == CREATED]
        client.equal("one publish wins an expected offset", len(winners), 1)
        won += winners
    client.equal("a failed conditional publish stores nothing", numbers(await client.take_all("reader")), won)


async def repeating(client: Client) -> None:
    """An idempotency key belongs to one message, and a producer's sequence has no gaps."""
    await client.make()
    key = f"script-{client.world.number()}"
    first = await client.one({"message": 1}, key=key)
    again = await client.one({"message": 1}, key=key)
    places = [again.body["offset"], again.body["duplicate"]]
    client.equal("a retry returns the first result", places, [first.body["offset"], True])
    other = await client.one({"message": 2}, key=key, allowed={REUSED})
    client.equal("an idempotency key cannot be reused", other.status, REUSED)
    for sequence, expected in ((1, CREATED), (2, CREATED), (2, REPEATED), (4, CONFLICT)):
        body = {"message": sequence + 10, "producer": {"id": "writer", "sequence": sequence}}
        outcome = await client.request("POST", "/messages", json=body, allowed={CONFLICT})
        client.equal("a sequence has no gap", (as_first(outcome) if expected == CREATED else outcome).status, expected)
    client.equal("a duplicate is not stored", numbers(await client.take_all("reader")), [1, 11, 12])


SCRIPTS: dict[str, Script] = {"expected offset": expecting, "deduplication": repeating}
