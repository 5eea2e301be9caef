"""Lists of jobs and workers, and actions on a selection, through the routes of a real broker."""

import random
from typing import Any
from unittest.mock import patch

import pytest

from falconq_cluster.server.auth.caller import Caller
from falconq_cluster.server.broker.jobs import selections
from falconq_cluster.server.machine.views import job_lists
from tests.unit.server.gateway import real_broker
from tests.unit.server.gateway.real_broker import Http, Sent

T = "/v1/topics/t"
C = f"{T}/consumers/c"
HOUR_MS = 3_600_000
STATUSES = ("running", "retrying", "waiting", "delayed", "dead")
ANNA = {"Worker-Info": "id=a1; host=web%201; pid=42; name=%3Cb%3E%0A; later=1"}


class Shop(Http):
    """The topic `t` with the consumer `c`."""

    async def send(self, method: str, path: str, body: Any = None, **headers: str) -> Any:
        return await self.ask(Sent(method, path, body, headers))

    async def open(self, consumer: Any = None, **settings: Any) -> None:
        await self.send("PUT", T, settings)
        await self.send("PUT", C, consumer or {})

    async def publish(self, *messages: Any) -> list[str]:
        return [each["id"] for each in (await self.send("POST", f"{T}/messages:batch", list(messages)))["results"]]

    async def pull(self, count: int, path: str = C, **headers: str) -> dict[str, str]:
        """Returns the leases by the ids of their messages."""
        pulled = await self.send("POST", f"{path}/pull", {"max": count}, **headers)
        return {each["id"]: each["lease"]["id"] for each in (pulled or {}).get("deliveries", ())}

    async def settle(self, kind: str, leases: Any, path: str = C, **fields: Any) -> None:
        items = [each if kind == "ack" else {"id": each, **fields} for each in leases]
        assert not items or (await self.send("POST", f"{path}/ack", {kind: items}))["ok"] == len(items)

    async def pages(self, path: str) -> list[Any]:
        pages = [await self.send("GET", path)]
        while pages[-1]["next"] is not None:
            pages.append(await self.send("GET", f"{path}&after={pages[-1]['next']}"))
        return pages

    async def jobs(self, status: str, query: str = "") -> list[Any]:
        return [job for page in await self.pages(f"{C}/jobs?status={status}{query}") for job in page["jobs"]]

    async def ids(self, status: str, query: str = "") -> list[str]:
        return sorted(job["id"] for job in await self.jobs(status, query))

    async def letters(self, query: str = "") -> list[Any]:
        return [each for page in await self.pages(f"{T}/dead-letters?max=1000{query}") for each in page["deadLetters"]]


@pytest.fixture
async def shop() -> Shop:
    return Shop()


def codes(result: Any) -> tuple[int, dict[str, str]]:
    return result["count"], {each["id"]: each["code"] for each in result["failed"]}


@pytest.mark.parametrize("consumer", [{}, {"ordering": "key"}])
async def test_each_job_is_listed_once_with_its_status_however_the_pages_fall(shop: Shop, consumer: Any) -> None:
    await shop.open(consumer, partitions=3)
    draw, statuses, keys = random.Random(1), {}, {}
    for _ in range(6):
        batch = [
            {"message": "k1", "partitionKey": f"k{draw.randrange(30)}", "priority": draw.choice(("low", "high"))}
            | ({"delayMs": HOUR_MS} if draw.random() < 0.1 else {})
            for _ in range(30)
        ]
        for job, message in zip(await shop.publish(*batch), batch, strict=True):
            statuses[job], keys[job] = "delayed" if "delayMs" in message else "waiting", message["partitionKey"]
        for job, lease in (await shop.pull(12)).items():
            kind, statuses[job], fields = draw.choice(
                [
                    ("ack", "acked", {}),
                    ("nack", "retrying", {"delayMs": HOUR_MS, "error": f"KeyError: {keys[job]}!"}),
                    ("postpone", "delayed", {"delayMs": HOUR_MS}),
                    ("reject", "dead", {"reason": f"KeyError: {keys[job]}!"}),
                    ("extend", "running", {"leaseMs": 60_000}),
                ]
            )
            await shop.settle(kind, [lease], **fields)
    for status in STATUSES:
        expected = sorted(job for job in statuses if statuses[job] == status)
        key = keys[expected[0]]
        of_key = [job for job in expected if keys[job] == key]
        assert await shop.ids(status) == await shop.ids(status, "&max=7") == expected
        with patch.object(job_lists, "STEP_COST", 1):
            assert await shop.ids(status) == expected
            assert await shop.ids(status, f"&partitionKey={key}") == of_key
        assert await shop.ids(status, "&partitionKey=k1") == [job for job in expected if keys[job] == "k1"]
        assert await shop.ids(status, f"&error=error:+{key}!") == (of_key if status in ("retrying", "dead") else [])


