"""On a real node, a limit refuses new work, lets accepted work end, and gives its room back on time."""

import asyncio
import secrets
import shutil
from itertools import count

import pytest

from falconq_cluster.server.broker.quotas.token_quotas import STORED_MS
from tests.cluster.support.faketime import FakedClock
from tests.cluster.support.queues import USE_RESERVE, Queue, leases_of
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import until

ADMIN = "the-admin-token-of-these-tests"
MIB, HOUR_MS = 1 << 20, 3_600_000
ORDER = "x" * 2000


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node"), token=ADMIN, admin_token=ADMIN) as node:
        yield node.url


@pytest.fixture
def queue(http, url):
    """Returns a topic as the admin uses it."""
    return lambda name: Queue(http, url, name, {"Authorization": f"Bearer {ADMIN}"})


async def as_tenant(topic, stored_bytes):
    """Returns the topic as a new token uses it, which has this quota for the topic's family."""
    family = topic.name.partition(".")[0]
    body = {"name": family, "roles": [f"manage:{family}.*", f"publish:{family}.*", f"consume:{family}.*"]}
    made = await topic.http.call(
        "POST", f"{topic.url}/v1/tokens", json=body | {"quotas": {"storedBytes": stored_bytes}}, headers=topic.headers
    )
    assert made.status == 201, made
    return Queue(topic.http, topic.url, topic.name, {"Authorization": f"Bearer {made.body['token']}"})


async def forward_all(source, target, job_count, *messages):
    for _ in range(job_count):
        [job] = await source.pull()
        answer = await source.forward(job, target, *messages)
        assert answer.status == 200, answer


async def test_a_backlog_that_fills_the_quota_of_its_token_is_forwarded(queue):
    for name in ("shop.orders", "shop.invoices"):
        await queue(name).put(workQueue=True)
    orders = await as_tenant(queue("shop.orders"), 100_000)
    accepted, code = await orders.fill(ORDER)
    assert code == "quota_exceeded"
    await forward_all(orders, "shop.invoices", 10, ORDER)
    assert (await orders.fill(ORDER))[1] == "quota_exceeded"
    assert await orders.beside("shop.invoices").finish(accepted) == [ORDER] * 10


async def test_the_jobs_of_a_full_work_queue_forward_their_next_pages_to_it(queue):
    pages = queue("pages")
    await pages.put(workQueue=True, retention={"messages": 20})
    assert await pages.fill("first") == (20, "topic_full")
    await forward_all(pages, "pages", 20, "second")
    assert await pages.finish(100) == ["second"] * 20


async def test_a_forward_that_is_larger_than_its_job_uses_a_bounded_reserve_and_keeps_its_lease_beyond_it(queue):
    albums, photos = queue("albums"), queue("photos")
    await albums.put(workQueue=True)
    await photos.put(workQueue=True, retention={"messages": 40})
    await albums.publish(1, 2, 3)
    await photos.fill("new")
    await forward_all(albums, "photos", 2, *range(5))

    [job] = await albums.pull()
    refused = await albums.forward(job, "photos", *range(5))
    assert (refused.status, refused.body["code"]) == (429, "topic_full")
    assert len(await photos.finish(10)) == 10

    async def has_passed():
        return (await albums.forward(job, "photos", *range(5))).status == 200

    await until("the same lease is forwarded", has_passed)
    await photos.until_stored(messages=45)


async def fill_from_outside(topic):
    """Fills the topic as far as the forwards of an earlier stage can."""
    await topic.put(workQueue=True, retention={"messages": 40})
    assert await topic.fill("fed", headers=USE_RESERVE) == (50, "topic_full")


async def test_a_job_publishes_its_next_step_to_its_own_topic_although_earlier_stages_have_filled_that(queue):
    chain = queue("chain")
    await fill_from_outside(chain)
    await chain.pull()
    assert await chain.fill("next", headers={"Use-Reserve": "chain/c"}) == (10, "topic_full")


