"""Handlers that publish into a full topic of another shard, with real nodes and real workers."""

import threading
import time
from collections import Counter
from contextlib import contextmanager

import pytest
import urllib3

from falconq_cluster.client import Client, NewMessage
from falconq_cluster.server.broker.topic_counts import OTHER_TOPICS
from falconq_cluster.server.shards.wait_reports import REPORT_GAP_MS
from tests.cluster.support.shards import started_shards
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

ADMIN = "the-admin-token-of-these-tests"
QUEUE = {"workQueue": True, "fairness": "key"}
LIMIT = {"retention": {"messages": 8}}


@pytest.fixture(scope="module")
def shards(tmp_path_factory):
    started = started_shards(tmp_path_factory.mktemp("shards"), 1, 1, 1, is_open=False, admin_token=ADMIN)
    yield started
    started.close()


@pytest.fixture
def client(shards):
    with Client(shards.node().url, token=ADMIN, timeout_s=DEADLINE_SECONDS) as made:
        yield made


def declare(client, topic, shard, settings):
    client.place_family(topic, f"shard-{shard}")
    client.put_topic(topic, settings)
    client.put_consumer(topic, "c")


@contextmanager
def working(client, handlers):
    """Runs a worker of two threads for each topic."""
    workers = [client.worker(topic, "c", concurrency=2) for topic in handlers]
    for worker, handler in zip(workers, handlers.values(), strict=True):
        worker.handler(handler)
    threads = [threading.Thread(target=each.run) for each in workers]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        for each in workers:
            each.stop()
        for thread in threads:
            thread.join()


def publish_as_job(url, topic, source, message=2, token=ADMIN):
    """Returns whether the topic has accepted a message that may use the reserve."""
    headers = {"Use-Reserve": source, "Authorization": f"Bearer {token}"}
    response = urllib3.request("POST", f"{url}/v1/topics/{topic}/messages", json={"message": message}, headers=headers)
    assert response.status in (201, 429)
    return response.status == 201


def fill(url, topic):
    """Fills the topic and its reserve, and returns the number of messages."""
    return next(count for count in range(100) if not publish_as_job(url, topic, "true"))


@pytest.mark.rule("P34")
def test_a_key_that_is_paused_in_another_shard_holds_back_no_other_key_in_an_earlier_stage(client):
    declare(client, "imports", 0, QUEUE)
    declare(client, "checks", 1, QUEUE | LIMIT | {"maxInFlightPerKey": 1})
    declare(client, "syncs", 2, QUEUE | LIMIT)
    client.put_topic("imports", {"maxInFlightPerKey": 1})
    client.pause("syncs", partition_key="acme", for_ms="1h")
    client.publish_batch("imports", [NewMessage(0, partition_key="acme")] * 40)
    ended = Counter()
    handlers = {
        "imports": lambda job: client.publish("checks", 0, partition_key=job.partition_key) and None,
        "checks": lambda job: client.publish("syncs", 0, partition_key=job.partition_key) and None,
        "syncs": lambda job: ended.update([job.partition_key]),
    }
    with working(client, handlers):
        stages = ("checks", "syncs")
        wait_for("the paused key fills both stages", lambda: min(client.topic(t).stored_count for t in stages) >= 10)
        client.publish_batch("imports", [NewMessage(0, partition_key="birch")] * 10)
        wait_for("the other key's jobs have ended", lambda: ended["birch"] == 10)
        assert not ended["acme"]
        client.resume("syncs", partition_key="acme")
        wait_for("the paused key's jobs have ended", lambda: ended["acme"] == 40)
    assert [client.consumer(topic, "c").failed for topic in handlers] == [0, 0, 0]


@pytest.mark.rule("P29")
@pytest.mark.parametrize("homes", [(0, 1), (0, 1, 2), (0, 0, 1, 1)], ids=len)
def test_full_topics_that_wait_for_each_other_across_shards_get_their_work_done(shards, client, homes):
    def pass_on(job, target):
        if job.message:
            client.publish(target, job.message - 1)
        else:
            ended.append(job.id)

    topics, ended = [f"circle{len(homes)}-{number}" for number in range(len(homes))], []
    for topic, shard in zip(topics, homes, strict=True):
        declare(client, topic, shard, {"workQueue": True, **LIMIT})
    count = sum(fill(shards.node().url, topic) for topic in topics)
    targets = dict(zip(topics, [*topics[1:], topics[0]], strict=True))
    with working(client, {topic: lambda job, to=to: pass_on(job, to) for topic, to in targets.items()}):
        wait_for("all jobs have ended", lambda: len(ended) == count)
    assert [client.consumer(topic, "c").failed for topic in topics] == [0] * len(topics)


