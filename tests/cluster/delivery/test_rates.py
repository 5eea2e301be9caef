"""Delivery rates on real nodes: every way to receive keeps them, and a limited consumer says so."""

import asyncio
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import islice

import pytest
from kombu import Connection

import falconq_cluster.celery  # noqa: F401 (registers falconq://)
from falconq_cluster.client import Client, NewMessage
from falconq_cluster.client.errors import BadRequest, UnknownField
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.relay import cut_at, relay
from tests.cluster.support.single import single_node
from tests.cluster.support.sqs import Queue, sqs_address, sqs_client, sqs_url
from tests.cluster.support.timed_scenarios import limited_deliveries, most_within, ms_of
from tests.cluster.support.waiting import DEADLINE_SECONDS, stays, wait_for

DAILY = {"messages": 1, "perMs": 86_400_000}
QUICK = {"messages": 10, "perMs": 1000}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("rates"), sqs_address=sqs_address()) as started:
        yield started


@pytest.fixture
def client(node):
    with Client(node.url) as client:
        yield client


def bodies(messages):
    return [each.message for each in messages]


async def test_a_limited_pull_is_empty_with_a_reason_and_its_long_poll_writes_nothing(node, client):
    published = client.publish_batch("slow", ["a", "b", NewMessage("urgent", priority="high")])
    assert client.put_consumer("slow", "c", {"rate": DAILY}).rate == DAILY
    [first] = client.pull("slow", "c", count=10)
    assert first.message == "urgent"
    first.nack(delay_ms=0)
    async with Http() as http:
        refused = await http.call("POST", f"{node.url}/v1/topics/slow/consumers/c/pull")
    assert (refused.status, refused.headers["FalconQ-Reason"]) == (204, "rate_limited")
    assert client.job("slow", published[0].id).waits_for == "rate"
    assert client.consumer("slow", "c").in_flight == 0
    with Client(node.url) as other, ThreadPoolExecutor() as pool:
        assert not client.pull("slow", "c", wait_ms=1000)  # Meanwhile the leader stores the message for its retry.
        poll, index = pool.submit(other.pull, "slow", "c", count=10, wait_ms=20_000), client.cluster().applied_index

        async def is_quiet():
            return client.cluster().applied_index <= index + 1 and not poll.done()

        await stays("the log is quiet", is_quiet, seconds=0.5)
        assert client.put_consumer("slow", "c", {"rate": None}).rate is None
        assert bodies(await asyncio.wrap_future(poll)) == ["urgent", "a", "b"]


def test_long_polls_wake_for_each_allowed_delivery(client):
    client.publish_batch("spaced", list(range(8)))
    client.put_consumer("spaced", "c", {"rate": QUICK, "leaseMs": 60_000})
    pulls = [client.pull("spaced", "c", count=10, wait_ms=20_000) for _ in range(8)]
    assert [bodies(each) for each in pulls] == [[number] for number in range(8)]
    assert most_within([ms_of(each.lease.expires_at) for [each] in pulls], 300) <= 4


def test_an_exhausted_key_delays_no_other(client):
    client.publish_batch("keyed", [NewMessage(n, partition_key="flood") for n in range(500)])
    client.put_consumer("keyed", "c", {"ratePerKey": DAILY | {"burst": 2}})
    assert bodies(client.pull("keyed", "c", count=10, wait_ms=20_000)) == [0, 1]
    client.publish("keyed", "quiet", partition_key="quiet")
    assert bodies(client.pull("keyed", "c", count=10, wait_ms=20_000)) == ["quiet"]
    [key] = client.keys("keyed", "c", fresh=True).keys
    assert (key.partition_key, key.waiting, key.waits_for) == ("flood", 498, "key_rate")
    client.put_consumer("keyed", "c", {"ratePerKey": QUICK})
    assert [bodies(client.pull("keyed", "c", count=10, wait_ms=20_000)) for _ in range(3)] == [[2], [3], [4]]


@pytest.mark.parametrize("setting", ["rate", "ratePerKey"])
@pytest.mark.parametrize(("burst", "received"), [(1, []), (2, ["a"])])
def test_the_retry_of_a_pull_whose_response_was_lost_counts_against_the_rate(node, client, setting, burst, received):
    topic = f"lost-{setting}-{burst}"
    client.publish_batch(topic, ["a", "b"])
    client.put_consumer(topic, "c", {setting: DAILY | {"burst": burst}, "leaseMs": 600_000})
    with relay(node.http_port) as proxy, Client(proxy.url, timeout_s=DEADLINE_SECONDS) as behind:
        proxy.actions.append(cut_at(b"expiresAt"))
        messages = list(behind.pull(topic, "c"))
        assert b"Pull-Retry" in proxy.heads[1]
    assert bodies(messages) == received
    assert not client.pull(topic, "c")
    client.put_consumer(topic, "c", {setting: None})
    while len(messages) < 2:
        [message] = client.pull(topic, "c", wait_ms=20_000)
        messages.append(message)
    assert sorted((each.message, each.delivery_count) for each in messages) == [("a", 1), ("b", 1)]


