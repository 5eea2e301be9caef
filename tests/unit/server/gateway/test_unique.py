"""A publish with a unique key keeps or replaces the job of that key which still waits, over a real broker."""

import asyncio
from urllib.parse import quote

import pytest

from tests.unit.server.gateway.rig import ask, running_gateway, until

pytestmark = pytest.mark.rule("P28")
TOPIC = "/v1/topics/orders"
KEY = "doc/../7 ü"
BY_KEY = f"{TOPIC}/unique?key={quote(KEY, safe='')}"
HOUR = 3_600_000


@pytest.fixture
async def rig():
    async with running_gateway() as running:
        yield running


async def publish(rig, message, key=None, **fields):
    body, headers = {"message": message, "uniqueKey": KEY} | fields, {"Idempotency_Key": key} if key else {}
    status, shown, _ = await ask(rig, "POST", f"{TOPIC}/messages", body, **headers)
    assert status == (201 if shown["unique"] == "created" and not shown["duplicate"] else 200)
    return shown["unique"], shown["id"]


async def pull(rig, consumer="c"):
    return (await ask(rig, "POST", f"{TOPIC}/consumers/{consumer}/pull", {"max": 100}))[1].get("deliveries", [])


async def messages(rig):
    return [each["message"] for each in await pull(rig)]


@pytest.mark.parametrize("delay_ms", [0, HOUR])
async def test_a_waiting_job_is_kept_or_replaced_under_its_id(rig, delay_ms):
    _, name = await publish(rig, 1, delayMs=delay_ms, partitionKey="p")
    assert await publish(rig, 2, partitionKey="p") == ("kept", name)
    assert (await ask(rig, "GET", BY_KEY))[1]["message"] == 1
    assert await publish(rig, 3, ifWaiting="replace", priority="high", partitionKey="p") == ("replaced", name)
    shown = (await ask(rig, "GET", f"{TOPIC}/messages/{name}"))[1]
    assert [shown[each] for each in ("message", "priority", "partitionKey", "uniqueKey")] == [3, "high", "p", KEY]
    assert await messages(rig) == [3]


async def test_a_publish_during_a_run_or_a_retry_makes_another_job(rig):
    _, first = await publish(rig, 1)
    (running,) = await pull(rig)
    unique, second = await publish(rig, 2, ifWaiting="replace")
    assert (unique, second != first) == ("created", True)
    await ask(rig, "POST", f"{TOPIC}/consumers/c/ack", {"nack": [{"id": running["lease"]["id"], "delayMs": 0}]})
    assert await publish(rig, 3, ifWaiting="replace") == ("replaced", second)
    assert await messages(rig) == [3]  # The first job is not retried beside its replacement.


async def test_a_retried_request_does_not_overwrite_newer_content(rig):
    _, name = await publish(rig, 1, "a", ifWaiting="replace")
    await publish(rig, 2, "b", ifWaiting="replace")
    await publish(rig, 3, "c", ifWaiting="replace")
    assert await publish(rig, 1, "a", ifWaiting="replace") == ("created", name)
    assert await publish(rig, 2, "b", ifWaiting="replace") == ("replaced", name)
    assert await messages(rig) == [3]


async def test_all_callers_get_one_result_for_as_long_as_any_has_asked(rig):
    _, name = await publish(rig, 1, partitionKey="p")
    for keep_ms in (HOUR, 2 * HOUR, 1):
        await publish(rig, 2, keepOutcomeMs=keep_ms, partitionKey="p")
    (running,) = await pull(rig)
    await ask(rig, "POST", f"{TOPIC}/consumers/c/ack", {"complete": [{"id": running["lease"]["id"], "result": 7}]})
    await ask(rig, "POST", f"{TOPIC}/consumers/c/seek", {"to": "earliest"})
    assert (await publish(rig, 3, ifWaiting="replace", partitionKey="p"))[0] == "created"
    await ask(rig, "POST", f"{TOPIC}/purge")
    shown = (await ask(rig, "GET", f"{TOPIC}/messages/{name}"))[1]
    assert [shown[each] for each in ("result", "keepOutcomeMs", "partitionKey")] == [7, 2 * HOUR, "p"]


@pytest.mark.parametrize(("method", "path"), [("DELETE", BY_KEY), ("POST", f"{TOPIC}/purge?delayed=true")])
@pytest.mark.parametrize("delay_ms", [0, HOUR])
async def test_a_job_that_is_gone_leaves_no_lock(rig, method, path, delay_ms):
    await publish(rig, 1, delayMs=delay_ms)
    assert (await ask(rig, method, path))[0] == 200
    assert (await ask(rig, "GET", BY_KEY))[1]["code"] == "message_not_found"
    assert (await publish(rig, 2))[0] == "created"
    assert await messages(rig) == [2]


async def test_a_batch_applies_its_messages_in_order_and_reports_each(rig):
    body = [{"message": n, "uniqueKey": "ab"[n % 2], "ifWaiting": "replace"} for n in range(4)] + [{"message": 9}]
    results = (await ask(rig, "POST", f"{TOPIC}/messages:batch", body, Prefer="return=minimal"))[1]["results"]
    assert [each.get("unique") for each in results] == ["created", "created", "replaced", "replaced", None]
    assert await messages(rig) == [2, 3, 9]