async def test_a_page_ends_after_a_bounded_number_of_bytes_even_if_nothing_matches(shop: Shop) -> None:
    await shop.open()
    for _ in range(60):
        await shop.publish({"message": "x" * 900_000, "partitionKey": "other"})
    wanted = await shop.publish({"message": 1, "partitionKey": "acme"})
    first, *_, last = await shop.pages(f"{C}/jobs?status=waiting&partitionKey=acme")
    assert (first["jobs"], [job["id"] for job in last["jobs"]]) == ([], wanted)
    assert 0 < first["scanned"] < 60


async def test_the_link_to_the_next_page_keeps_the_filters(shop: Shop) -> None:
    await shop.open()
    await shop.publish(*[{"message": 1, "partitionKey": "a b"}] * 2)
    response = await shop.whole_answer(Sent("GET", f"{C}/jobs?status=waiting&partitionKey=a+b&max=1"))
    assert response.headers["Link"].startswith(f"<{C}/jobs?status=waiting&partitionKey=a+b&max=1&after=")


@pytest.mark.parametrize(
    ("path", "body", "code"),
    [
        (f"{C}/jobs", None, "bad_request"),
        (f"{C}/jobs?status=waiting&after=4-1", None, "bad_request"),
        (f"{C}/jobs?status=dead&after=1_0_0", None, "bad_request"),
        (f"{T}/consumers/none/jobs?status=dead", None, "consumer_not_found"),
        (f"{T}/consumers/none/workers", None, "consumer_not_found"),
        (f"{T}/consumers/none/jobs/retry", {"ids": []}, "consumer_not_found"),
        (f"{C}/jobs/retry", {"ids": ["seven"]}, "bad_request"),
        (f"{C}/jobs/give-up", {"ids": ["1.0"] * 401}, "bad_request"),
        (f"{T}/dead-letters/delete", {}, "bad_request"),
        (f"{T}/dead-letters/delete", {"ids": [], "all": True}, "bad_request"),
        (f"{T}/dead-letters:redrive", {"ids": None}, "bad_request"),
        (f"{T}/dead-letters:redrive", {"ids": [], "rate": 5}, "bad_request"),
    ],
)
async def test_bad_requests_are_refused(shop: Shop, path: str, body: Any, code: str) -> None:
    await shop.open()
    assert await shop.send("GET" if body is None else "POST", path, body) == code


async def test_a_page_token_beyond_all_jobs_ends_the_list(shop: Shop) -> None:
    await shop.open()
    await shop.publish({"message": 1}, {"message": 1, "delayMs": HOUR_MS})
    await shop.settle("nack", (await shop.pull(1)).values(), delayMs=HOUR_MS)
    most = "9" * 18
    for status, after in (("retrying", f"0_0_{most}"), ("waiting", f"0_{most}_0"), ("delayed", f"{most}_{most}")):
        assert await shop.send("GET", f"{C}/jobs?status={status}&after={after}") == {
            "jobs": [],
            "next": None,
            "scanned": 0,
        }


