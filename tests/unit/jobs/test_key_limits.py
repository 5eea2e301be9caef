"""A key's own limit and rate, as clients and commands set and see them."""

import pytest

from falconq_cluster.client import AsyncClient, KeyLimit, NewMessage, Queue
from falconq_cluster.client.errors import BadRequest, TopicNotFound
from falconq_cluster.common.units import format_rate, parse_rate
from tests.cluster.support.harness import Cluster
from tests.cluster.support.waiting import wait_for

HOURLY = {"messages": 1, "perMs": 3_600_000}


def publish(client, key, count):
    return [each.id for each in client.publish_batch("t", [NewMessage(n, partition_key=key) for n in range(count)])]


def pull(client, **options):
    return client.pull("t", "c", count=50, **options)


def keys(client):
    return {each.partition_key: each for each in client.keys("t", "c").keys}


@pytest.fixture
def falconq(url):
    def run(*arguments, code=0):
        done = Cluster.cli(*map(str, arguments), "--url", url)
        assert done.returncode == code, done
        return done

    return run


def test_each_call_replaces_a_keys_limits_and_leaves_the_topics_settings(client):
    key, before = "a/../b?c=d&é", client.topic("t")
    assert client.key_limit("t", key) is None
    assert client.limit_key("t", key, max_in_flight=20, rate="1/h") == KeyLimit(key, 20, HOURLY)
    assert client.key_limit("t", key) == KeyLimit(key, 20, HOURLY)
    client.limit_key("t", key, rate={"messages": 1, "perMs": "1h"})
    assert client.key_limits("t").limits == [KeyLimit(key, None, HOURLY)]
    after = client.topic("t")
    assert (after.key_limit_count, after.settings, after.version) == (1, before.settings, before.version)
    assert client.limit_key("t", key) == KeyLimit(key)
    assert (client.key_limits("t").limits, client.topic("t").key_limit_count) == ([], 0)


def test_pages_have_each_key_of_their_topic_once(client):
    client.limit_key("other", "stranger", max_in_flight=1)
    for number in range(6):
        client.limit_key("t", number, max_in_flight=number + 1)
    first = client.key_limits("t", count=3)
    last = client.key_limits("t", count=3, after=first.next)
    assert last.next is None
    assert sorted((each.partition_key, each.max_in_flight) for each in first.limits + last.limits) == [
        (str(number), number + 1) for number in range(6)
    ]
    with pytest.raises(BadRequest):
        client.key_limits("t", after="acme")


@pytest.mark.parametrize("limits", [{"max_in_flight": 0}, {"rate": "fast"}, {"rate": "0/s"}, {"rate": "1/40d"}])
def test_invalid_limits_are_refused_and_create_no_topic(client, limits):
    with pytest.raises(BadRequest):
        client.limit_key("new", "acme", **limits)
    with pytest.raises(TopicNotFound):
        client.key_limits("new")


async def test_a_queue_limits_a_key_before_its_first_job_and_becomes_a_work_queue(url):
    queue = Queue("syncs", int, partition_key=lambda _: "acme")
    async with AsyncClient(url) as client:
        await queue.limit_key(client, "acme", max_in_flight=2)
        assert (await client.topic("syncs")).settings["workQueue"]
        await queue.publish_batch(client, range(5))
        assert len(await client.pull("syncs", count=5)) == 2


def test_a_limit_outlasts_a_seek_a_purge_and_its_consumer_but_not_its_topic(client):
    client.limit_key("t", "acme", max_in_flight=2)
    publish(client, "acme", 5)
    assert len(pull(client)) == 2
    client.seek("t", "c", "earliest")
    assert len(pull(client)) == 2
    client.purge_topic("t")
    client.delete_consumer("t", "c")
    publish(client, "acme", 5)
    assert len(pull(client)) == 2
    client.delete_topic("t")
    publish(client, "acme", 5)
    assert (len(pull(client)), client.key_limits("t").limits) == (5, [])


def test_every_view_agrees_that_retries_leave_their_places(client):
    client.put_topic("t", {"maxInFlightPerKey": 2})
    ids = publish(client, "acme", 4)
    for job in pull(client):
        job.nack()
    key, consumer = keys(client)["acme"], client.consumer("t", "c")
    assert (key.in_flight, key.retrying, key.waiting, key.waits_for) == (0, 2, 2, "turn")
    assert (consumer.in_flight, consumer.returned) == (0, 2)
    assert client.job("t", ids[2], consumer="c").waits_for == "turn"
    assert [job.message for job in pull(client)] == [2, 3]


def test_a_keys_own_limit_and_rate_are_named_as_what_its_jobs_wait_for(client, falconq):
    client.limit_key("t", "acme", max_in_flight=2)
    client.limit_key("t", "birch", rate="1/h")
    ids = [publish(client, key, 3)[-1] for key in ("acme", "birch")]
    assert sorted(job.partition_key for job in pull(client)) == ["acme", "acme", "birch"]
    assert [client.job("t", each, consumer="c").waits_for for each in ids] == ["key_limit", "key_rate"]
    assert [line.split() for line in falconq("consumer", "keys", "t").stdout.splitlines()[1:]] == [
        ["birch", "0", "2", "0", "0", "1", "1/h", "key_rate"],
        ["acme", "0", "1", "0", "0", "2", "2", "key_limit"],
    ]


@pytest.mark.parametrize(
    ("limits", "reason"), [({"max_in_flight": 1}, "key_limit"), ({"rate": "2/h,burst=2"}, "key_rate")]
)
def test_a_due_retry_names_the_limit_that_it_waits_for(client, limits, reason):
    client.limit_key("t", "acme", **limits)
    first, _ = publish(client, "acme", 2)
    client.pull("t", "c")[0].nack()
    assert len(pull(client)) == 1
    assert keys(client)["acme"].waits_for == "retry"
    client.retry_jobs("t", "c", [first])
    wait_for(
        "the key's retry is due", lambda: not pull(client) and keys(client)["acme"].waits_for == reason, timeout=10
    )
    assert client.job("t", first, consumer="c").waits_for == reason
    assert keys(client)["acme"].in_flight == 1


def test_commands_set_list_and_remove_limits(client, falconq):
    falconq("limit", "set", "t", "birch", "--rate", "100/min,burst=5")
    falconq("limit", "set", "t", "acme", "--max-in-flight", 20)
    rows = [line.split() for line in falconq("limit", "list", "t").stdout.splitlines()[1:]]
    assert rows == [["acme", "20"], ["birch", "100/min,burst=5"]]
    falconq("limit", "set", "t", "acme", code=2)
    falconq("limit", "set", "mistyped", "acme", "--rate", "1/s", code=65)
    falconq("limit", "remove", "t", "birch")
    assert client.key_limits("t").limits == [KeyLimit("acme", 20)]
    assert [each.name for each in client.topics()] == ["t"]


@pytest.mark.parametrize("text", ["20/s", "100/min,burst=5", "5/10s", "1/90min", "3/250ms", "7/31d"])
def test_a_rate_is_shown_as_it_is_written(text):
    assert format_rate(parse_rate(text)) == text