async def run_chains(topic, count):
    """Lets each job publish its next step before it is acknowledged, as a task of Celery does."""
    own = {"Use-Reserve": f"{topic.name}/c"}
    for _ in range(count):
        [job] = await topic.pull(wait_ms=10_000)

        async def has_passed():
            return (await topic.send("POST", "/messages", {"message": ORDER}, own)).status == 201

        await until("the next step is published", has_passed, timeout=10)
        await topic.settle(ack=leases_of([job]))


async def test_chains_go_on_in_a_queue_that_due_jobs_have_filled_beyond_its_reserve(queue):
    retries = queue("retries")
    await retries.put(workQueue=True, retention={"messages": 40})
    for _ in range(4):
        await retries.publish(*[ORDER] * 25, delayMs=1500)
    await retries.until_stored(messages=100)
    await run_chains(retries, 25)
    await retries.until_stored(messages=100)
    added, _ = await retries.fill(ORDER, headers={"Use-Reserve": "retries/c"})
    assert added == 10


async def test_chains_go_on_when_their_topic_holds_twice_the_quota_of_their_token(queue):
    backlog = queue("late.jobs")
    await backlog.put(workQueue=True)
    await backlog.publish(*[ORDER] * 100)
    tasks = await as_tenant(backlog, 100_000)
    await run_chains(tasks, 20)
    added, _ = await tasks.fill(ORDER, headers={"Use-Reserve": "late.jobs/c"})
    assert added < 30


async def test_handlers_publish_into_an_empty_stage_when_theirs_holds_twice_the_quota_of_their_token(queue):
    backlog, headers = queue("behind.orders"), {"Use-Reserve": "behind.orders/c"}
    for each in (backlog, queue("behind.mails")):
        await each.put(workQueue=True)
    await backlog.publish(*[ORDER] * 100)
    orders = await as_tenant(backlog, 100_000)
    mails = orders.beside("behind.mails")
    assert await mails.fill(ORDER, headers=USE_RESERVE) == (0, "quota_exceeded")
    assert await mails.fill(ORDER, headers=headers) == (4, "quota_exceeded")
    await mails.finish(4)

    async def has_passed():
        return (await mails.send("POST", "/messages", {"message": ORDER}, headers)).status == 201

    await until("the next publish passes too", has_passed)


@pytest.mark.parametrize("timing", [{}, {"dueAt": "2020-01-01T00:00:00Z"}], ids=["now", "past"])
@pytest.mark.parametrize("limit", ["token", "topic"])
async def test_delayed_messages_keep_no_due_ones_out_of_their_stage(queue, limit, timing):
    family = f"later-{limit}-{len(timing)}"
    mails, headers = queue(f"{family}.mails"), {"Use-Reserve": f"{family}.orders/c"}
    await mails.put(workQueue=True)
    await mails.publish(*[ORDER] * (65 if limit == "topic" else 100), delayMs=HOUR_MS)
    if limit == "topic":
        await mails.put(workQueue=True, quotas={"storedBytes": 100_000})
        assert await mails.fill(ORDER, headers=headers, delayMs=HOUR_MS) == (0, "quota_exceeded")
    else:
        mails = await as_tenant(mails, 100_000)
    assert await mails.fill(ORDER, headers=headers, **timing) == (4, "quota_exceeded")
    await mails.finish(4)

    async def has_passed():
        return (await mails.send("POST", "/messages", {"message": ORDER, **timing}, headers)).status == 201

    await until("the next publish passes too", has_passed)


async def test_a_token_lends_half_a_reserve_to_delayed_writes_into_a_stage_that_has_reminders(queue):
    mails, headers = queue("reminded.mails"), {"Use-Reserve": "reminded.orders/c"}
    await mails.put(workQueue=True)
    await mails.publish(*[ORDER] * 100, delayMs=HOUR_MS)
    mails = await as_tenant(mails, 100_000)
    assert await mails.fill(ORDER, headers=headers, delayMs=HOUR_MS) == (12, "quota_exceeded")