async def test_retry_ends_each_kind_of_wait_and_explains_the_other_ids(shop: Shop) -> None:
    await shop.open()
    await shop.send("PUT", f"{T}/consumers/other", {"start": "latest"})
    failing, dead, running, acked = await shop.publish(*[{"message": 1}] * 4)
    [delayed] = await shop.publish({"message": 2, "delayMs": HOUR_MS})
    leases = await shop.pull(4)
    await shop.settle("nack", [leases[failing]], delayMs=HOUR_MS, error="down")
    await shop.settle("reject", [leases[dead]])
    await shop.settle("ack", [leases[acked]])
    await shop.settle("ack", (await shop.pull(9, f"{T}/consumers/other")).values(), f"{T}/consumers/other")
    assert [each["jobId"] for each in (await shop.send("GET", C))["lastErrors"] if each["error"] == "down"] == [failing]
    ids = [failing, dead, running, acked, delayed, "999.0", failing]
    refused = {running: "precondition_failed", acked: "precondition_failed", "999.0": "message_not_found"}
    assert codes(await shop.send("POST", f"{C}/jobs/retry", {"ids": ids})) == (3, refused)
    again = await shop.pull(9)
    [copy] = again.keys() - {failing, delayed}
    assert (len(again), await shop.letters()) == (3, [])
    assert list(await shop.pull(9, f"{T}/consumers/other")) == [delayed]
    # The first id still leads to the job after its redrive.
    await shop.settle("nack", [again[copy]], delayMs=HOUR_MS)
    assert codes(await shop.send("POST", f"{C}/jobs/retry", {"ids": [dead]})) == (1, {})
    assert list(await shop.pull(9)) == [copy]


async def test_giving_up_makes_dead_letters_of_running_and_retrying_jobs(shop: Shop) -> None:
    await shop.open()
    failing, running, waiting = await shop.publish(*[{"message": 1}] * 3)
    leases = await shop.pull(2)
    await shop.settle("nack", [leases[failing]], delayMs=HOUR_MS, error="down")
    result = await shop.send("POST", f"{C}/jobs/give-up", {"ids": [failing, running, waiting], "reason": "closed"})
    assert codes(result) == (2, {waiting: "precondition_failed"})
    dead = [(job["id"], job["reason"], job["error"]) for job in await shop.jobs("dead")]
    assert dead == [(failing, "closed", "down"), (running, "closed", None)]
    assert await shop.send("POST", f"{C}/ack", {"ack": [leases[running]]}) == "lease_lost"


async def test_an_action_with_a_status_takes_exactly_the_jobs_of_that_list(shop: Shop) -> None:
    await shop.open()
    failing, due, postponed, dead, running = ids = await shop.publish(*[{"message": 1}] * 5)
    ids += await shop.publish({"message": 2, "delayMs": HOUR_MS})
    leases = await shop.pull(5)
    await shop.settle("nack", [leases[failing]], delayMs=HOUR_MS)
    await shop.settle("nack", [leases[due]], delayMs=0)
    await shop.settle("postpone", [leases[postponed]], delayMs=HOUR_MS)
    await shop.settle("reject", [leases[dead]])
    for action, status in (("retry", "retrying"), ("retry", "delayed"), ("retry", "dead"), ("give-up", "running")):
        listed = await shop.ids(status)
        others = dict.fromkeys(set(ids) - set(listed), "precondition_failed")
        result = await shop.send("POST", f"{C}/jobs/{action}", {"ids": ids, "status": status})
        assert listed
        assert codes(result) == (len(listed), others)
    assert await shop.ids("dead") == [running]


async def test_a_retrying_job_that_starts_while_it_is_being_given_up_is_left_to_its_worker(shop: Shop) -> None:
    await shop.open()
    due, failing = ids = await shop.publish(*[{"message": 1}] * 2)
    leases = await shop.pull(2)
    await shop.settle("nack", [leases[due]], delayMs=0)
    await shop.settle("nack", [leases[failing]], delayMs=HOUR_MS)
    propose = selections._Action.act_on_held

    async def start_then_propose(*arguments):
        leases.update(await shop.pull(1))
        await propose(*arguments)

    with patch.object(selections._Action, "act_on_held", start_then_propose):
        result = await shop.send("POST", f"{C}/jobs/give-up", {"ids": ids, "status": "retrying"})
    assert codes(result) == (1, {due: "precondition_failed"})
    assert (await shop.ids("running"), await shop.ids("dead")) == ([due], [failing])
    await shop.settle("ack", [leases[due]])


async def test_a_retry_says_where_the_dead_letter_is_after_the_dead_letter_topic_has_changed(shop: Shop) -> None:
    await shop.open()
    ids = await shop.publish({"message": 1})
    await shop.settle("reject", (await shop.pull(1)).values())
    with patch("falconq_cluster.server.broker.topic_admin.check_none_hidden"):  # Stored data can have such a topic.
        await shop.send("PUT", T, {"deadLetterTopic": "failures"})
    [failed] = (await shop.send("POST", f"{C}/jobs/retry", {"ids": ids}))["failed"]
    assert (failed["code"], "'t.dead'" in failed["detail"]) == ("precondition_failed", True)
    await shop.send("PUT", T, {"deadLetterTopic": "t.dead"})
    assert codes(await shop.send("POST", f"{C}/jobs/retry", {"ids": ids})) == (1, {})


