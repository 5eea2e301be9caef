"""A work queue on a real node: it stays one, and drops no unfinished or failed job."""

import asyncio
from itertools import product

import pytest

from falconq_cluster.client import Client
from falconq_cluster.server.gateway.parsing.topic_settings import SETTINGS
from tests.cluster.support.clients import Http
from tests.cluster.support.faketime import FakedClock
from tests.cluster.support.queues import Queue
from tests.cluster.support.releases import earlier_release
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, until
from tests.history import RELEASE_0_5_0

MIB, DAY_MS = 1 << 20, 86_400_000
JOB = "x" * 10_000
ACKED = {"acked": True}


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node")) as node:
        yield node.url


async def until_expired(topic, consumer):
    async def has_expired():
        return (await topic.send("GET", f"/consumers/{consumer}")).status == 404

    await until(f"{consumer} has expired", has_expired)


async def test_a_work_queue_stays_one_when_a_size_replaces_its_limits(http, url):
    jobs = Queue(http, url, "changed")
    await jobs.put(workQueue=True, retention="1MiB")
    await jobs.call("PATCH", "", {"retention": "acked,1d"})
    shown = await jobs.call("PATCH", "", {"retention": "2MiB"})
    assert (shown.get("workQueue"), shown["overflow"]) == (True, "reject")
    assert shown["retention"] == {"bytes": 2 * MIB, "acked": True}
    assert not shown.get("warnings")
    await jobs.publish(1, 2, 3)
    await jobs.finish(3)
    await jobs.until_stored(messages=0)


async def test_dead_letters_are_never_dropped_and_count_toward_the_limit_of_their_queue(http, url):
    jobs = Queue(http, url, "failing")
    await jobs.put(workQueue=True, retention="2MiB")
    await jobs.publish(JOB)
    dead_count = await jobs.reject(1)
    # The checklist of an earlier release gave them a limit of their own.
    await jobs.beside("failing.dead").call("PATCH", "", {"retention": "14d,1MiB"})
    for _ in range(3):
        await jobs.fill(JOB)
        while rejected := await jobs.reject(100):
            dead_count += rejected
        await jobs.until_stored(messages=0)
    assert MIB < dead_count * len(JOB) <= 2 * MIB

    refused = await jobs.send("POST", "/messages", {"message": JOB})
    assert refused.body["code"] == "topic_full"
    assert "dead jobs" in refused.body["detail"]
    assert (await jobs.stored())["fill"] > 0.99

    retried_count = 0
    while retried_count < dead_count:
        await jobs.call("POST", "/dead-letters:redrive", {})
        retried_count += len(await jobs.finish(100))
    assert retried_count == dead_count


async def test_a_dead_letter_that_its_owner_lets_go_is_counted(http, url):
    jobs = Queue(http, url, "lossy")
    await jobs.put(workQueue=True)
    await jobs.publish(*range(10))
    await jobs.reject(10)
    await jobs.beside("lossy.dead").put(retention={"messages": 4}, overflow="drop-oldest")
    await jobs.until_stored(lostDeadLetters=6)


async def test_dead_letters_that_their_own_worker_has_handled_do_not_fill_the_queue(http, url):
    jobs, letters = Queue(http, url, "handled"), Queue(http, url, "handled.dead")
    await jobs.put(workQueue=True, retention={"messages": 5})
    for number in range(1, 4):
        await jobs.publish(*range(5))
        await jobs.reject(5)
        await letters.until_stored(messages=5 * number)
        assert (await jobs.send("POST", "/messages", {"message": 5})).status == 429
        assert len(await letters.finish(5)) == 5
        await jobs.until_stored(messages=0)


async def test_a_size_limit_drops_no_dead_letter_and_the_response_says_so(http, url):
    jobs, letters = Queue(http, url, "endless"), Queue(http, url, "endless.dead")
    await jobs.put(workQueue=True)
    shown = await letters.put(retention={"messages": 2})
    assert (shown["overflow"], len(shown["warnings"])) == ("reject", 1)
    await jobs.publish(*range(5))
    await jobs.reject(5)
    assert await letters.finish(5) == list(range(5))


async def test_a_mistyped_consumer_gets_no_job_of_a_work_queue(http, url):
    jobs = Queue(http, url, "mistyped")
    await jobs.put(workQueue=True)
    await jobs.pull(1, "sender")
    await jobs.publish(*range(5))
    assert (await jobs.send("POST", "/consumers/sendr/pull", {})).body["code"] == "consumer_not_found"
    assert await jobs.finish(5, "sender") == list(range(5))
    await jobs.until_stored(messages=0)


async def test_a_program_that_sends_back_all_settings_can_change_the_overflow(http, url):
    jobs = Queue(http, url, "copied")
    shown = await jobs.put(workQueue=True)
    settings = {name: shown[name] for name in SETTINGS if name in shown}
    changed = await jobs.put(**settings | {"overflow": "drop-oldest"})
    assert (changed.get("workQueue"), changed["overflow"]) == (None, "drop-oldest")


async def test_a_topic_keeps_outcomes_by_default_unless_a_publish_says_otherwise(http, url):
    jobs = Queue(http, url, "kept")
    assert (await jobs.put(workQueue=True, keepOutcomeMs="1h"))["keepOutcomeMs"] == 3_600_000
    single = (await jobs.call("POST", "/messages", {"message": 1}))["id"]
    [batched], [brief] = await jobs.publish(2), await jobs.publish(3, keepOutcomeMs=1000)
    await jobs.finish(3)

    async def is_forgotten():
        return (await jobs.send("GET", f"/messages/{brief}")).status == 404

    await until("the outcome with its own time is forgotten", is_forgotten)
    for name in (single, batched):
        assert (await jobs.call("GET", f"/messages/{name}"))["status"] == "acked"


