"""Calls that name no consumer mean the topic's only one, or `default` if they take messages."""

import asyncio
import json
import urllib.request
from contextlib import closing

import pytest

from falconq_cluster.client import Client, Spread
from falconq_cluster.client.errors import BadRequest, ConsumerNotFound, Forbidden, TopicNotFound
from tests.cluster.support.single import single_node

ADMIN = "a-token-that-is-long-enough-for-the-admin"


@pytest.fixture
def client(falconq_client):
    return falconq_client


def names(client, topic):
    return [each.consumer for each in client.consumers(topic, fresh=True)]


def drained(client, topic):
    seen, worker = [], client.worker(topic)
    worker.handler(lambda job: seen.append(job.message))
    worker.drain()
    return sorted(seen)


def test_calls_about_jobs_use_the_only_consumer(client):
    client.put_consumer("t", "c")
    first, second, _, _ = (each.id for each in client.publish_batch("t", [1, 2, 3, 4]))
    assert [each.consumer for each in client.pull("t", "c")] == ["c"]
    assert [each.id for each in client.jobs("t", status="running")] == [first]
    assert client.give_up_jobs("t", ids=[first], reason="why").count == 1
    assert client.cancel_jobs("t", [second]).count == 1
    assert [each.message for each in client.consume("t", "c").messages] == [3]
    with closing(client.events("t", "c")) as events:
        assert next(events).message == 4
    assert client.retry_jobs("t", ids=[first], status="dead").count == 1
    assert (client.pause("t").paused, client.resume("t").paused) == (True, False)
    assert (client.consumer("t").consumer, client.keys("t").keys) == ("c", [])
    assert names(client, "t") == ["c"]


def test_calls_that_take_messages_use_only_the_default_consumer(client):
    client.put_consumer("taken", "c")
    client.publish_batch("taken", [1, 2, 3])
    for take in (client.pull, client.consume, lambda topic: next(client.events(topic))):
        with pytest.raises(BadRequest, match="name one of c "):
            take("taken")
    client.put_consumer("taken", "default")
    assert [each.message for each in (*client.consume("taken").messages, *client.pull("taken"))] == [1, 2]
    with closing(client.events("taken")) as events:
        assert next(events).message == 3
    assert client.consumer("taken", "c").lag_count == 3


def test_the_async_client_finds_the_consumer_too(client, falconq_async_client):
    client.put_consumer("t", "c")
    _, second = client.publish_batch("t", [1, 2])

    async def use(other):
        with pytest.raises(BadRequest, match="name one of c "):
            await other.consume("t")
        assert [each.message for each in (await other.consume("t", "c")).messages] == [1]
        assert [each.id async for each in other.jobs("t", status="waiting")] == [second.id]
        assert (await other.cancel_jobs("t", ids=[second.id])).count == 1

    asyncio.run(use(falconq_async_client))
    assert names(client, "t") == ["c"]


def test_a_job_can_be_looked_up_before_its_topic_has_a_consumer_and_only_taking_it_creates_one(client):
    with pytest.raises(TopicNotFound):
        client.consumer("t")
    assert client.pull("t") == []
    job = client.publish("t", 1, keep_outcome_ms="1h")
    assert client.job("t", job.id).status == "waiting"
    with pytest.raises(ConsumerNotFound, match="no consumer yet"):
        client.cancel_jobs("t", ids=[job.id])
    assert names(client, "t") == []
    assert drained(client, "t") == [1]
    assert len(client.workers("t")) == 1
    assert (client.wait("t", job.id).status, names(client, "t")) == ("acked", ["default"])


def test_among_several_consumers_a_call_uses_the_default_one_or_asks_for_a_name(client):
    for name in ("mail", "audit"):
        client.put_consumer("t", name)
    with pytest.raises(BadRequest, match="name one of audit, mail") as raised:
        client.pause("t")
    assert raised.value.details["consumers"] == ["audit", "mail"]
    client.put_consumer("t", "default")
    assert client.pause("t").consumer == "default"


def test_arguments_in_the_place_of_the_consumer_are_explained(client):
    with pytest.raises(TypeError, match="one list"):
        client.cancel_jobs("t", "1.0")
    with pytest.raises(TypeError, match="status="):
        next(client.jobs("t", "dead"))


def test_the_worker_of_a_spread_looks_at_the_consumers_of_all_its_topics(client):
    spread = Spread("s", 3)
    client.put_consumer("s-0", "c")
    client.publish("s-0", 0)
    client.publish("s-1", 1)
    with pytest.raises(BadRequest, match="name one of c "):
        drained(client, spread)
    client.put_consumer("s-0", "default")
    assert drained(client, spread) == [0, 1]
    assert names(client, "s-1") == ["default"]