@pytest.mark.rule("P29")
@pytest.mark.parametrize("shard", [0, 1])
def test_a_topic_that_has_room_again_no_longer_gets_the_room_of_a_circle(shards, client, shard):
    def is_circle():
        return not publish_as_job(url, side, f"{first}/c") and publish_as_job(url, first, f"{side}/c")

    def is_refused_after_a_purge():
        """Each try renews the wait, so that it never ends merely by its age."""
        client.purge_topic(first)
        for topic in (first, side):
            fill(url, topic)
        wait_for("the two topics form a circle", is_circle)
        client.purge_topic(side)
        time.sleep(4 * REPORT_GAP_MS / 1000)
        return not publish_as_job(url, first, f"{side}/c")

    url, first, side = shards.node().url, f"first{shard}", f"side{shard}"
    declare(client, first, 0, QUEUE | LIMIT)
    declare(client, side, shard, QUEUE | LIMIT)
    wait_for("the full topic refuses the jobs of the one with room", is_refused_after_a_purge)


@pytest.mark.rule("P29")
def test_a_circle_from_another_shard_moves_beyond_a_tokens_reserve_and_leaves_this_shards_jobs_room(shards, client):
    def accepted_count(topic, source):
        return next(count for count in range(100) if not publish_as_job(url, topic, source, "x" * 2000, token))

    url = shards.node().url
    for topic, shard in (("shop-a", 0), ("shop-b", 0), ("shop-c", 1)):
        declare(client, topic, shard, QUEUE)
    token = client.create_token("shop", ["publish:shop*", "consume:shop*"], quotas={"storedBytes": 40_000}).token
    client.put_topic("shop-c", LIMIT)
    fill(url, "shop-c")
    client.publish_batch("shop-a", ["x" * 2000] * 40)
    assert not publish_as_job(url, "shop-c", "shop-a/c")
    wait_for("the two topics form a circle", lambda: accepted_count("shop-a", "shop-c/c"))
    assert accepted_count("shop-b", "shop-a/c") == 2


@pytest.mark.rule("P29")
def test_a_job_of_another_shard_reaches_an_empty_stage_while_the_first_stage_exceeds_the_tokens_quota(shards, client):
    for topic, shard in (("line-a", 0), ("line-b", 1), ("line-c", 0)):
        declare(client, topic, shard, QUEUE)
    token = client.create_token("line", ["publish:line*", "consume:line*"], quotas={"storedBytes": 40_000}).token
    client.publish_batch("line-a", ["x" * 2000] * 60)
    accepted = [publish_as_job(shards.node().url, "line-c", "line-b/c", "x" * 2000, token) for _ in range(3)]
    assert accepted == [True, True, False]


@pytest.mark.rule("P29")
def test_a_consumer_shows_its_wait_for_another_shard_and_only_that_shard_counts_it(shards, client):
    def get(shard, path):
        return urllib3.request("GET", shards.node(shard).url + path, headers={"Authorization": f"Bearer {ADMIN}"})

    def shown():
        assert not publish_as_job(shards.node().url, "mails", "orders/c")
        report = get("shard-1", "/v1/cluster/consumers?topic=orders").json()
        return [each["waitingForRoom"]["topic"] for each in report["consumers"] if each.get("waitingForRoom")]

    def counted(shard):
        lines = get(shard, "/metrics").data.decode().splitlines()
        return {
            line.split('topic="')[1].split('"')[0] for line in lines if line.startswith("falconq_waiting_for_room{")
        }

    declare(client, "orders", 1, QUEUE)
    declare(client, "mails", 2, QUEUE | LIMIT)
    fill(shards.node().url, "mails")
    wait_for("the consumer shows its wait", lambda: shown() == ["mails"])
    assert "mails" in counted("shard-2")
    assert not counted("shard-1") & {"mails", OTHER_TOPICS}
