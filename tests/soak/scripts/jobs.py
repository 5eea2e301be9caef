"""Scripts that follow jobs from their publish to their outcomes, and act on them as an operator would."""

import asyncio
import time
from typing import TYPE_CHECKING, Any

from tests.soak.scripts.client import PAUSE_SECONDS
from tests.soak.scripts.reading import numbers

if TYPE_CHECKING:
    from tests.soak.scripts.client import Client, Script

CONSUMER = "/consumers/worker"
HOUR_MS = 3_600_000
MISSING, LEASE_LOST, PRECONDITION_FAILED = 404, 409, 412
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


async def replacing(client: Client) -> None:
    """The publishes of one key make one job with the last replacement, and a cancelled key makes none."""
    await client.make()
    modes = enumerate(["keep", "replace", "keep"])
    ids = {(await client.one({"message": n, "uniqueKey": "a", "ifWaiting": mode})).body["id"] for n, mode in modes}
    found = (await client.request("GET", "/unique?key=a")).body
    client.equal("a key's publishes share one job", (ids, found["message"]), ({found["id"]}, 1))
    both = (await client.request("POST", "/unique/lookup", json={"keys": ["a", "b"]})).body["messages"]
    client.equal("several keys are read at once", [each and each["message"] for each in both], [1, None])
    await client.one({"message": 3, "uniqueKey": "b"})
    await client.request("DELETE", "/unique?key=b", allowed={MISSING})
    client.equal("only a key's last replacement is delivered", numbers(await client.take_all("reader")), [1])
    await client.one({"message": 4, "uniqueKey": "a"})
    client.equal("a delivered job has given up its key", numbers(await client.take_all("reader")), [4])


async def stepping(client: Client) -> None:
    """Two jobs are cancelled, and another forwards a step, whose result is then deleted."""
    await client.make(leaseMs=2000, maxDeliveries=0, retry={"minMs": 0, "maxMs": 0})
    await client.request("PUT", CONSUMER, json={})
    placed = await client.publish([{"message": number, "keepOutcomeMs": HOUR_MS} for number in (0, 1, 3)])
    if not placed:
        return
    first, cancelled, flow = (place["id"] for place in placed)
    await client.request("POST", f"{CONSUMER}/jobs/cancel", json={"ids": [cancelled]})
    await client.request("POST", f"/messages/{flow}/steps/retry")
    while (await client.request("POST", f"/messages/{flow}/steps/cancel")).body["cancellation"] == "pending":
        pass  # Each request waits for a few seconds.
    end = time.monotonic() + WORK_SECONDS
    while not (found := (await client.request("GET", f"/messages/{first}/steps")).body)["ended"]:
        if time.monotonic() > end:
            break
        pulled = await client.request("POST", f"{CONSUMER}/pull", json={"max": 4, "waitMs": 500})
        for each in pulled.body["deliveries"] if pulled.body else ():
            lease, number = each["lease"]["id"], each["message"]
            forward = "forward", {"ack": [lease], "topic": client.topic, "messages": [{"message": 2}]}
            route, body = forward if number == 0 else ("ack", {"complete": [{"id": lease, "result": number}]})
            await client.request("POST", f"{CONSUMER}/{route}", json=body, allowed={LEASE_LOST})
    steps = [(step["status"], step.get("result")) for step in found["steps"]]
    client.equal("a job is followed through its steps", steps, [("acked", None), ("acked", 2)])
    counts = [(await client.request("GET", f"/messages/{each}/steps/progress")).body for each in (first, flow)]
    client.equal("steps are counted", [(each["succeeded"], each["failed"]) for each in counts], [(2, 0), (0, 1)])
    client.equal("a cancelled job never runs", (await _look_up(client, [cancelled]))[0]["status"], "cancelled")
    await client.request("DELETE", "/outcomes")
    end = time.monotonic() + WORK_SECONDS
    while "result" in (last := (await _look_up(client, [found["steps"][-1]["id"]]))[0]):
        if time.monotonic() > end:
            break
        await asyncio.sleep(PAUSE_SECONDS)
    client.equal("a deleted result is gone", last.get("result"), None)


