"""The short forms of settings work on a real node: default priorities, work queues, units and missing topics."""

import pytest
from typer.testing import CliRunner

from falconq_cluster.cli.main import app
from falconq_cluster.client import Client, Nack, NewMessage, Postpone, RetryLater
from falconq_cluster.client.calls.schedules import declare
from falconq_cluster.client.errors import BadRequest, TopicNotFound, UnknownPriority
from tests.cluster.support.shards import running_shards
from tests.cluster.support.single import single_node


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


def test_a_retry_is_recognised_after_the_default_priority_has_changed(client):
    def publish():
        batch = [NewMessage(2), NewMessage(3, priority="normal"), NewMessage(4, priority="usual")]
        return [
            client.publish("t", 1, idempotency_key="single"),
            *client.publish_batch("t", batch, idempotency_key="batch"),
            *client.publish_batch("t", batch, idempotency_key="atomic", atomic=True),
        ]

    client.put_topic("t", {"levels": ["bulk", "usual", "urgent"]})
    first = [(each.id, each.priority, True) for each in publish()]
    for default in ("urgent", ""):
        client.put_topic("t", {"defaultPriority": default})
        assert [(each.id, each.priority, each.duplicate) for each in publish()] == first


def test_raising_the_default_priority_warns_if_a_consumer_is_ordered(client, caplog):
    client.put_consumer("t", "c", {"ordering": "key"})
    for default in ("high", "high", "low"):
        client.put_topic("t", {"defaultPriority": default})
    (warning,) = caplog.messages
    assert "overtake" in warning


def test_one_word_makes_a_work_queue_and_keeps_its_limit_of_size(client, caplog):
    assert client.put_topic("new", {"workQueue": True}).settings["retention"] == {"acked": True}
    client.put_topic("t", {"retention": {"ms": "14d", "messages": 1}})
    settings = client.put_topic("t", {"workQueue": True}).settings
    assert (settings["retention"], settings["overflow"]) == ({"messages": 1, "acked": True}, "reject")
    for number in range(3):
        client.publish("t", number)
        client.pull("t", "c")[0].ack()
    aged = client.put_topic("t", {"workQueue": True, "retention": "7d"})
    assert aged.settings["retention"] == {"ms": 604_800_000, "acked": True}
    assert client.put_topic("t", {"workQueue": True}).version == aged.version
    assert not caplog.records
    for wrong in ({"overflow": "drop-oldest"}, {"retention": {"acked": False}}):
        with pytest.raises(BadRequest, match=r"work ?[qQ]ueue"):
            client.put_topic("t", {"workQueue": True} | wrong)
    log = client.put_topic("t", {"workQueue": False}).settings
    assert ("workQueue" in log, log["retention"], log["overflow"]) == (False, {"ms": 604_800_000}, "reject")


def test_a_work_queue_may_get_its_settings_from_several_documents(client):
    dead, queue = {"topics": {"t.dead": {"retention": "7d"}}}, {"topics": {"t": {"workQueue": True}}}
    with pytest.raises(ValueError, match="topic t: 'overflow'"):
        client.apply([queue, {"topics": {"t": {"overflow": "drop-oldest"}}}])
    with pytest.raises(ValueError, match="topic t: 'overflow'"):
        client.apply([queue, {"topics": {"t": client.put_topic("t", {"overflow": "drop-oldest"}).settings}}])
    documents = [dead, queue, {"topics": {"t": {"retention": "1GB"}}}]
    assert client.apply(documents)
    assert not client.apply(documents)
    assert client.topic("t").settings["retention"] == {"bytes": 10**9, "acked": True}


def test_a_declared_work_queue_stays_one_when_its_limit_changes(client):
    for size in ("1GB", "2GB"):
        declared = {"topics": {"t": {"workQueue": True, "retention": size}}}
        assert client.apply(declared)
        assert not client.apply(declared)
    assert client.topic("t").settings["retention"] == {"bytes": 2 * 10**9, "acked": True}


def test_a_size_replaces_the_age_limit_and_drops_nothing(client, caplog):
    changed = client.put_topic("t", {"retention": "10GB"})
    assert (changed.settings["retention"], changed.settings["overflow"]) == ({"bytes": 10**10}, "reject")
    assert client.put_topic("t", changed.settings).version == changed.version
    assert not caplog.records