async def test_writes_into_empty_stages_leave_a_chain_its_room_under_the_quota_of_their_token(queue):
    backlog = queue("wide.pages")
    await backlog.put(workQueue=True)
    await backlog.publish(*[ORDER] * 100)
    pages, headers = await as_tenant(backlog, 100_000), {"Use-Reserve": "wide.pages/c"}
    added = [(await pages.beside(f"wide.stage{number}").fill(ORDER, headers=headers))[0] for number in range(5)]
    assert added == [4] * 5
    assert await pages.fill(ORDER, headers=headers) == (12, "quota_exceeded")
    assert await pages.beside("wide.stage4").fill(ORDER, headers=headers) == (0, "quota_exceeded")


async def test_each_of_many_empty_stages_takes_a_job_until_their_token_has_used_up_its_overdrafts(queue):
    backlog = queue("many.orders")
    await backlog.put(workQueue=True)
    await backlog.publish(*[ORDER] * 100)
    orders, headers = await as_tenant(backlog, 100_000), {"Use-Reserve": "many.orders/c"}
    added = [(await orders.beside(f"many.stage{number}").fill(ORDER, headers=headers))[0] for number in range(90)]
    assert added == sorted(added, reverse=True)
    assert added.count(1) > 55
    assert added[-1] == 0
    assert 240_000 < sum(added) * 2000 < 255_000


@pytest.mark.parametrize("delay_ms", [0, HOUR_MS])
async def test_the_flood_of_another_token_neither_takes_nor_adds_to_the_room_of_a_chain(queue, delay_ms):
    backlog = queue(f"flood{delay_ms}.pages")
    await backlog.put(workQueue=True)
    await backlog.publish(*[ORDER] * 100)
    pages, headers = await as_tenant(backlog, 100_000), {"Use-Reserve": f"{backlog.name}/c"}
    await run_chains(pages, 1)
    await backlog.publish(*[ORDER] * 200, delayMs=delay_ms)
    await run_chains(pages, 30)
    await pages.fill(ORDER, headers=headers)
    await asyncio.sleep(STORED_MS / 1000)
    await pages.fill(ORDER, headers=headers)
    await backlog.publish(ORDER)
    await asyncio.sleep(STORED_MS / 1000)
    assert await pages.fill(ORDER, headers=headers) == (0, "quota_exceeded")


async def test_a_chain_takes_back_what_its_jobs_have_freed_under_the_quota_of_their_token(queue):
    backlog = queue("dip.pages")
    await backlog.put(workQueue=True)
    await backlog.publish(*[ORDER] * 150)
    pages = await as_tenant(backlog, 100_000)
    await run_chains(pages, 1)
    assert len(await pages.finish(50)) == 50
    await pages.until_stored(messages=100)
    await asyncio.sleep(STORED_MS / 1000)
    assert await pages.fill(ORDER, headers={"Use-Reserve": "dip.pages/c"}) == (50 + 12, "quota_exceeded")


async def test_redrives_give_a_growing_chain_no_further_room_under_the_quota_of_its_token(queue):
    backlog = queue("failing.pages")
    await backlog.put(workQueue=True)
    await backlog.publish(*[ORDER] * 150)
    pages, headers, added = await as_tenant(backlog, 100_000), {"Use-Reserve": "failing.pages/c"}, []
    await pages.fill(ORDER, headers=headers)
    for _ in range(2):
        assert await backlog.reject(50) == 50
        await asyncio.sleep(STORED_MS / 1000)
        added.append((await pages.fill(ORDER, headers=headers))[0])
        await backlog.call("POST", "/dead-letters:redrive", {})
        await asyncio.sleep(STORED_MS / 1000)
        added.append((await pages.fill(ORDER, headers=headers))[0])
    assert added == [50, 0, 0, 0]


async def test_forwards_whose_jobs_a_seek_brings_back_do_not_escape_the_limit(queue):
    loop = queue("loop")
    await loop.put(workQueue=True, retention={"messages": 8})
    await loop.fill(0)
    for _ in range(80):
        [job] = await loop.pull()
        await loop.forward(job, "loop", 1)
        await loop.call("POST", "/consumers/c/seek", {"to": "earliest"})
    assert (await loop.stored())["messages"] <= 4 * 8 + 2


