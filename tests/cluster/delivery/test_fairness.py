"""Fair turns through a real node: the client, long polls, the command line and the task brokers."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from urllib.request import urlopen

import dramatiq
import pytest
from celery import Celery
from kombu import pools

from falconq_cluster.client import Client, NewMessage
from falconq_cluster.client.errors import BadRequest
from falconq_cluster.tasks.dramatiq import DramatiqBroker
from falconq_cluster.tasks.taskiq import TaskiqBroker
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import until


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node")) as node:
        yield node.url


@pytest.fixture
def client(url):
    with Client(url) as client:
        yield client


def publish(client, topic, key, count):
    for first in range(0, count, 500):
        numbers = range(first, min(first + 500, count))
        client.publish_batch(topic, [NewMessage(f"{key}{number}", partition_key=key) for number in numbers])


def falconq(url, *words, given=None):
    command = [sys.executable, "-m", "falconq_cluster", *words, "--url", url]
    return subprocess.run(command, input=given, capture_output=True, text=True, check=True).stdout


def state_of(url, topic, message_id):
    with urlopen(f"{url}/v1/topics/{topic}/messages/{message_id}") as response:
        shown = json.load(response)
    assert [(each["waitsFor"], each["ahead"]) for each in shown["consumers"]] == [(shown["waitsFor"], shown["ahead"])]
    return shown["state"], shown["waitsFor"], shown["ahead"]


async def sorted_keys(client, topic):
    async def is_sorted():
        return not client.keys(topic, "c", fresh=True).unsorted

    await until("the consumer has sorted its backlog", is_sorted)
    return [(each.partition_key, each.waiting, each.in_flight, each.waits_for) for each in client.keys(topic, "c").keys]


async def test_a_consumer_catches_up_by_itself_when_fairness_is_switched_on_behind_a_backlog(client):
    publish(client, "late", "a", 12_000)
    publish(client, "late", "b", 1)
    client.put_consumer("late", "c")
    assert not client.keys("late", "c").by_key
    assert client.put_topic("late", {"fairness": "key"}).settings["fairness"] == "key"
    assert await sorted_keys(client, "late") == [("a", 12_000, None, "turn"), ("b", 1, None, "turn")]
    assert [each.message for each in client.pull("late", "c", count=3)] == ["a0", "b0", "a1"]
    assert client.consumer("late", "c").lag_count == 11_998


async def test_a_key_at_its_limit_says_so_and_an_ack_wakes_a_long_poll(url, client):
    client.put_topic("limited", {"maxInFlightPerKey": 1})
    ids = [client.publish("limited", name, partition_key=name[0]).id for name in ("a1", "a2", "b1", "b2", "c1")]
    [first] = client.pull("limited", "c", count=1)
    assert await sorted_keys(client, "limited") == [("b", 2, 0, "turn"), ("c", 1, 0, "turn"), ("a", 1, 1, "key_limit")]
    states = [state_of(url, "limited", each) for each in ids[1:]]
    assert states == [("ready", "key_limit", None), ("ready", "turn", 0), ("ready", "turn", 2), ("ready", "turn", 1)]
    client.pull("limited", "c", count=10)[1].ack()
    assert state_of(url, "limited", ids[4]) == ("acked", None, None)
    with Client(url) as other, ThreadPoolExecutor() as pool:
        poll = pool.submit(other.pull, "limited", "c", wait_ms=20_000)
        first.ack()
        assert [each.message for each in poll.result()] == ["a2"]


async def test_apply_sets_the_options_and_the_command_line_lists_the_keys(url, client):
    file = "topics: {fifo: {fairness: key, maxInFlightPerKey: 5, consumers: {c: {ordering: key, messagesPerKey: 2}}}}"
    falconq(url, "apply", "-f", "-", "--yes", given=file)
    assert client.topic("fifo").settings["maxInFlightPerKey"] == 5
    publish(client, "fifo", "acme", 3)
    assert [each.message for each in client.pull("fifo", "c", count=10)] == ["acme0", "acme1"]
    assert falconq(url, "consumer", "keys", "fifo", "c").splitlines()[-1].split() == [
        "acme",
        "0",
        "1",
        "0",
        "0",
        "2",
        "key_order",
    ]
    with pytest.raises(BadRequest, match="needs an ordering"):
        client.put_consumer("fifo", "unordered", {"messagesPerKey": 2})


async def test_a_task_of_each_library_has_its_key(url, client):
    with Celery(broker=url.replace("http://", "falconq://"), set_as_current=False) as app:
        app.send_task("note", queue="of-celery", partition_key=17)
        pools.reset()
    broker = DramatiqBroker(url)
    dramatiq.actor(print, broker=broker, queue_name="of-dramatiq").send_with_options(partition_key=17)
    broker.close()
    taskiq = TaskiqBroker(url, topic="of-taskiq")
    await taskiq.register_task(lambda: None, "note").kicker().with_labels(partition_key=17).kiq()
    await taskiq.shutdown()
    tasks = [client.pull(f"of-{name}", name)[0] for name in ("celery", "dramatiq", "taskiq")]
    assert [task.partition_key for task in tasks] == ["17"] * 3
    assert tasks[0].message["headers"]["partition_key"] == "17", "Celery sends only the headers again with a retry"
