"""Finding and helping jobs on real nodes. The requests are relayed to a shard with two members."""

from collections.abc import Callable, Iterator
from typing import Any

import aiohttp
import pytest

from tests.cluster.support.clients import Http
from tests.cluster.support.shards import Shards, started_shards
from tests.cluster.support.waiting import until

HOME = "shard-1"
HOUR_MS = 3_600_000
ADMIN = "an-admin-token-that-is-long-enough"


@pytest.fixture(scope="module")
def shards(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shards]:
    started = started_shards(tmp_path_factory.mktemp("job-lists"), 1, 2, admin_token=ADMIN, long_job_ms=2000)
    yield started
    started.close()


class Topic:
    """A topic in the second shard."""

    def __init__(self, shards: Shards, name: str) -> None:
        self.shards, self.name, self.path = shards, name, f"/v1/topics/{name}"

    async def send(self, method: str, path: str = "", body: object = None) -> Any:
        return (await self.shards.until_ok(method, self.path + path, body)).body

    async def read(self, path: str) -> Any:
        return await self.send("GET", f"{path}{'&' if '?' in path else '?'}consistency=linearizable")

    async def pull(self, consumer: str, **options: int) -> list[Any]:
        """The response is empty only if the shard has nothing to deliver."""
        for member in self.shards[HOME].running:
            await self.shards.call(member, "GET", f"{self.path}?consistency=linearizable")
        return (await self.send("POST", f"/consumers/{consumer}/pull", {"max": 10, **options})).get("deliveries", [])

    async def settle(self, consumer: str, kind: str, jobs: list[Any], **fields: object) -> None:
        items = [each["lease"]["id"] if kind == "ack" else {"id": each["lease"]["id"], **fields} for each in jobs]
        assert (await self.send("POST", f"/consumers/{consumer}/ack", {kind: items}))["ok"] == len(jobs)

    async def row(self, kind: str, is_wanted: Callable[[Any], object], **names: str) -> Any:
        """Waits until a row of this topic in /v1/cluster/`kind` has these names and satisfies the condition."""

        async def probe() -> Any:
            rows = (await self.shards.until_ok("GET", f"/v1/cluster/{kind}?shard={HOME}&filter={self.name}")).body[kind]
            return next((row for row in rows if names.items() <= row.items() and is_wanted(row)), None)

        return await until(f"the {kind} show what is expected", probe)


@pytest.fixture
async def topic(shards: Shards, http: Http, request: pytest.FixtureRequest) -> Topic:
    shards.http = http
    topic = Topic(shards, request.node.originalname[5:45])
    await shards.place(**{topic.name: HOME})
    await topic.send("PUT", "", {})
    return topic


@pytest.mark.parametrize("path", ["/dead-letters:redrive", "/consumers/analytics/jobs/retry"])
async def test_a_redrive_to_the_failed_consumer_does_not_bill_twice(topic: Topic, path: str) -> None:
    order = (await topic.send("POST", "/messages", {"message": {"order": 7}}))["id"]
    await topic.settle("billing", "ack", await topic.pull("billing"))
    await topic.settle("analytics", "reject", await topic.pull("analytics"), reason="the warehouse is down")
    [dead] = (await topic.read("/consumers/analytics/jobs?status=dead&error=warehouse"))["jobs"]
    assert (dead["id"], (await topic.read("/consumers/billing/jobs?status=dead"))["jobs"]) == (order, [])
    body = {} if "redrive" in path else {"ids": [order]}
    assert (await topic.send("POST", path, body))["count"] == 1
    again = await topic.pull("analytics")
    assert ([each["message"] for each in again], await topic.pull("billing")) == ([{"order": 7}], [])
    await topic.settle("analytics", "ack", again)


async def test_a_failing_job_says_why_and_can_be_retried_now_or_given_up(topic: Topic) -> None:
    batch = [{"message": number, "partitionKey": key} for number, key in enumerate(("zed", "acme", "zed"))]
    first, _, third = (each["id"] for each in (await topic.send("POST", "/messages:batch", batch))["results"])
    await topic.settle("c", "nack", await topic.pull("c"), delayMs=HOUR_MS, error="KeyError: 'zed'")
    jobs = (await topic.read("/consumers/c/jobs?status=retrying&partitionKey=zed"))["jobs"]
    assert [(each["id"], each["tries"], each["error"]) for each in jobs] == [
        (job, 1, "KeyError: 'zed'") for job in (first, third)
    ]
    assert (await topic.read("/consumers/c"))["lastErrors"][0]["jobId"] == third
    assert await topic.send("POST", "/consumers/c/jobs/retry", {"ids": [first]}) == {"count": 1, "failed": []}
    assert [each["id"] for each in await topic.pull("c")] == [first]
    assert await topic.send("POST", "/consumers/c/jobs/give-up", {"ids": [third]}) == {"count": 1, "failed": []}
    [letter] = (await topic.read("/dead-letters?partitionKey=zed"))["deadLetters"]
    assert (letter["reason"], letter["error"]) == ("givenUp", "KeyError: 'zed'")
    token = (await topic.shards.until_ok("POST", "/v1/tokens", {"name": "worker", "roles": ["consume"]})).body["token"]
    as_worker = {"Authorization": f"Bearer {token}"}
    for path in ("/consumers/c/jobs/retry", "/consumers/c/jobs/give-up", "/dead-letters/delete"):
        refused = await topic.shards.call(
            topic.shards.node(), "POST", topic.path + path, {"ids": []}, headers=as_worker
        )
        assert refused.status == 403


