"""The short forms of settings work on a real node: default priorities, work queues, units and missing topics."""

import pytest

from falconq_cluster.client import Nack, NewMessage
from falconq_cluster.client.errors import BadRequest, UnknownPriority


@pytest.fixture
def client(falconq_client):
    return falconq_client


def priorities(client, topic):
    return [each.priority for each in client.peek(topic, count=20).messages]


def test_every_way_to_publish_gets_the_default_priority(client):
    client.put_topic("t", {"levels": ["bulk", "usual", "urgent"], "defaultPriority": "usual"})
    client.publish("t", 1)
    client.publish("t", 2, priority="normal")
    client.publish_batch("t", [NewMessage(3), NewMessage(4, priority="bulk")])
    client.put_schedule("t", "nightly", 5, cron="@daily")
    client.run_schedule("t", "nightly")
    client.publish("before", 6)
    client.forward("before", "c", [client.pull("before", "c")[0].lease.id], "t", [NewMessage(6)])
    assert priorities(client, "t") == ["usual", "usual", "usual", "bulk", "usual", "usual"]
    assert [each.message for each in client.pull("t", "c", count=9)] == [1, 2, 3, 5, 6, 4]
    assert len(client.pull("t", "d", count=9, min_level="normal")) == 5


def test_a_redrive_keeps_a_priority_below_the_default(client):
    client.put_topic("t", {"defaultPriority": "high"})
    client.publish("t", 1, priority="low")
    client.pull("t", "c")[0].reject()
    client.redrive("t")
    (again,) = client.pull("t", "c", wait_ms=20_000)
    assert again.priority == "low"
    assert not client.settle("t", "c", nack=[Nack(again.lease.id, delay_ms=0, priority="normal")]).failed
    assert client.pull("t", "c", wait_ms=20_000, min_level="high")


def test_normal_is_the_default_unless_a_level_has_that_name(client):
    assert client.publish("new", 1, priority="normal").priority == "low"
    client.put_topic("t", {"levels": ["low", "normal"]})
    assert [client.publish("t", 1, priority=each).priority for each in (None, "normal")] == ["low", "normal"]
    with pytest.raises(UnknownPriority):
        client.publish("t", 1, priority="usual")


def test_a_default_priority_must_be_a_level_and_stays_until_it_is_changed(client):
    with pytest.raises(BadRequest, match=r"levels are \[low, high\]"):
        client.put_topic("t", {"defaultPriority": "normal"})
    client.put_topic("t", {"defaultPriority": "high"})
    assert client.put_topic("t", {"fairness": "key"}).settings["defaultPriority"] == "high"
    client.put_topic("t", {"defaultPriority": ""})
    assert client.publish("t", 1).priority == "low"