@pytest.mark.slow
async def test_400_jobs_of_many_partitions_are_given_up_and_redriven_although_one_entry_has_no_room(shop: Shop) -> None:
    await shop.open(partitions=64)
    ids = []
    for _ in range(20):
        ids += await shop.publish(*[{"message": "x" * 8000, "partitionKey": str(len(ids) + n)} for n in range(20)])
    while leases := await shop.pull(400):
        await shop.settle("nack", leases.values(), delayMs=HOUR_MS)
    assert codes(await shop.send("POST", f"{C}/jobs/give-up", {"ids": ids})) == (400, {})
    assert await shop.ids("dead") == sorted(ids)
    assert codes(await shop.send("POST", f"{C}/jobs/retry", {"ids": ids})) == (400, {})
    assert (len(await shop.ids("waiting")), await shop.letters()) == (400, [])


async def test_dead_letters_are_filtered_and_a_selection_is_redriven_or_deleted(shop: Shop) -> None:
    await shop.open()
    other = f"{T}/consumers/other"
    await shop.publish(*[{"message": n, "partitionKey": "ab"[n % 2]} for n in range(4)])
    await shop.settle("reject", (await shop.pull(4)).values(), reason="No Address")
    await shop.settle("reject", (await shop.pull(4, other)).values(), other, reason="timeout")
    found = await shop.letters("&consumer=c&partitionKey=a&error=address")
    assert ([each["message"] for each in found], await shop.letters("&consumer=other&error=address")) == ([0, 2], [])
    first, second = (each["id"] for each in found)
    result = await shop.send("POST", f"{T}/dead-letters:redrive", {"ids": [first, "1.0"], "to": "failed"})
    assert codes(result) == (1, {"1.0": "message_not_found"})
    assert (await shop.send("POST", f"{T}/dead-letters/{second}/redrive?to=failed"))["count"] == 1
    assert (len(await shop.pull(9)), await shop.pull(9, other)) == (2, {})
    one, two, *_ = (each["id"] for each in await shop.letters())
    assert await shop.send("DELETE", f"{T}/dead-letters/{one}") == {"count": 1, "failed": []}
    assert await shop.send("DELETE", f"{T}/dead-letters/{one}") == "message_not_found"
    result = await shop.send("POST", f"{T}/dead-letters/delete", {"ids": [one, two]})
    assert codes(result) == (1, {one: "message_not_found"})
    assert codes(await shop.send("POST", f"{T}/dead-letters/delete", {"all": True})) == (4, {})
    assert (await shop.letters(), len(await shop.ids("running"))) == ([], 2)


async def test_deleting_dead_letters_spares_an_ordinary_topic_with_that_name(shop: Shop) -> None:
    await shop.open(deadLetterTopic="failures")
    await shop.send("DELETE", "/v1/topics/failures")
    job = (await shop.send("POST", "/v1/topics/failures/messages", {"message": 1}))["id"]
    assert codes(await shop.send("POST", f"{T}/dead-letters/delete", {"all": True})) == (0, {})
    assert await shop.send("DELETE", f"{T}/dead-letters/{job}") == "message_not_found"
    assert list(await shop.pull(1, "/v1/topics/failures/consumers/c")) == [job]


async def test_the_dead_letters_of_another_topic_are_neither_listed_as_jobs_nor_lightly_deleted(shop: Shop) -> None:
    await shop.open(deadLetterTopic="shared")
    await shop.send("PUT", "/v1/topics/u", {"deadLetterTopic": "shared"})
    await shop.send("POST", "/v1/topics/u/messages", {"message": 1})
    await shop.settle("reject", (await shop.pull(1, "/v1/topics/u/consumers/c")).values(), "/v1/topics/u/consumers/c")
    [letter] = await shop.letters()
    assert await shop.jobs("dead") == []
    assert await shop.send("POST", f"{T}/dead-letters/delete", {"all": True}) == "precondition_failed"
    with patch.object(real_broker, "ADMINISTRATOR", Caller("team", ("manage:t",))):
        assert await shop.send("DELETE", f"{T}/dead-letters/{letter['id']}") == "forbidden"
    assert await shop.send("DELETE", f"{T}/dead-letters/{letter['id']}") == "precondition_failed"
    assert await shop.letters() == [letter]