async def test_the_refusal_of_a_full_work_queue_names_a_consumer_that_nobody_uses(queue):
    mails = queue("mails")
    await mails.put(workQueue=True, retention={"messages": 2})
    await mails.pull(consumer="forgotten")
    await mails.call("PUT", "/consumers/c", {})
    await mails.publish(1, 2)
    await mails.finish(2)
    assert "its consumer 'forgotten' has no workers" in await refusal_of(mails)


async def test_jobs_go_round_two_topics_that_earlier_stages_have_filled(queue):
    fetch, parse = queue("fetch"), queue("parse")
    for topic in (fetch, parse):
        await fill_from_outside(topic)
    [fetched], [parsed] = await fetch.pull(), await parse.pull()
    assert (await fetch.forward(fetched, "parse", "page")).status == 429
    assert (await parse.forward(parsed, "fetch", "link")).status == 200

    async def has_passed():
        return (await fetch.forward(fetched, "parse", "page")).status == 200

    await until("the first forward passes too", has_passed)


@pytest.mark.parametrize("value", ["yes", "a/", "a/b/c", "/b"])
async def test_a_claim_to_the_reserve_that_names_no_job_is_refused(queue, value):
    answer = await queue("claims").send("POST", "/messages", {"message": 1}, {"Use-Reserve": value})
    assert (answer.status, answer.body["code"]) == (400, "bad_request")


async def test_a_client_that_claims_the_reserve_for_everything_gets_no_more_than_the_reserve(queue):
    greedy = queue("greedy")
    await greedy.put(workQueue=True, retention={"messages": 40})
    assert await greedy.fill(1, headers={"Use-Reserve": "greedy/c"}) == (60, "topic_full")


@pytest.mark.parametrize("limit", ["retention", "quota", "token"])
async def test_a_waiting_unique_job_is_replaced_in_a_full_topic(queue, limit):
    topic = queue(f"unique-{limit}.jobs")
    settings = {"retention": {"retention": {"messages": 5}}, "quota": {"quotas": {"storedBytes": 20_000}}}
    await topic.put(workQueue=True, **settings.get(limit, {}))
    if limit == "token":
        topic = await as_tenant(topic, 20_000)
    await topic.call("POST", "/messages", {"message": "old" + ORDER, "uniqueKey": "k"})
    accepted, _ = await topic.fill(ORDER)
    await topic.call("POST", "/messages", {"message": "new" + ORDER, "uniqueKey": "k", "ifWaiting": "replace"})
    assert sorted(await topic.finish(accepted + 2)) == ["new" + ORDER] + [ORDER] * accepted


async def test_a_step_keeps_its_outcome_although_results_fill_the_limit_of_its_topic(queue):
    first, second = queue("steps.first"), queue("steps.second")
    await second.put(retention={"bytes": MIB})
    await second.publish(*range(20), keepOutcomeMs=HOUR_MS)
    for lease in leases_of(await second.pull(20)):
        await second.settle(complete=[{"id": lease, "result": "r" * 60_000}])
    assert await second.fill(0, keepOutcomeMs=HOUR_MS) == (0, "topic_full")

    [name] = await first.publish("whole", keepOutcomeMs=HOUR_MS)
    await forward_all(first, second.name, 1, "step")
    whole = await first.call("GET", f"/messages/{name}/steps")
    assert (whole["status"], whole["ended"]) == ("waiting", False)
    assert await second.finish(1) == ["step"]
    assert (await first.call("GET", f"/messages/{name}/steps"))["status"] == "acked"


async def test_a_few_dead_jobs_do_not_keep_the_outcomes_of_the_succeeded_ones_beside_them(queue):
    jobs = queue("stragglers")
    await jobs.put(workQueue=True, retention={"bytes": MIB})
    for _ in range(5):
        await jobs.publish(*range(200), keepOutcomeMs=1000)
        leases = leases_of(await jobs.pull(200))
        dead = leases[::50]
        await jobs.settle(ack=[each for each in leases if each not in dead], reject=[{"id": each} for each in dead])

    async def has_room():
        return (await jobs.stored())["outcomeBytes"] <= 20 * 512

    await until("only the twenty dead jobs count", has_room, timeout=30)
    assert len((await jobs.call("GET", "/dead-letters"))["deadLetters"]) == 20


