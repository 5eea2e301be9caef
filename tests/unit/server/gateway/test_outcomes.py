"""A job from its publish to its result: kept outcomes, results, lookups, waits and retries, over a real broker."""

import asyncio
from collections.abc import AsyncIterator, Awaitable
from typing import Any

import pytest

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.jobs.lookups import EXPIRY_MARGIN_MS
from falconq_cluster.server.broker.jobs.waits import TURN_MS
from falconq_cluster.server.machine.stored_settings import Quotas
from falconq_cluster.server.machine.views.jobs import JobViews
from tests.publishing import SentMessage, batch_of
from tests.unit.server.gateway.rig import Rig, ask, running_gateway, until
from tests.unit.server.gateway.token_requests import ADMIN, SECRET, asked

TOPIC = "/v1/topics/orders"
HOUR = 3_600_000
KEPT = {"message": {"secret": 7}, "keepOutcomeMs": HOUR}


@pytest.fixture
async def rig() -> AsyncIterator[Rig]:
    async with running_gateway(
        result_bytes_max=40_000, pull_bytes_max=65_536, job_waits_max=60, job_steps_max=6
    ) as running:
        yield running


async def publish(rig: Rig, **options: Any) -> str:
    status, shown, _ = await ask(rig, "POST", f"{TOPIC}/messages", KEPT | options, **ADMIN)
    assert status == 201, shown
    return shown["id"]


async def pull(rig: Rig, consumer: str = "c", count: int = 400, **headers: str) -> list[dict[str, Any]]:
    _, shown, _ = await ask(rig, "POST", f"{TOPIC}/consumers/{consumer}/pull", {"max": count}, **ADMIN, **headers)
    return shown.get("deliveries", [])


async def settle(rig: Rig, kind: str, consumer: str = "c", **fields: Any) -> None:
    """Pulls the consumer's next message and settles it."""
    [delivery] = await pull(rig, consumer, 1)
    body = {kind: [{"id": delivery["lease"]["id"], **fields}]}
    assert (await ask(rig, "POST", f"{TOPIC}/consumers/{consumer}/ack", body, **ADMIN))[1] == {"ok": 1, "failed": []}


async def job(rig: Rig, name: str, query: str = "") -> dict[str, Any]:
    return (await ask(rig, "GET", f"{TOPIC}/messages/{name}{query}", **ADMIN))[1]


async def waiting(rig: Rig, name: str, wait_ms: int = 20_000) -> asyncio.Task[dict[str, Any]]:
    count = rig.service.job_waits.count
    task = asyncio.create_task(job(rig, name, f"?waitMs={wait_ms}"))
    await until(lambda: rig.service.job_waits.count > count or task.done())
    assert not task.done(), task.result()
    return task


async def as_time_passes[T](rig: Rig, work: Awaitable[T], step_ms: int = TURN_MS) -> T:
    task = asyncio.ensure_future(work)
    while not task.done():
        rig.service.cluster.advance(step_ms)
        await asyncio.sleep(0.001)
    return task.result()


def has(shown: dict[str, Any], **wanted: Any) -> None:
    assert {name: shown.get(name, "absent") for name in wanted} == wanted, shown