async def test_waiting_retries_need_no_attention_and_new_dead_letters_do(topic: Topic) -> None:
    await topic.send("POST", "/messages:batch", [{"message": 1}] * 2)
    await topic.settle("exports", "nack", await topic.pull("exports"), delayMs=HOUR_MS)
    await topic.row("consumers", lambda row: row["backlog"] == 2 and row["lastPullAt"], consumer="exports")
    await topic.settle("webhooks", "reject", await topic.pull("webhooks"))
    assert (await topic.row("consumers", lambda row: row["newDeadLetters"] == 2))["attention"] == ["dead_letters"]
    row = await topic.row("consumers", lambda row: not row["deliverable"], consumer="exports")
    assert (row["status"], row["needsAttention"]) == ("keeping_up", False)
    assert (await topic.send("POST", "/dead-letters/delete", {"all": True}))["count"] == 2
    await topic.row("consumers", lambda row: not row["needsAttention"], consumer="webhooks")


async def test_a_hung_job_names_its_worker_and_its_schedule_says_what_it_waits_for(topic: Topic) -> None:
    shards, (one, other) = topic.shards, topic.shards[HOME].running
    await topic.send("PUT", "/schedules/sync", {"everyMs": 1000, "skipIfUnsettled": True, "message": 1})
    assert (await topic.row("schedules", lambda row: row["waitsFor"]))["waitsFor"]["reason"] == "no_consumer"
    headers = {"Authorization": f"Bearer {ADMIN}", "Worker-Info": "id=w1; host=web-1; pid=4242"}
    body = {"waitMs": 5000, "leaseMs": HOUR_MS}
    [job] = (await shards.call(one, "POST", f"{topic.path}/consumers/c/pull", body, headers=headers)).body["deliveries"]

    async def known_elsewhere() -> Any:
        workers = (await shards.call(other, "GET", f"{topic.path}/consumers/c/workers")).body.get("workers", ())
        return next((each for each in workers if each["running"]), None)

    worker = await until("the other member knows the worker", known_elsewhere)
    assert (worker["host"], worker["pid"], worker["node"], worker["oldestJob"]["id"]) == (
        "web-1",
        4242,
        one.name,
        job["id"],
    )
    row = await topic.row("consumers", lambda row: "long_job" in row["attention"])
    assert row["oldestJob"]["id"] == job["id"]
    waits_for = (await topic.row("schedules", lambda row: row["needsAttention"] and row["waitsFor"]["consumer"]))[
        "waitsFor"
    ]
    assert (waits_for["jobId"], waits_for["consumer"], waits_for["reason"]) == (job["id"], "c", "running")
    await topic.row("topics", lambda row: row["totals"]["skippingSchedules"] == 1)

    async def has_metrics() -> bool:
        text = "".join([(await shards.call(each, "GET", "/metrics")).body["text"] for each in (one, other)])
        names = "falconq_consumer_long_job_seconds{", "falconq_schedule_runs_skipped_in_a_row{"
        return all(any(line.startswith(name) and topic.name in line for line in text.splitlines()) for name in names)

    await until("the leader's metrics name the consumer and the schedule", has_metrics)
    await topic.send("POST", "/consumers/c/pause")
    assert (await topic.send("POST", "/consumers/c/jobs/give-up", {"ids": [job["id"]]}))["count"] == 1
    await topic.row("schedules", lambda row: row["runs"]["published"] == 2 and row["waitsFor"])
    schedule = await topic.read("/schedules/sync")
    assert (schedule["waitsFor"]["reason"], schedule["skippedInARow"] < schedule["runs"]["skipped"]) == ("paused", True)
    await topic.send("DELETE", "/schedules/sync")


async def test_workers_are_listed_if_they_stream_or_wait_for_topics_of_several_shards(topic: Topic) -> None:
    shards, admin = topic.shards, {"Authorization": f"Bearer {ADMIN}"}
    await shards.place(elsewhere="shard-0")
    await shards.until_ok("PUT", "/v1/topics/elsewhere", {})
    await topic.send("PUT", "/consumers/c", {})
    body = {"topics": ["elsewhere", topic.name], "consumer": "c"}
    await shards.call(shards.node(), "POST", "/v1/pull", body, headers=admin | {"Worker-Info": "id=idle"})
    await topic.send("POST", "/messages", {"message": 1})

    async def are_listed() -> bool:
        workers = (await topic.read("/consumers/c/workers"))["workers"]
        return [(each["id"], each["running"]) for each in workers] == [("streaming", 1), ("idle", 0)]

    url = f"{shards.node().url}{topic.path}/consumers/c/events"
    async with aiohttp.request("GET", url, headers=admin | {"Worker-Info": "id=streaming"}):
        await until("both workers are listed", are_listed)