async def test_deleting_outcomes_frees_them_in_a_topic_that_keeps_its_messages(queue):
    log = queue("log")
    await log.publish(*range(100), keepOutcomeMs=HOUR_MS)
    leases = leases_of(await log.pull(100))
    await log.settle(progress=[{"id": each, "progress": "p" * 200} for each in leases])
    await log.settle(ack=leases)
    assert (await log.stored())["outcomeBytes"] > 100 * 200
    await log.call("DELETE", "/outcomes")
    await log.until_stored(outcomeBytes=0, messages=100)


async def test_the_size_limit_of_a_topic_that_drops_its_oldest_messages_bounds_progress(queue):
    exports = queue("exports")
    await exports.put(retention={"bytes": MIB}, overflow="drop-oldest")
    for _ in range(8):
        await exports.publish(*range(400), keepOutcomeMs=HOUR_MS)
        leases = leases_of(await exports.pull(400))
        await exports.call(
            "POST", "/consumers/c/ack", {"progress": [{"id": each, "progress": "p" * 1000} for each in leases]}
        )
        await exports.settle(ack=leases)
    assert MIB // 2 < (await exports.stored())["outcomeBytes"] < 3 * MIB // 2


@pytest.mark.parametrize(("batch_count", "result_size"), [(2, 15_000), (26, 0)])
async def test_every_job_that_a_work_queue_has_accepted_keeps_a_last_progress_like_its_message(
    queue, batch_count, result_size
):
    tasks = queue(f"tasks-{result_size}")
    await tasks.put(workQueue=True, retention={"bytes": MIB}, keepOutcomeMs=HOUR_MS)
    for _ in range(batch_count):
        await tasks.publish(*["m" * 700] * 50)
    progress = "p" * 1000
    for _ in range(batch_count):
        leases = leases_of(jobs := await tasks.pull(50))
        await tasks.settle(progress=[{"id": each, "progress": progress} for each in leases])
        await tasks.settle(complete=[{"id": each, "result": "r" * result_size} for each in leases])
        shown = await tasks.call("GET", f"/messages/{jobs[-1]['id']}")
        assert (shown["status"], shown.get("progress")) == ("acked", progress)
    assert (await tasks.stored())["outcomeBytes"] > MIB


async def test_a_run_of_a_schedule_waits_for_room(queue):
    reports = queue("reports")
    await reports.put(workQueue=True, retention={"messages": 2})
    await reports.fill("earlier")
    planned = (await reports.call("PUT", "/schedules/nightly", {"everyMs": 1000, "message": "run"}))["nextRunAt"]

    async def refusal():
        return ((await reports.call("GET", "/schedules/nightly")).get("lastRun") or {}).get("error")

    assert await until("a run finds no room", refusal) == "topic_full"
    await reports.finish(2)
    [job] = await reports.pull(wait_ms=20_000)
    assert job["headers"]["falconq-scheduled-at"] == planned


async def test_expired_messages_leave_a_topic_that_has_no_limit(make_cluster, http, tmp_path):
    cluster, clock = make_cluster(count=1), FakedClock(tmp_path)
    cluster["n1"].start(**clock.environment)
    await cluster.wait_ready()
    results = Queue(http, cluster["n1"].url, "results")
    await results.put(retention="forever")
    await results.publish("for ever")
    await results.publish(*[ORDER] * 100, ttlMs=2000)
    seconds = count(0, 1)

    async def has_left():
        clock.set(f"+{min(next(seconds), 90)}")
        return (await results.stored())["messages"] == 1

    await until("the expired messages have left", has_left, timeout=30)
    assert await results.finish(10) == ["for ever"]