@pytest.mark.parametrize(
    ("path", "body", "words"),
    [
        ("messages", {"message": 1, "ifWaiting": "keep"}, "applies to the job of a 'uniqueKey'"),
        ("messages", {"message": 1, "uniqueKey": "a", "replaceWithinMs": 5}, "applies only if"),
        ("messages", {"message": 1, "uniqueKey": ""}, "'uniqueKey' is invalid"),
        ("messages", {"message": 1, "uniqueKey": "a", "ifWaiting": "skip"}, "'ifWaiting' is invalid"),
        ("messages", {"message": 1, "uniqueKey": "a", "partitionID": 0, "expectedLastOffset": -1}, "exclude"),
        ("messages:batch?atomic=true", [{"message": 1, "uniqueKey": "a"}], "an atomic batch"),
    ],
)
async def test_what_is_not_supported_is_refused_clearly(rig, path, body, words):
    status, shown, _ = await ask(rig, "POST", f"{TOPIC}/{path}", body)
    assert (status, words in shown["detail"]) == (400, True), shown


async def test_an_sqs_queue_has_no_unique_jobs(rig):
    await ask(rig, "PUT", "/v1/topics/queue/sqs-queue", {})
    status, shown, _ = await ask(rig, "POST", "/v1/topics/queue/messages", {"message": 1, "uniqueKey": "a"})
    assert (status, "is an SQS queue" in shown["detail"]) == (400, True)


async def publish_two_that_wait(rig):
    """The first job is left to run in an hour, and the second is due in two."""
    fields = {"ifWaiting": "replace", "replaceWithinMs": 1}
    _, first = await publish(rig, 0, **fields)
    await publish(rig, 1, ifWaiting="replace", delayMs=HOUR)
    rig.service.cluster.clock.now_ms += 10
    second = await publish(rig, 2, delayMs=2 * HOUR, **fields)
    assert second[0] == "created"
    assert await publish(rig, 3, delayMs=3 * HOUR, **fields) == ("replaced", second[1])
    return first, second[1]


async def test_both_waiting_jobs_of_a_key_are_cancelled(rig):
    _, second = await publish_two_that_wait(rig)
    assert (await ask(rig, "DELETE", BY_KEY))[1]["id"] == second
    assert (await ask(rig, "GET", TOPIC))[1]["stored"]["delayed"] == 0
    assert (await ask(rig, "DELETE", BY_KEY))[0] == 404


async def test_a_second_cancellation_names_the_key(rig):
    await publish(rig, 1, keepOutcomeMs=HOUR)
    await ask(rig, "DELETE", BY_KEY)
    assert (await ask(rig, "DELETE", BY_KEY))[1]["detail"] == f"no job with the key {KEY!r} waits in topic 'orders'"


@pytest.mark.parametrize("is_by_change", [False, True])
async def test_the_earlier_job_is_never_delivered_once_the_later_one_has_overtaken_it(rig, is_by_change):
    first, second = await publish_two_that_wait(rig)
    if is_by_change:
        await ask(rig, "PATCH", f"{TOPIC}/messages/{second}", {"delayMs": 0})
    else:
        await publish(rig, 3, ifWaiting="replace")
    assert await messages(rig) == [3]
    assert (await ask(rig, "PATCH", f"{TOPIC}/messages/{first}", {"delayMs": 0}))[0] == 200
    assert await messages(rig) == []


async def look_up(rig, *keys, **fields):
    status, shown, _ = await ask(rig, "POST", f"{TOPIC}/unique/lookup", {"keys": keys, **fields})
    assert status == 200, shown
    return shown["messages"]


@pytest.mark.parametrize("delay_ms", [0, HOUR])
async def test_a_lookup_of_several_keys_waits_for_content_that_its_caller_has_not_seen(rig, delay_ms):
    _, name = await publish(rig, 1, delayMs=delay_ms)
    missing, first, again = await look_up(rig, "other", KEY, KEY, waitMs=20_000)
    assert (missing, first["id"], first["message"], again) == (None, name, 1, first)
    waiting = asyncio.create_task(look_up(rig, "other", KEY, KEY, waitMs=20_000, seen=[first["version"]]))
    await until(lambda: rig.service.job_waits.count)
    await publish(rig, 1, delayMs=delay_ms, ifWaiting="replace")
    await publish(rig, 2, delayMs=delay_ms, ifWaiting="replace")
    assert [each and each["message"] for each in await waiting] == [None, 2, 2]
    assert rig.service.job_waits.count == 0


async def test_lookups_of_keys_leave_half_of_the_waits_to_others():
    async with running_gateway(job_waits_max=3) as rig:
        await ask(rig, "PUT", TOPIC, {})
        waiting = asyncio.create_task(look_up(rig, KEY, waitMs=20_000))
        await until(lambda: rig.service.job_waits.count)
        assert await look_up(rig, KEY, waitMs=20_000) == [None]
        await publish(rig, 1)
        assert [each["message"] for each in await waiting] == [1]


async def test_a_lookup_of_several_keys_leaves_out_those_that_do_not_fit(rig):
    await publish(rig, "x" * 600_000)
    assert 1 < len(await look_up(rig, *[KEY] * 100)) < 100


async def test_the_jobs_of_a_key_share_a_partition(rig):
    await ask(rig, "PUT", TOPIC, {"partitions": 4})
    for number in range(4):
        await publish(rig, number)
        await ask(rig, "POST", f"{TOPIC}/consumers/first/pull", {})
    assert len(found := await pull(rig)) == 4
    assert len({each["partitionID"] for each in found}) == 1