async def test_a_retry_does_not_redrive_what_its_caller_could_have_published_itself(shop: Shop) -> None:
    await shop.open(deadLetterTopic="shared")
    ids = await shop.publish({"message": 1})
    await shop.settle("reject", (await shop.pull(1)).values())
    with patch.object(real_broker, "ADMINISTRATOR", Caller("team", ("manage:t", "publish:shared"))):
        assert await shop.send("POST", f"{C}/jobs/retry", {"ids": ids}) == "forbidden"
    assert await shop.ids("dead") == ids


async def test_dead_jobs_of_an_sqs_queue_are_listed_and_retried_but_not_deleted(shop: Shop) -> None:
    policy = '{"deadLetterTargetArn": "arn:aws:sqs:us-east-1:000000000000:failed", "maxReceiveCount": 1}'
    await shop.send("PUT", "/v1/topics/failed/sqs-queue", {})
    await shop.send("PUT", f"{T}/sqs-queue", {"attributes": {"RedrivePolicy": policy}})
    ids, queue = await shop.publish({"message": "a"}), f"{T}/consumers/sqs"
    await shop.settle("reject", (await shop.pull(1, queue)).values(), queue)
    [job] = (await shop.send("GET", f"{queue}/jobs?status=dead"))["jobs"]
    assert ([job["id"]], job["deadLetter"]["topic"]) == (ids, "failed")
    assert await shop.send("DELETE", f"{T}/dead-letters/{job['deadLetter']['id']}") == "message_not_found"
    assert await shop.send("POST", f"{T}/dead-letters/delete", {"all": True}) == "precondition_failed"
    assert codes(await shop.send("POST", f"{queue}/jobs/retry", {"ids": ids})) == (1, {})
    assert (len(await shop.pull(9, queue)), await shop.letters()) == (1, [])


async def test_a_lease_leads_to_its_worker_also_after_a_retried_pull(shop: Shop) -> None:
    await shop.open()
    first, *_ = await shop.publish(*[{"message": 1}] * 4)
    leases = await shop.pull(3, **ANNA, **{"Pull-Id": "1" * 32})
    assert await shop.pull(3, **ANNA, **{"Pull-Id": "1" * 32, "Pull-Retry": "true"}) == leases
    await shop.pull(1)
    await shop.pull(1, **{"Worker-Info": "id=idle;pid=none"})
    anna = {"id": "a1", "host": "web 1", "pid": 42, "name": "<b>\ufffd"}
    assert [job["worker"] for job in await shop.jobs("running")] == [anna, anna, anna, None]
    holders = (await shop.send("GET", f"{C}/leases"))["holders"]
    assert [(each["jobId"], each["worker"]) for each in holders if each["messages"] == 3] == [(first, anna)]
    busy, idle = (await shop.send("GET", f"{C}/workers"))["workers"]
    assert (busy["id"], busy["node"], busy["running"], busy["oldestJob"]["id"]) == ("a1", "n1", 3, first)
    assert (idle["id"], idle["pid"], idle["running"], idle["oldestJob"]) == ("idle", None, 0, None)
    for header in ("host=web", "id=" + "x" * 2000):
        assert await shop.send("POST", f"{C}/pull", {}, **{"Worker-Info": header}) == "bad_request"


async def test_deleting_all_dead_letters_counts_them_although_the_upkeep_trims_a_deleted_one_meanwhile(
    shop: Shop,
) -> None:
    def count_and_let_time_pass(*arguments: Any, count: Any = selections.dead_letter_count) -> int:
        found = count(*arguments)
        shop._rig.cluster.advance(3000)
        return found

    await shop.open()
    await shop.publish(*({"message": number} for number in range(3)))
    await shop.settle("reject", (await shop.pull(3)).values())
    first = min(await shop.letters(), key=lambda each: each["message"])
    assert codes(await shop.send("POST", f"{T}/dead-letters/delete", {"ids": [first["id"]]})) == (1, {})
    with patch.object(selections, "dead_letter_count", count_and_let_time_pass):
        assert codes(await shop.send("POST", f"{T}/dead-letters/delete", {"all": True})) == (2, {})