async def test_after_an_idle_week_each_consumer_goes_on_and_the_dead_letters_are_there(make_cluster, http, tmp_path):
    cluster, clock = make_cluster(count=1), FakedClock(tmp_path)
    cluster["n1"].start(**clock.environment)
    await cluster.wait_ready()
    topics = [Queue(http, cluster["n1"].url, name) for name in ("queue", "acked")]
    for topic, settings in zip(
        topics, ({"workQueue": True}, {"retention": ACKED, "overflow": "drop-oldest"}), strict=True
    ):
        await topic.put(**settings)
        for consumer in ("mailer", "billing"):
            await topic.call("PUT", f"/consumers/{consumer}", {})
        await topic.publish(*range(10))
        await topic.finish(7, "mailer")
        await topic.finish(1, "billing")
        await topic.reject(1, "billing")
    witness = topics[0].beside("witness")
    await witness.put()
    await witness.call("PUT", "/consumers/c", {"expireAfterMs": 7 * DAY_MS})

    await clock.jump(cluster["n1"], "+8d")
    await until_expired(witness, "c")
    for topic in topics:
        assert await topic.finish(10, "mailer") == [7, 8, 9]
    # The return of one consumer is no reason for the other to expire either.
    await witness.call("PUT", "/consumers/brief", {"expireAfterMs": 600_000})
    await clock.jump(cluster["n1"], "+193h")
    await until_expired(witness, "brief")
    for topic in topics:
        assert await topic.finish(10, "billing") == list(range(2, 10))
        assert (await topic.call("GET"))["deadLetters"] == 1


OLD_FORMS = {
    "word": {"workQueue": True, "retention": {"messages": 5}},
    "spelled-out": {"retention": ACKED | {"messages": 5}, "overflow": "reject"},
    "dropping": {"retention": ACKED | {"messages": 5}},
    "aging": {"workQueue": True, "retention": {"ms": DAY_MS, "messages": 5}},
}


async def test_each_form_of_a_work_queue_that_an_earlier_release_has_stored_keeps_its_jobs(make_cluster, tmp_path):
    cluster = make_cluster(count=1)
    node = cluster["n1"]
    node.start(**earlier_release(RELEASE_0_5_0, tmp_path).environment)
    async with Http(is_checked=False) as cluster.http:
        await cluster.wait_ready()
        topics = [Queue(cluster.http, node.url, name) for name in OLD_FORMS]
        before = [await topic.put(**OLD_FORMS[topic.name]) for topic in topics]
        for topic in topics:
            await topic.publish(*range(5))
            await topic.reject(2)

        assert await asyncio.to_thread(node.terminate) == 0
        node.start()
        await cluster.wait_ready()
        for topic, old in zip(topics, before, strict=True):
            is_work_queue = old["overflow"] == "reject"

            async def is_converted(topic=topic, is_work_queue=is_work_queue):
                letters = await topic.beside(f"{topic.name}.dead").call("GET")
                is_marked = (await topic.call("GET")).get("workQueue", False)
                return (letters["overflow"], is_marked) == ("reject", is_work_queue)

            await until(f"{topic.name} and its dead letters are converted", is_converted)
            shown = await topic.call("GET")
            assert (shown["retention"], shown["overflow"], shown["deadLetters"]) == (
                old["retention"],
                old["overflow"],
                2,
            )
            await topic.until_stored(messages=3)
            assert (await topic.send("POST", "/messages", {"message": 5})).status == (429 if is_work_queue else 201)
            assert (await topic.finish(10))[:3] == [2, 3, 4]
            await topic.until_stored(messages=0)


CHANGES = (
    {"workQueue": True},
    {"workQueue": True, "retention": "2GB"},
    {"overflow": "drop-oldest", "retention": "3GB"},
    *({"retention": each} for each in ("1GB", "1d", "2d,4GB", "forever", "acked,3d", {"messages": 5, "acked": False})),
)


@pytest.mark.usefixtures("client_for_any_release")
async def test_changes_to_a_work_queue_give_the_limits_that_they_gave_in_0_5_0(make_cluster, tmp_path, url):
    cluster = make_cluster(count=1)
    cluster["n1"].start(**earlier_release(RELEASE_0_5_0, tmp_path).environment)
    with Client(cluster["n1"].url, timeout_s=DEADLINE_SECONDS) as old, Client(url, timeout_s=DEADLINE_SECONDS) as new:
        for number, changes in enumerate(product(CHANGES, ({"workQueue": True}, {"retention": "1GB"}))):
            put, applied, is_work_queue = f"put-{number}", f"applied-{number}", False
            for change in ({"workQueue": True, "retention": "7d,5GB"}, *changes):
                wanted = old.put_topic(put, change).settings
                if is_work_queue and change == {"retention": "1GB"}:
                    wanted["retention"] |= ACKED  # Without it, finished jobs filled the queue for ever.
                is_work_queue = (is_work_queue or "workQueue" in change) and "acked" in wanted["retention"]
                new.apply(declared := {"topics": {applied: change}})
                assert not new.apply(declared), changes
                for found in (new.put_topic(put, change).settings, new.topic(applied).settings):
                    assert (found["retention"], found["overflow"]) == (wanted["retention"], wanted["overflow"]), changes
                    assert found.get("workQueue", False) == is_work_queue, changes