def test_a_worker_takes_the_messages_of_an_sqs_queue_from_its_receivers(client, falconq_sqs_url):
    headers = {"X-Amz-Target": "AmazonSQS.CreateQueue", "Content-Type": "application/x-amz-json-1.0"}
    request = urllib.request.Request(falconq_sqs_url, json.dumps({"QueueName": "inbox"}).encode(), headers)
    urllib.request.urlopen(request, timeout=60).close()
    client.publish("inbox", "hello")
    assert drained(client, "inbox") == ["hello"]
    assert (names(client, "inbox"), client.consumer("inbox").lag_count) == (["sqs"], 0)


@pytest.mark.slow
def test_a_token_that_cannot_list_consumers_lets_the_node_choose(tmp_path):
    with single_node(tmp_path, token=ADMIN, admin_token=ADMIN) as node, Client(node.url, token=ADMIN) as admin:
        admin.put_consumer("t", "c")
        with Client(node.url, token=admin.create_token("operator", ["manage"]).token) as operator:
            assert operator.pause("t").paused
            assert operator.put_consumer("t", {"rate": "5/s"}).consumer == "c"
        with (
            Client(node.url, token=admin.create_token("app", ["publish"]).token) as publisher,
            pytest.raises(Forbidden, match="consume"),
        ):
            drained(publisher, "t")


def test_settings_without_a_name_reach_the_consumer_that_workers_use(client):
    client.put_topic("t", {"workQueue": True})
    client.publish("t", 1)
    assert drained(client, "t") == [1]
    assert client.put_consumer("t", {"rate": "100/s"}).rate["messages"] == 100
    assert client.put_consumer("new", settings={"leaseMs": "1m"}).lease_ms == 60_000
    assert names(client, "t") == names(client, "new") == ["default"]


def test_a_declaration_sets_the_default_consumer_and_no_other(client):
    client.put_consumer("old", "default")
    declaration = {"topics": {name: {"consumer": {"rate": "5/s"}} for name in ("old", "new")}}
    client.apply(declaration)
    assert (names(client, "old"), names(client, "new")) == (["default"], ["default"])
    assert client.consumer("old").rate == client.consumer("new").rate == {"messages": 5, "perMs": 1000}
    assert client.apply(declaration) == []
    with pytest.raises(ValueError, match="both 'consumer' and 'consumers'"):
        client.apply([declaration, {"topics": {"old": {"consumers": {"d": {}}}}}])
    client.put_consumer("audited", "audit")
    with pytest.raises(ValueError, match="has only audit"):
        client.apply({"topics": {"audited": {"consumer": {"rate": "5/s"}}}})
    assert (names(client, "audited"), client.consumer("audited").rate) == (["audit"], None)


def test_the_first_worker_of_a_closed_work_queue_creates_its_consumer_and_no_other_name_does(client):
    for topic in ("t", "s-0", "s-1", "streamed", "named"):
        client.put_topic(topic, {"workQueue": True, "autoCreateConsumers": False})
        client.publish(topic, 1)
    with pytest.raises(ConsumerNotFound):
        client.pull("t", "mistyped")
    assert (drained(client, "t"), names(client, "t")) == ([1], ["default"])
    assert drained(client, Spread("s", 2)) == [1, 1]
    with closing(client.events("streamed", "default")) as events:
        assert next(events).message == 1
    client.put_consumer("named", "c")
    with pytest.raises(ConsumerNotFound):
        client.pull("named", "default")


@pytest.mark.parametrize("has_consumer", [False, True])
def test_a_stream_takes_the_jobs_of_a_work_queue_only_if_it_names_its_consumer(
    client, falconq_async_client, has_consumer
):
    client.put_topic("mail", {"workQueue": True})
    if has_consumer:
        client.put_consumer("mail", "sender")
    client.publish_batch("mail", [1, 2, 3, 4, 5])
    for name in (None, "-"):  # The client refuses the first, and the node the second.
        with pytest.raises(BadRequest, match="name the consumer"):
            next(client.events("mail", name))

    async def watch():
        async with falconq_async_client:
            await anext(falconq_async_client.events("mail"))

    with pytest.raises(BadRequest, match="name the consumer"):
        asyncio.run(watch())
    assert names(client, "mail") == ["sender"] * has_consumer
    with closing(client.events("mail", "sender")) as events:
        assert [next(events).message for _ in range(5)] == [1, 2, 3, 4, 5]


def test_over_http_a_hyphen_stands_for_the_only_consumer(client):
    client.put_consumer("t", "c")
    client.publish("t", 1)
    assert client.put_consumer("t", "-", {"leaseMs": "1m"}).consumer == "c"
    [message] = client.pull("t", "-")
    assert [each.id for each in client.jobs("t", "-", "running")] == [message.id]
    message.ack()
    assert (client.consumer("t", "-").in_flight, names(client, "t")) == (0, ["c"])
    with pytest.raises(BadRequest):
        client.delete_consumer("t", "-")
    client.put_consumer("t", "d")
    with pytest.raises(BadRequest, match="name one of c, d"):
        client.consumer("t", "-")