async def test_every_form_of_publish_can_keep_the_outcome(rig: Rig) -> None:
    path, header = f"{TOPIC}/messages", {"FalconQ-Keep-Outcome-Ms": str(HOUR)}
    event = {"specversion": "1.0", "id": "1", "source": "/s", "type": "t", "falconqkeepoutcomems": HOUR}
    mixed = [KEPT, KEPT, {"message": 0}, KEPT | {"keepOutcomeMs": 5}, KEPT | {"ttlMs": HOUR}]
    singles = [
        await ask(rig, "POST", path, KEPT),
        await ask(rig, "POST", path, KEPT, Idempotency_Key="one"),
        await ask(rig, "POST", "/topic/orders/publish", KEPT),
        await ask(rig, "POST", path, b"text", Content_Type="text/plain", **header),
        await ask(rig, "POST", path, event, Content_Type="application/cloudevents+json"),
    ]
    wanted = {shown["id"]: HOUR for _, shown, _ in singles}
    for query, headers in (("", {}), ("?atomic=true", {}), ("", {"Idempotency-Key": "all"})):
        _, shown, _ = await ask(rig, "POST", f"{path}:batch{query}", mixed, **headers)
        wanted |= {each["id"]: sent.get("keepOutcomeMs") for each, sent in zip(shown["results"], mixed, strict=True)}
    again = await ask(rig, "POST", f"{path}:batch", mixed, Idempotency_Key="all")
    assert [(each["id"], each["duplicate"]) for each in again[1]["results"]] == [(name, True) for name in wanted][-5:]
    await ask(rig, "POST", "/v1/topics/a/messages", {"message": 1})
    leases = (await ask(rig, "POST", "/v1/topics/a/consumers/c/pull"))[1]["leases"]
    forward = {"ack": leases, "topic": "orders", "messages": [KEPT]}
    wanted[(await ask(rig, "POST", "/v1/topics/a/consumers/c/forward", forward))[1]["results"][0]["id"]] = HOUR
    assert {name: (await job(rig, name))["keepOutcomeMs"] for name in wanted} == wanted
    delivered = {each["id"]: each.get("keepsOutcome") for each in await pull(rig, Prefer="compact")}
    assert delivered == {name: True if keep_ms else None for name, keep_ms in wanted.items()}
    assert (await ask(rig, "GET", TOPIC))[1]["stored"]["outcomeBytes"] > 0


async def test_single_kept_publishes_share_an_operation(rig: Rig) -> None:
    metrics = rig.service._engine.metrics
    before, deadline_ms = metrics.operation_count, rig.service.cluster.clock.now_ms + 5000
    batches = [batch_of([SentMessage(topic="orders", message=b"1", keep_outcome_ms=HOUR)]) for _ in range(50)]
    await asyncio.gather(*(rig.service.publish(each, deadline_ms=deadline_ms) for each in batches))
    assert metrics.operation_count == before + 1


async def test_a_longer_time_than_the_setting_is_refused(rig: Rig) -> None:
    status, shown, _ = await ask(rig, "POST", f"{TOPIC}/messages", KEPT | {"keepOutcomeMs": 31 * 24 * HOUR})
    assert (status, shown["details"]["field"]) == (400, "keepOutcomeMs")
    assert "keep_outcome_ms_max" in shown["detail"]


async def test_an_id_follows_its_job_through_a_retry_a_death_and_a_redrive(rig: Rig) -> None:
    name = await publish(rig)
    await settle(rig, "nack", error="KeyError", traceback="x\n" * 900 + "jobs.py, line 7", delayMs=HOUR)
    shown = await job(rig, name)
    has(shown, state="delayed", status="retrying", ended=False, tries=1, error="KeyError", nextTryAt=shown["dueAt"])
    assert shown["traceback"].endswith("line 7")
    for method, body in (("DELETE", None), ("PATCH", {"delayMs": 1}), ("PATCH", {"priority": "high"})):
        status, refusal, _ = await ask(rig, method, f"{TOPIC}/messages/{name}", body)
        assert (status, '{"delayMs": 0}' in refusal["detail"], "/jobs/give-up" in refusal["detail"]) == (
            409,
            True,
            True,
        )
    await ask(rig, "PATCH", f"{TOPIC}/messages/{name}", {"delayMs": 0})
    await settle(rig, "reject", reason="no such account", traceback="line 9")
    await ask(rig, "POST", f"{TOPIC}/purge")
    shown = await job(rig, name)
    has(shown, status="dead", ended=True, tries=2, reason="no such account")
    assert shown["traceback"].endswith("jobs.py, line 7")  # It belongs to the error, and not to the reason.
    await ask(rig, "POST", f"{TOPIC}/dead-letters/{shown['deadLetter']['id']}/redrive")
    await settle(rig, "nack", delayMs=HOUR)
    has((await ask(rig, "PATCH", f"{TOPIC}/messages/{name}", {"delayMs": 0}))[1], status="retrying", redrives=1)
    [delivery] = await pull(rig, Worker_Info="id=w1; host=h; pid=7")
    has(
        await job(rig, name),
        status="running",
        currentId=delivery["id"],
        worker={"id": "w1", "host": "h", "pid": 7, "name": None},
    )
    task = await waiting(rig, name)
    await ask(rig, "POST", f"{TOPIC}/consumers/c/ack", {"complete": [{"id": delivery["lease"]["id"], "result": None}]})
    has(
        await task,
        status="acked",
        state="acked",
        result=None,
        resultCount=1,
        error=None,
        message={"secret": 7},
        priority="low",
    )