def test_settings_take_units_and_create_their_topic(client):
    aged = {"policy": "aged", "overdueAfterMs": {"low": "1m"}}
    given = {"leaseMs": "2m", "retry": {"maxMs": "1h"}, "scheduler": aged, "quotas": {"storedBytes": "1GiB"}}
    settings = client.put_topic("t", given).settings
    assert (settings["leaseMs"], settings["retry"]["maxMs"]) == (120_000, 3_600_000)
    assert (settings["scheduler"]["overdueAfterMs"], settings["quotas"]) == ({"low": 60_000}, {"storedBytes": 2**30})
    consumer = client.put_consumer("consumed", "c", {"leaseMs": "2m", "rate": "5/s"})
    assert (consumer.lease_ms, consumer.rate) == (120_000, {"messages": 5, "perMs": 1000})
    schedule = client.ask(declare("scheduled", "s", b'{"everyMs": "1h", "message": {"leaseMs": "2m"}}'))
    assert (schedule.every_ms, schedule.message) == (3_600_000, {"leaseMs": "2m"})
    assert client.topic("scheduled").settings["retention"] == {"ms": 1_209_600_000}
    with pytest.raises(BadRequest, match=r"retry\.minMs.*not a duration"):
        client.put_topic("t", {"retry": {"minMs": "soon"}})
    with pytest.raises(BadRequest, match="more than once"):
        client.ask(declare("t", "s", b'{"everyMs": "1h", "everyMs": "2h", "message": 1}'))


def test_a_refused_schedule_or_consumer_leaves_no_topic(client):
    for wrong in ({"cron": "never"}, {"cron": "@daily", "priority": "urgent"}):
        with pytest.raises((BadRequest, UnknownPriority)):
            client.put_schedule("t", "s", 1, **wrong)
    with pytest.raises(BadRequest, match="needs an ordering"):
        client.put_consumer("t", "c", {"messagesPerKey": 2, "ordering": "none"})
    assert not client.topics(fresh=True)


def test_durations_of_the_client_take_units(client):
    assert (RetryLater("1m30s").delay_s, Postpone("500ms").delay_s) == (90, 0.5)
    assert client.put_schedule("t", "s", 1, every_ms="2h").every_ms == 7_200_000
    client.publish("t", 1, delay_ms="1h")
    assert not client.pull("t", "c", wait_ms="1ms")
    with pytest.raises(ValueError, match="needs a unit"):
        client.publish("t", 1, delay_ms="60")
    assert RetryLater("60").delay_s == 60  # This is the text of a Retry-After header.


@pytest.mark.slow
async def test_shards_place_the_topic_of_a_consumer_or_schedule_and_relay_a_default_priority(tmp_path, http):
    async with running_shards(tmp_path, http, 1, 1) as shards:
        await shards.until_ok("PATCH", "/v1/shards/shard-1", {"open": True})
        await shards.until_ok("PATCH", "/v1/shards/shard-0", {"open": False})
        for path, body in (("a/consumers/c", {}), ("b/schedules/s", {"everyMs": "1h", "message": 1})):
            created = await shards.call(shards.node(), "PUT", f"/v1/topics/{path}", body)
            assert (created.status, created.headers["FalconQ-Shard"]) == (201, "shard-1")
        await shards.until_ok("PUT", "/v1/topics/a", {"defaultPriority": "high"})
        assert (await shards.until_ok("POST", "/v1/topics/a/messages", {"message": 1})).body["priority"] == "high"


@pytest.mark.slow
def test_without_auto_create_a_consumer_or_schedule_needs_its_topic(tmp_path):
    with single_node(tmp_path, auto_create=False) as node, Client(node.url) as client:
        with pytest.raises(TopicNotFound):
            client.put_consumer("t", "c")
        with pytest.raises(TopicNotFound):
            client.put_schedule("t", "s", 1, cron="@daily")


def test_an_empty_default_priority_is_no_change_and_a_new_one_is_shown(falconq_client, falconq_url):
    falconq_client.put_topic("orders")
    assert falconq_client.apply({"topics": {"orders": {"defaultPriority": ""}}}) == []
    done = CliRunner().invoke(app, ["topic", "set", "orders", "defaultPriority=high", "--url", falconq_url])
    assert 'defaultPriority: "" -> "high"' in done.stderr