async def asking(client: Client) -> None:
    """A job asks two questions. One has its answer before that, and the other one gets it while it waits."""
    await client.make(leaseMs=2000, maxDeliveries=0, retry={"minMs": 0, "maxMs": 0})
    first = (await client.one({"message": "draft", "uniqueKey": "a", "keepOutcomeMs": HOUR_MS})).body["id"]
    route, names, seen = "/messages/-/steps/answer?uniqueKey=a", ["early", "late"], {}
    await client.request("POST", route, json={"topic": client.topic, "name": "early", "answer": 1})
    end = time.monotonic() + WORK_SECONDS
    while not (await client.request("GET", f"/messages/{first}/steps")).body["ended"] and time.monotonic() < end:
        pulled = await client.request("POST", f"{CONSUMER}/pull", json={"max": 4, "waitMs": 500})
        for each in pulled.body["deliveries"] if pulled.body else ():
            lease, name = each["lease"]["id"], each["message"]
            if name == "draft":
                steps = [{"message": own, "delayMs": HOUR_MS} for own in names]
                forward = {"ack": [lease], "topic": client.topic, "messages": steps, "questions": names}
                await client.request("POST", f"{CONSUMER}/forward", json=forward, allowed={LEASE_LOST})
                continue
            seen[name] = each["headers"].get("falconq-answer")
            await client.request("POST", route, json={"topic": client.topic, "name": "late", "answer": 2})
            await client.request("POST", f"{CONSUMER}/ack", json={"ack": [lease]}, allowed={LEASE_LOST})
    client.equal("each question's step has its answer", seen, {"early": "1", "late": "2"})
    rival = {"topic": client.topic, "name": "late", "answer": 3}
    refused = await client.request("POST", route, json=rival, allowed={PRECONDITION_FAILED})
    client.equal("a second answer is refused", refused.status, PRECONDITION_FAILED)


async def reopening(client: Client) -> None:
    """A question's step can't read its first answer, and asks again. The list of flows then shows the success."""
    await client.make(leaseMs=2000, maxDeliveries=0, retry={"minMs": 0, "maxMs": 0})
    first = (await client.one({"message": "draft", "keepOutcomeMs": HOUR_MS})).body["id"]
    route, seen = f"/messages/{first}/steps/answer", set()
    await client.request("POST", route, json={"topic": client.topic, "answer": "mistyped"})
    end = time.monotonic() + WORK_SECONDS
    while not (flow := (await client.request("GET", f"/messages/{first}/steps/progress")).body)["ended"]:
        if time.monotonic() > end:
            break
        if flow["openQuestions"]:
            await client.request("POST", route, json={"topic": client.topic, "answer": True})
        pulled = await client.request("POST", f"{CONSUMER}/pull", json={"waitMs": 500})
        for each in pulled.body["deliveries"] if pulled.body else ():
            lease, answer = each["lease"]["id"], (each.get("headers") or {}).get("falconq-answer")
            seen.add(answer)
            client.equal("a step keeps its message", each["message"], "draft" if answer is None else 0)
            body: dict[str, Any] = {"ack": [lease]}
            if answer is None:
                action = "forward"
                body |= {"topic": client.topic, "messages": [{"message": 0, "delayMs": HOUR_MS}], "questions": [""]}
            elif answer == "true":
                action = "ack"
            else:
                action, body = "reopen", {"lease": lease, "error": "it is mistyped"}
            await client.request("POST", f"{CONSUMER}/{action}", json=body, allowed={LEASE_LOST})
    client.equal("a reopened question gets its second answer", seen, {None, '"mistyped"', "true"})
    listed = (await client.request("GET", "/flows?status=succeeded")).body["flows"]
    client.equal("the flow is listed by its status", [each["id"] for each in listed], [first])
    client.equal("a flow that has ended starts no job", (await client.request("GET", "/flows/due")).body["due"], False)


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


SCRIPTS: dict[str, Script] = {
    "follow jobs": following,
    "unique jobs": replacing,
    "steps of a job": stepping,
    "questions": asking,
    "reopened questions": reopening,
}