async def test_no_delay_retries_a_job_for_every_consumer(rig: Rig) -> None:
    name = await publish(rig, keepOutcomeMs=0)
    for consumer in "cd":
        await settle(rig, "nack", consumer, delayMs=HOUR)
    assert (await ask(rig, "PATCH", f"{TOPIC}/messages/{name}", {"delayMs": 0}))[0] == 200
    assert [len(await pull(rig, consumer)) for consumer in "cd"] == [1, 1]


async def test_a_result_that_can_not_be_stored_does_not_fail_the_ack(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    large, own, full = [await publish(rig) for _ in range(3)]
    await settle(rig, "complete", result="x" * 40_000)
    await settle(rig, "complete", resultError="not JSON")
    monkeypatch.setattr(rig.service._engine.raft, "disks_low", lambda *_: ["n1"])
    await settle(rig, "complete", result=1)
    for name, why in ((large, "result_bytes_max"), (own, "not JSON"), (full, "disks")):
        shown = await job(rig, name)
        has(shown, status="acked", result="absent", resultCount=0)
        assert why in shown["resultError"]


async def test_a_result_belongs_to_one_lease(rig: Rig) -> None:
    names = [each["id"] for each in (await ask(rig, "POST", f"{TOPIC}/messages:batch", [KEPT] * 3))[1]["results"]]
    _, pulled, _ = await ask(rig, "POST", f"{TOPIC}/consumers/c/pull", {"max": 3})
    path, second = f"{TOPIC}/consumers/c/ack", pulled["deliveries"][1]["lease"]["id"]
    _, refusal, _ = await ask(rig, "POST", path, {"complete": [{"id": pulled["leases"][0], "result": 1}]})
    assert refusal["details"]["failed"][0]["code"] == "bad_request"
    assert (await ask(rig, "POST", path, {"complete": [{"id": second, "result": 1, "resultError": "x"}]}))[0] == 400
    body = {"ack": pulled["leases"], "complete": [{"id": second, "result": [1.50]}]}
    assert (await ask(rig, "POST", path, body))[1] == {"ok": 3, "failed": []}
    assert [(await job(rig, name)).get("result") for name in names] == [None, [1.5], None]


async def test_one_result_does_not_pass_as_the_only_one_because_another_is_forgotten(rig: Rig) -> None:
    name = await publish(rig, keepOutcomeMs=1000)
    await ask(rig, "PUT", f"{TOPIC}/consumers/d", {}, **ADMIN)
    await settle(rig, "complete", "c", result="early")
    rig.service.cluster.advance(2000)
    await settle(rig, "complete", "d", result="late")
    has(await job(rig, name), status="acked", resultCount=2, result="absent")
    has(await job(rig, name, "?consumer=d"), result="late")


async def test_a_waiting_lookup_reads_one_consumer_when_it_wakes(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    name = await publish(rig, keepOutcomeMs=None)
    for consumer in "abc":
        await ask(rig, "PUT", f"{TOPIC}/consumers/{consumer}", {}, **ADMIN)
    task, asked_for, follow = await waiting(rig, name), [], JobViews.follow
    monkeypatch.setattr(JobViews, "follow", lambda *given: asked_for.append(given[-1]) or follow(*given))
    await as_time_passes(rig, until(lambda: len(asked_for) >= 3))
    assert set(asked_for) == {"a"}
    for consumer in "bac":
        assert not task.done()
        await settle(rig, "complete", consumer, result=1)
    has(await as_time_passes(rig, task), status="acked")


async def test_a_job_that_has_run_never_says_that_it_had_no_tries(rig: Rig) -> None:
    name = await publish(rig)
    await settle(rig, "nack", error="boom", delayMs=HOUR)
    await ask(rig, "POST", f"{TOPIC}/consumers/c/seek", {"to": "latest"}, **ADMIN)
    has(await job(rig, name), status="skipped", tries=1, abandoned=True)
    name = await publish(rig)
    await settle(rig, "nack", error="boom", delayMs=HOUR)
    await ask(rig, "POST", f"{TOPIC}/purge", **ADMIN)
    has(await job(rig, name), status="purged", tries=1)


async def test_results_end_a_page_of_consumers(rig: Rig) -> None:
    name = await publish(rig)
    for consumer in "cde":
        await settle(rig, "complete", consumer, result=consumer * 39_000)
    first = await job(rig, name)
    has(first, resultCount=3, result="absent", next="d")
    assert [each["result"][0] for each in first["consumers"] + (await job(rig, name, "?after=d"))["consumers"]] == [
        *"cde"
    ]
    await ask(rig, "DELETE", f"{TOPIC}/consumers/d")
    has(await job(rig, name, "?consumer=d"), result="d" * 39_000)
    has(await job(rig, name, "?consumer=typo"), code="consumer_not_found")


async def test_each_waiting_caller_gets_its_own_result_without_a_search() -> None:
    async with running_gateway(searches_max=0, job_waits_max=70) as rig:
        _, shown, _ = await ask(rig, "POST", f"{TOPIC}/messages:batch", [KEPT] * 70)
        names, index = [each["id"] for each in shown["results"]], rig.service.index
        tasks = [await waiting(rig, name) for name in names]
        assert rig.service.index == index
        has(await job(rig, names[0], "?waitMs=1000"), code="overloaded")
        bodies = [{"complete": [{"id": each["lease"]["id"], "result": each["id"]}]} for each in await pull(rig)]
        acks = asyncio.gather(*(ask(rig, "POST", f"{TOPIC}/consumers/c/ack", body) for body in bodies))
        await as_time_passes(rig, acks, step_ms=1)  # The node gathers the requests of workers for a moment.
        assert [each["result"] for each in await asyncio.gather(*tasks)] == names
        assert (rig.service.job_waits.count, rig.service.job_waits._by_topic) == (0, {})


@pytest.mark.parametrize(
    ("method", "path", "wanted"),
    [
        ("DELETE", "/messages/{}", {"status": "cancelled"}),
        ("POST", "/purge", {"status": "purged"}),
        ("DELETE", "", {"code": "topic_not_found"}),
    ],
)
async def test_a_removal_ends_the_wait(rig: Rig, method: str, path: str, wanted: dict[str, str]) -> None:
    name = await publish(rig)
    task = await waiting(rig, name)
    assert (await ask(rig, method, TOPIC + path.format(name)))[0] == 200
    has(await task, **wanted)


async def test_ends_without_an_event_end_the_wait(rig: Rig) -> None:
    kept, other = [await waiting(rig, await publish(rig, ttlMs=300, keepOutcomeMs=ms)) for ms in (HOUR, 0)]
    has(await as_time_passes(rig, kept), status="expired", ended=True)
    has(await as_time_passes(rig, other), status=404, code="message_not_found", jobStatus="expired")
    plain = await waiting(rig, await publish(rig, keepOutcomeMs=0))
    await settle(rig, "complete", result="ignored")
    has(await as_time_passes(rig, plain), status="acked", result="absent")


async def test_a_wait_ends_with_the_present_state(rig: Rig) -> None:
    name = await publish(rig)
    has(await as_time_passes(rig, await waiting(rig, name, 500)), status="waiting", ended=False)
    task = await waiting(rig, name)
    rig.service.end_waits()
    has(await task, status="waiting", ended=False)


async def test_a_running_job_outlives_its_time_to_live(rig: Rig) -> None:
    name = await publish(rig, ttlMs=100, keepOutcomeMs=0)
    await pull(rig)
    rig.service.cluster.advance(100 + 2 * EXPIRY_MARGIN_MS)
    has(await job(rig, name), status="running", message=KEPT["message"], runningMs=100 + 2 * EXPIRY_MARGIN_MS)


async def test_a_node_that_is_cut_off_tells_no_outcome_but_an_ack(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    acked, dead, expired = await publish(rig), await publish(rig), await publish(rig, ttlMs=100)
    await settle(rig, "complete", result=1)
    await settle(rig, "reject")
    refusal = FalconQError("no_leader", "there is no leader")
    monkeypatch.setattr(rig.service._engine.linearizable, "confirm", lambda _deadline_ms, done: done(refusal))
    rig.service.cluster.clock.now_ms += 2 * EXPIRY_MARGIN_MS
    has(await job(rig, acked, "?waitMs=1000"), status="acked")
    for name in (dead, expired, "999.0"):
        has(await job(rig, name, "?waitMs=1000"), code="no_leader")
    has(await job(rig, dead), state="dead")
    has(await job(rig, expired), status="waiting", ended=False)


async def test_the_role_track_learns_only_the_status_and_result_of_kept_jobs() -> None:
    async with running_gateway(admin_tokens=[SECRET]) as rig:
        tokens = {}
        for name, *roles in (
            ("web", "publish:orders", "track:orders"),
            ("other", "publish", "track:a"),
            ("manager", "manage"),
        ):
            _, shown = await asked(rig, "POST", "/v1/tokens", ADMIN, {"name": name, "roles": roles})
            tokens[name] = {"Authorization": f"Bearer {shown['token']}"}
        done, dead = await publish(rig, partitionKey="secret", headers={"secret": "1"}), await publish(rig)
        retrying, plain = await publish(rig), await publish(rig, keepOutcomeMs=0)
        await settle(rig, "complete", "secret", result="url")
        await settle(rig, "reject", "secret", reason="secret", traceback="secret")
        await settle(rig, "nack", "secret", error="secret", delayMs=HOUR)
        shown = [(await asked(rig, "GET", f"{TOPIC}/messages/{name}", tokens["web"]))[1] for name in (done, dead)]
        shown.append((await asked(rig, "PATCH", f"{TOPIC}/messages/{retrying}", tokens["web"], {"delayMs": 0}))[1])
        assert [(each["status"], each.get("result")) for each in shown] == [
            ("acked", "url"),
            ("dead", None),
            ("retrying", None),
        ]
        assert "secret" not in str(shown)
        for token, name, status in (
            ("web", plain, 404),
            ("web", "999.0", 404),
            ("other", done, 403),
            ("manager", done, 403),
        ):
            assert (await asked(rig, "GET", f"{TOPIC}/messages/{name}", tokens[token]))[0] == status


async def test_a_result_counts_toward_quotas_and_never_fails_the_ack() -> None:
    async with running_gateway(admin_tokens=[SECRET]) as rig:
        quotas = Quotas(stored_bytes=2000, publishes_per_second=1)
        both = rig.tokens.give("both-1", "publish:orders", "consume:orders", quotas=quotas)
        worker = rig.tokens.give("worker-1", "consume:orders", quotas=quotas)
        results = {}
        for name, token in (("both", both), ("worker", worker)):
            published = await publish(rig)
            body = {"complete": [{"id": (await pull(rig))[0]["lease"]["id"], "result": "x" * 3000}]}
            assert (await asked(rig, "POST", f"{TOPIC}/consumers/c/ack", token, body))[0] == 200
            results[name] = await job(rig, published)
        has(results["both"], status="acked", resultError="the worker's token had used up its quota storedBytes")
        has(results["worker"], result="x" * 3000)
        publisher = rig.tokens.give("web-1", "publish:orders", quotas=quotas)
        has((await asked(rig, "POST", f"{TOPIC}/messages", publisher, KEPT))[1], code="quota_exceeded")


async def test_a_waiting_lookup_counts_toward_its_token_and_ends_with_it() -> None:
    async with running_gateway(admin_tokens=[SECRET], token_polls_max=1) as rig:
        web, path = rig.tokens.give("web-1", "track"), f"{TOPIC}/messages/{await publish(rig)}?waitMs=20000"
        first = asyncio.create_task(asked(rig, "GET", path, web))
        await until(lambda: rig.service.job_waits.count == 1)
        has((await asked(rig, "GET", path, web))[1], code="quota_exceeded")
        await rig.tokens.revoke_token("web", deadline_ms=0)
        await settle(rig, "complete", result=1)
        assert (await first)[0] == 401


async def test_redriven_messages_keep_their_own_mark(rig: Rig) -> None:
    await ask(rig, "POST", f"{TOPIC}/messages:batch", [{"message": n, "keepOutcomeMs": n % 2 * HOUR} for n in range(5)])
    await ask(
        rig, "POST", f"{TOPIC}/consumers/c/ack", {"reject": [{"id": each["lease"]["id"]} for each in await pull(rig)]}
    )
    await ask(rig, "POST", f"{TOPIC}/dead-letters:redrive", {})
    assert [(each["message"], "keepsOutcome" in each) for each in await pull(rig)] == [
        (n, n % 2 == 1) for n in range(5)
    ]


async def test_a_truncated_lookup_of_steps_leads_to_pages_that_have_each_shared_step_once(rig):
    first = await publish(rig)
    for count in (3, 50):
        leases = [each["lease"]["id"] for each in await pull(rig)]
        body = {"ack": leases, "topic": "orders", "messages": [{"message": 1}] * count}
        assert (await ask(rig, "POST", f"{TOPIC}/consumers/c/forward", body, **ADMIN))[0] < 300
    found = await job(rig, f"{first}/steps")
    assert (found["truncated"], found["ended"], len(found["steps"])) == (True, False, 6)
    steps = []
    while found["next"] is not None:
        found = await job(rig, f"{first}/steps", f"?after={found['next']}")
        steps += found["steps"]
    assert len({each["id"] for each in steps}) == len(steps) == 54
    assert [each["id"] for each in steps if each["shared"]] == steps[1]["forwarded"]["ids"]


async def forward(rig: Rig, to: str) -> str:
    """Forwards the next job of consumer c to a new topic, and returns the path of that topic."""
    [delivery] = await pull(rig)
    body = {"ack": [delivery["lease"]["id"]], "topic": to, "messages": [{"message": 1}]}
    assert (await ask(rig, "POST", f"{TOPIC}/consumers/c/forward", body, **ADMIN))[0] < 300
    return f"/v1/topics/{to}"


async def complete(rig: Rig, topic: str, consumer: str, result: object) -> None:
    [delivery] = (await ask(rig, "POST", f"{topic}/consumers/{consumer}/pull", {}, **ADMIN))[1]["deliveries"]
    body = {"complete": [{"id": delivery["lease"]["id"], "result": result}]}
    assert (await ask(rig, "POST", f"{topic}/consumers/{consumer}/ack", body, **ADMIN))[1]["ok"] == 1


@pytest.mark.parametrize("status", ["waiting", "dead", "acked"])
async def test_the_null_of_an_audit_is_not_the_result_of_a_pending_failed_or_forwarded_job(
    rig: Rig, status: str
) -> None:
    name = await publish(rig)
    await ask(rig, "PUT", f"{TOPIC}/consumers/c", {}, **ADMIN)
    await settle(rig, "complete", "audit", result=None)
    if status == "dead":
        await settle(rig, "reject", reason="no")
    elif status == "acked":
        await forward(rig, "pages")
    has(await job(rig, name), status=status, result="absent", resultCount=0)
    has(await job(rig, name, "?consumer=audit"), status="acked", result=None, resultCount=1)


async def test_a_lookup_of_steps_can_name_a_consumer_that_only_a_later_topic_has(rig: Rig) -> None:
    name = await publish(rig)
    pages = await forward(rig, "pages")
    await ask(rig, "PUT", f"{pages}/consumers/audit", {}, **ADMIN)
    await complete(rig, pages, "reader", 7)
    has(await job(rig, f"{name}/steps"), status="waiting")
    found = await job(rig, f"{name}/steps", "?consumer=reader")
    assert (found["status"], found["steps"][1]["result"]) == ("acked", 7)
    await complete(rig, pages, "audit", 8)
    has(await job(rig, f"{name}/steps", "?consumer=nobody"), code="consumer_not_found")
    assert "several consumers" in (await job(rig, f"{name}/steps"))["steps"][1]["resultError"]


async def test_a_job_that_has_forwarded_its_work_says_what_has_become_of_its_steps(rig: Rig) -> None:
    name = await publish(rig)
    pages = await forward(rig, "pages")
    [failed] = (await ask(rig, "POST", f"{TOPIC}/consumers/c/jobs/cancel", {"ids": [name]}, **ADMIN))[1]["failed"]
    assert "'pages'" in failed["detail"]
    await ask(rig, "DELETE", pages, **ADMIN)
    has((await job(rig, f"{name}/steps"))["steps"][1], status="unknown", reason="its topic was deleted")


async def test_the_id_of_a_redriven_job_tells_its_place_in_the_queue_and_its_lease(rig: Rig) -> None:
    name = await publish(rig)
    await settle(rig, "reject", reason="no")
    await publish(rig)
    await ask(rig, "POST", f"{TOPIC}/consumers/c/jobs/retry", {"ids": [name]}, **ADMIN)
    shown = await job(rig, name)
    assert (shown["status"], shown["ahead"], shown["consumers"][0]["ahead"]) == ("waiting", 1, 1)
    _, delivery = await pull(rig)
    has((await job(rig, name))["consumers"][0], status="running", leaseExpiresAt=delivery["lease"]["expiresAt"])


async def test_cancelling_a_job_of_the_only_reader_does_not_delete_a_dead_letter(rig: Rig) -> None:
    name = await publish(rig)
    await settle(rig, "reject")
    letter, reader = (await job(rig, name))["deadLetter"], f"{TOPIC}.dead/consumers/reader"
    await ask(rig, "PUT", reader, {}, **ADMIN)
    _, shown, _ = await ask(rig, "POST", f"{reader}/jobs/cancel", {"ids": [letter["id"]]}, **ADMIN)
    assert [each["code"] for each in shown["failed"]] == ["bad_request"]
    assert (await job(rig, name))["deadLetter"] == letter


async def test_a_run_time_for_a_malformed_lease_does_not_hold_up_the_settlement(rig: Rig) -> None:
    await publish(rig)
    [delivery] = await pull(rig)
    body = {"ack": [delivery["lease"]["id"]], "ranMs": {"no lease": 5}}
    async with asyncio.timeout(20):
        status, shown, _ = await ask(rig, "POST", f"{TOPIC}/consumers/c/ack", body, **ADMIN)
    assert (status, shown["failed"]) == (200, [])