def test_consume_and_streams_keep_the_rate(client):
    client.publish_batch("ways", list(range(5)))
    for name in ("consumes", "streams"):
        client.put_consumer("ways", name, {"rate": QUICK})
    found = [bodies(client.consume("ways", "consumes", count=10, wait_ms=20_000).messages) for _ in range(3)]
    assert found == [[0], [1], [2]]
    with closing(client.events("ways", "streams")) as stream:
        times_ms = [ms_of(each.lease.expires_at) for each in islice(stream, 5)]
    assert most_within(times_ms, 200) <= 3


def test_sqs_and_celery_keep_the_rate(node, client):
    queue = Queue(sqs_client(sqs_url(node)))
    client.put_consumer(queue.name, "sqs", {"rate": DAILY | {"burst": 2}})
    queue.set(VisibilityTimeout=600)
    for body in "abc":
        queue.send(body)
    assert (queue.bodies(), queue.bodies(), queue.counts()) == (["a", "b"], [], (1, 2, 0))
    with Connection(node.url.replace("http", "falconq")) as connection, connection.SimpleQueue("tasks") as tasks:
        client.put_consumer("tasks", "celery", {"rate": DAILY})
        tasks.put("first")
        tasks.put("second")
        assert tasks.get(timeout=30).payload == "first"
        with pytest.raises(tasks.Empty):
            tasks.get(timeout=0.2)


def test_the_command_line_sets_rates_and_shows_a_limited_consumer(node, client):
    def falconq(*words, typed=""):
        done = Cluster.cli(*words, "--url", node.url, typed=typed)
        assert done.returncode == 0, done.stderr
        return done.stdout

    client.publish_batch("typed", list(range(50)))
    falconq("consumer", "set", "typed", "c", "rate=1/h", "ratePerKey=5/10s,burst=20")
    found = client.consumer("typed", "c")
    assert (found.rate, found.rate_per_key) == (
        {"messages": 1, "perMs": 3_600_000},
        {"messages": 5, "perMs": 10_000, "burst": 20},
    )
    file = "topics: {typed: {consumers: {c: {rate: 1/1h, ratePerKey: {messages: 5, perMs: 10s, burst: 20}}}}}"
    assert falconq("apply", "-f", "-", "--dry-run", typed=file) == "no changes\n"
    client.pull("typed", "c", wait_ms=20_000, lease_ms=600_000)
    wait_for("it is shown as limited", lambda: "rate limited" in falconq("consumer", "show", "typed", "c"))


def test_a_topic_file_and_the_command_line_set_a_batch_size_with_which_a_pull_counts_once(node, client):
    def falconq(*words, typed=""):
        done = Cluster.cli(*words, "--url", node.url, typed=typed)
        assert done.returncode == 0, done.stderr
        return done.stdout

    file = "topics: {chunks: {maxInFlightPerKey: 2, consumer: {rate: 1/1h, batchSize: 64}}}"
    falconq("apply", "-f", "-", "--yes", typed=file)
    assert client.consumer("chunks").batch_size == 64
    assert falconq("apply", "-f", "-", "--dry-run", typed=file) == "no changes\n"
    falconq("consumer", "set", "chunks", "batchSize=5")
    assert re.search(r"batch ?size\W+5\b", falconq("consumer", "show", "chunks"), re.IGNORECASE)
    client.publish_batch("chunks", [NewMessage(number, partition_key="ab"[number % 2]) for number in range(20)])
    assert bodies(client.pull("chunks", count=20)) == [0, 2, 4, 6, 8]
    assert client.pull("chunks", count=20) == []


@pytest.mark.parametrize(
    "rate",
    [{"messages": 0, "perMs": 1}, {"messages": 1}, {"messages": 1, "perMs": 10**13}, QUICK | {"burst": 0}, "1/x"],
    ids=str,
)
def test_a_bad_rate_is_refused_and_creates_no_consumer(client, rate):
    client.put_topic("refused")
    with pytest.raises((BadRequest, UnknownField)):
        client.put_consumer("refused", "c", {"rate": rate})
    assert client.consumers("refused") == []


async def test_the_rate_holds_over_all_nodes_and_across_a_killed_leader(cluster):
    rate = {"messages": 50, "perMs": 1000, "burst": 5}
    times_ms = await limited_deliveries(cluster, rate=rate, waiting=10_000, workers=9, per_leader=60, kills=1)
    assert most_within(times_ms, 1000) <= 55
    await cluster.compare_stores()