async def test_low_disks_refuse_new_work_and_store_what_accepted_work_needs(mounted, make_cluster, http):
    cluster = make_cluster(count=1, journal_segment_bytes=MIB, disk_low_bytes=16 * MIB)
    node = cluster["n1"]
    mounted(node.data, 128)
    cluster.start()
    await cluster.wait_ready()
    jobs = Queue(http, node.url, "jobs")
    await jobs.put(workQueue=True)
    await jobs.beside("mails").put(workQueue=True)
    [with_result, _] = await jobs.publish(1, 2, keepOutcomeMs=HOUR_MS)
    await jobs.call("POST", "/messages", {"message": "old", "uniqueKey": "k"})

    (node.data / "filler").write_bytes(bytes(shutil.disk_usage(node.data).free - 15 * MIB))

    async def is_low():
        return (await jobs.beside("probe").send("POST", "/messages", {"message": 0})).body.get("code") == "disk_low"

    await until("the disk is low", is_low)
    first, second = await jobs.pull(2)
    await jobs.settle(complete=[{"id": first["lease"]["id"], "result": "done"}])
    assert (await jobs.call("GET", f"/messages/{with_result}")).get("result") == "done"
    assert (await jobs.forward(second, "mails", ORDER)).status == 200
    await jobs.call("POST", "/messages", {"message": "new", "uniqueKey": "k", "ifWaiting": "replace"})
    assert await jobs.finish(10) == ["new"]
    assert await is_low()


async def refusal_of(topic, message="new"):
    answer = await topic.send("POST", "/messages", {"message": message})
    assert answer.status == 429, answer
    return answer.body["detail"]


async def test_a_refusal_names_the_limit_its_value_the_usage_and_the_remedy_that_fits(queue):
    rows = queue("rows")
    await rows.put(workQueue=True, retention={"messages": 100, "bytes": "256MiB"})
    assert await rows.fill("row", headers=USE_RESERVE) == (125, "topic_full")
    full = "topic 'rows' is full: it holds 125 messages, and its limit retention.messages is 100; "
    assert await refusal_of(rows) == f"{full}it has no workers, so start one, or raise the limit"

    # One dead letter is not what fills the queue.
    await rows.reject(1)
    await rows.pull()
    assert await refusal_of(rows) == f"{full}it has a backlog, so wait for its workers, or raise the limit"
    await rows.call("POST", "/consumers/c/pause", {})
    assert "it is paused, so resume it" in await refusal_of(rows)
    await rows.call("POST", "/consumers/c/resume", {})
    await rows.reject(100)
    assert "retry them with 'falconq job retry rows --status dead'" in await refusal_of(rows)


async def test_a_refusal_names_the_consumer_for_which_the_messages_stay(queue):
    events = queue("events")
    await events.put(workQueue=True, quotas={"storedBytes": 20_000})
    for name in ("c", "forgotten"):
        await events.call("PUT", f"/consumers/{name}", {})
    await events.finish((await events.fill(ORDER))[0])
    refusal = await refusal_of(events, ORDER)
    assert refusal.startswith("topic 'events' has used up its quota storedBytes, which is 20000: ")
    assert "its consumer 'forgotten' has no workers, so start one or delete the consumer" in refusal


async def test_a_full_log_says_what_frees_room_and_takes_messages_again_once_they_are_finished(queue):
    log = queue("unread")
    await log.put(retention={"bytes": "1MiB"})
    accepted_count, _ = await log.fill(50 * ORDER)
    assert "is 1048576; it has no consumers, so start a worker" in await refusal_of(log, 50 * ORDER)
    await log.finish(accepted_count)
    assert (await log.fill(50 * ORDER))[0] >= accepted_count


async def test_a_waiting_pull_with_a_quota_of_messages_in_flight_gets_a_whole_batch(queue, http, url):
    admin = queue("batches")
    await admin.put(workQueue=True)
    assert await admin.pull() == []
    body = {"name": "batches", "roles": ["consume:batches"], "quotas": {"inFlight": 100}}
    token = (await http.call("POST", f"{url}/v1/tokens", json=body, headers=admin.headers)).body["token"]
    worker = Queue(http, url, "batches", {"Authorization": f"Bearer {token}", "Pull-Id": secrets.token_hex(16)})
    pulling = asyncio.create_task(worker.pull(10, wait_ms=20_000))

    async def is_waiting():
        metrics = await http.call("GET", f"{url}/metrics", headers=admin.headers)
        return 'falconq_broker_waiting_polls{shard="shard-0"} 1.0' in str(metrics.body)

    await until("the pull waits", is_waiting)
    await admin.publish(*range(10))
    assert len(await pulling) == 10
