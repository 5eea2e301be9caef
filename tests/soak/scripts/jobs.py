"""A script that follows jobs from their publish to their outcomes, and acts on them as an operator would."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from tests.soak.scripts.client import Client, Script

CONSUMER = "/consumers/worker"
HOUR_MS = 3_600_000
MISSING, LEASE_LOST = 404, 409
WORK_SECONDS = 90.0


async def following(client: Client) -> None:
    """One job succeeds, one fails until it is retried, and two are given up."""
    await client.make(leaseMs=2000, retry={"minMs": 0, "maxMs": 0})
    placed = await client.publish([{"message": number, "keepOutcomeMs": HOUR_MS} for number in range(4)])
    if not placed:
        return
    ids = [place["id"] for place in placed]
    await _work(client, ids, failing={1, 2, 3})
    listed = await client.request("GET", f"{CONSUMER}/jobs?status=retrying")
    client.equal("the failed jobs are listed", sorted(job["id"] for job in listed.body["jobs"]), sorted(ids[1:]))
    await client.request("GET", f"{CONSUMER}/workers")
    await client.request("POST", f"{CONSUMER}/jobs/retry", json={"ids": ids[1:2]})
    await client.request("POST", f"{CONSUMER}/jobs/give-up", json={"ids": ids[2:]})
    await _work(client, ids[:2], failing=set())
    jobs = await _look_up(client, ids)
    outcomes = [(job["status"], job.get("result"), job["error"]) for job in jobs]
    expected = [("acked", 0, None), ("acked", 1, None), *[("dead", None, "it failed")] * 2]
    client.equal("each job has its own outcome", outcomes, expected)
    if client.has_failed:
        return
    first, second = (job["deadLetter"]["id"] for job in jobs[2:])
    await client.request("DELETE", f"/dead-letters/{first}", allowed={MISSING})
    await client.request("POST", "/dead-letters/delete", json={"ids": [second]})
    left = [(job["status"], job["deadLetter"]) for job in await _look_up(client, ids[2:])]
    client.equal("a job stays dead without its dead letter", left, [("dead", None)] * 2)


async def _work(client: Client, ids: list[str], failing: set[int]) -> None:
    """Handles jobs until each of these has succeeded or failed. A job whose lease is lost comes again."""
    wanted = ["retrying" if number in failing else "acked" for number in range(len(ids))]
    end, statuses = time.monotonic() + WORK_SECONDS, []
    while statuses != wanted and time.monotonic() < end:
        pulled = await client.request("POST", f"{CONSUMER}/pull", json={"max": 4, "waitMs": 500})
        for each in pulled.body["deliveries"] if pulled.body else ():
            lease, number = each["lease"]["id"], each["message"]
            nack = {"nack": [{"id": lease, "error": "it failed", "delayMs": HOUR_MS}]}
            body = nack if number in failing else {"complete": [{"id": lease, "result": number}]}
            await client.request("POST", f"{CONSUMER}/ack", json=body, allowed={LEASE_LOST})
        statuses = ["running" if job["leaseExpired"] else job["status"] for job in await _look_up(client, ids)]
    client.equal("a lookup tells a success from a failure", statuses, wanted)


async def _look_up(client: Client, ids: list[str]) -> list[dict[str, Any]]:
    return [(await client.request("GET", f"/messages/{each}?consistency=linearizable")).body for each in ids]


SCRIPTS: dict[str, Script] = {"follow jobs": following}
