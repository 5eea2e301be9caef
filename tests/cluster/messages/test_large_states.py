"""A real node drops nothing that fits, and delivers a live message whatever has piled up in front of it.

`SCALE=10` gives each scenario ten times as many messages.
"""

import os
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from falconq_cluster.client import Client, Nack, NewMessage, Postponement
from falconq_cluster.client.errors import TopicFull
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

SCALE = int(os.environ.get("SCALE", "1"))
HOUR_MS = 3_600_000
MIB = 1 << 20


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("large")) as started:
        yield started


@pytest.fixture
def client(node):
    with Client(node.url, timeout_s=DEADLINE_SECONDS) as connected:
        yield connected


def publish(client, topic, messages):
    for start in range(0, len(messages), 400):
        client.publish_batch(topic, messages[start : start + 400])


def lease_all(client, topic, count, consumer="workers"):
    leased = []
    while len(leased) < count:
        leased += client.pull(topic, consumer, count=min(count - len(leased), 400), lease_ms=HOUR_MS, wait_ms=5000)
    return leased


def settle(client, topic, action, items, consumer="workers"):
    for start in range(0, len(items), 400):
        assert not client.settle(topic, consumer, **{action: items[start : start + 400]}).failed


def ids(messages):
    return [each.lease.id for each in messages]


@pytest.mark.parametrize(
    ("limit", "consumers", "batch"),
    [
        ({"bytes": MIB}, ["workers"], [NewMessage("x" * 100_000)]),
        ({"messages": 1000}, ["workers", "audit"], [NewMessage(0)] * 120),
    ],
    ids=["bytes", "messages"],
)
def test_a_long_job_is_not_dropped_for_the_room_of_acknowledged_messages(client, limit, consumers, batch):
    topic = f"long-job-{len(consumers)}"
    client.put_topic(topic, {"retention": {"acked": True, **limit}, "overflow": "drop-oldest"})
    for name in consumers:
        client.put_consumer(topic, name)
    client.publish(topic, "long")
    (long_job,) = lease_all(client, topic, 1)
    for name in consumers[1:]:
        settle(client, topic, "ack", ids(lease_all(client, topic, 1, name)), name)

    def lane(_number):
        for _ in range(25 * SCALE):
            client.publish_batch(topic, batch)
            for name in consumers:
                settle(client, topic, "ack", ids(lease_all(client, topic, len(batch), name)), name)

    # With two consumers, a lane may leave one batch unsettled for each of them.
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lane, range(8 // len(consumers))))
    wait_for("only the long job is left", lambda: client.topic(topic).stored_count <= 1)
    settle(client, topic, "ack", ids([long_job]))
    assert not any(client.consumer(topic, "workers").lost.values())


def test_a_work_queue_drops_exactly_the_excess_of_its_unsettled_messages(client):
    client.put_topic("excess", {"retention": {"acked": True, "bytes": MIB}, "overflow": "drop-oldest"})
    client.put_consumer("excess", "workers")
    publish(client, "excess", [NewMessage("x" * 40_000), *map(NewMessage, range(99))])
    publish(client, "excess", [NewMessage("y" * 515_000), NewMessage("z" * 515_000)])
    wait_for("the topic fits", lambda: client.topic("excess").stored_bytes <= MIB)
    assert client.topic("excess").stored_count == 101


@pytest.mark.parametrize("position", [0, 99])
def test_large_jobs_count_with_their_own_size_once_their_neighbours_are_settled(client, position):
    topic, count = f"uneven-{position}", 15
    client.put_topic(topic, {"retention": {"acked": True, "bytes": MIB}, "overflow": "reject"})
    for _ in range(count):
        client.publish_batch(topic, [NewMessage("x" * 40_000 if number == position else "") for number in range(100)])
        leased = lease_all(client, topic, 100)
        client.settle(
            topic, "workers", postpone=[Postponement(leased.pop(position).lease.id, HOUR_MS)], ack=ids(leased)
        )
    wait_for("the small ones are removed", lambda: client.topic(topic).stored_count == count)
    assert count * 40_000 < client.topic(topic).stored_bytes < count * 40_100
    with pytest.raises(TopicFull):
        client.within(2).publish(topic, "x" * 500_000)


@pytest.mark.parametrize("fairness", ["none", "key"])
def test_expired_retries_keep_no_live_message_waiting_and_go_without_a_pull(client, fairness):
    topic, count, ttl_ms = f"expired-{fairness}", 1000 * SCALE, 3000
    client.put_topic(topic, {"fairness": fairness, "maxDeliveries": 0})
    publish(client, topic, [NewMessage(0, partition_key="broken", ttl_ms=ttl_ms) for _ in range(count)])
    expired_at = time.time() + ttl_ms / 1000 + 0.1
    while leased := client.pull(topic, "workers", count=400, lease_ms=HOUR_MS):
        settle(client, topic, "nack", [Nack(each, delay_ms=ttl_ms) for each in ids(leased)])
    wait_for("all have expired", lambda: time.time() > expired_at + 0.5)
    client.publish(topic, "live", partition_key="other")
    assert [each.message for each in client.pull(topic, "workers")] == ["live"]
    wait_for("the leader has dropped the others", lambda: client.consumer(topic, "workers").returned == 0)


def test_an_expired_retry_frees_its_key_although_its_delay_has_not_ended(client):
    client.put_topic("fading")
    client.put_consumer("fading", "workers", {"ordering": "key"})
    client.publish("fading", "fades", partition_key="a", ttl_ms=3000)
    client.publish("fading", "live", partition_key="a")
    (first,) = lease_all(client, "fading", 1)
    settle(client, "fading", "nack", [Nack(first.lease.id, delay_ms=HOUR_MS if first.message == "fades" else 0)])
    assert [each.message for each in client.pull("fading", "workers", wait_ms=20_000)] == ["live"]


def test_a_message_that_was_edited_twice_keeps_its_id_when_its_old_places_become_gaps(client):
    client.put_topic("edited", {"retention": {"acked": True}})
    publish(client, "edited", [NewMessage("long", level) for level in ("low", "high")])
    lease_all(client, "edited", 2)
    edited = client.publish("edited", "edited").id
    for level in ("high", "low"):
        client.change_message("edited", edited, priority=level)
    wait_for("both tombstones are removed", lambda: client.topic("edited").stored_count == 3)
    client.cancel_message("edited", edited)
    assert not client.pull("edited", "workers")


def test_keys_without_rate_keep_no_other_key_waiting(client):
    count = 500 * SCALE
    client.put_topic("rated")
    client.put_consumer("rated", "workers", {"ratePerKey": {"messages": 1, "perMs": HOUR_MS}})
    messages = [NewMessage(0, partition_key=str(key)) for key in range(count)]
    publish(client, "rated", messages)
    for start in range(0, count, 400):
        settle(client, "rated", "ack", ids(lease_all(client, "rated", min(count - start, 400))))
    publish(client, "rated", [*messages, NewMessage("free", partition_key="free")])
    assert [each.message for each in client.pull("rated", "workers")] == ["free"]


def test_gaps_behind_an_unfinished_job_cost_a_new_consumer_nothing_and_are_never_lost(client):
    count = 2400 * SCALE
    client.put_topic("gaps", {"retention": {"acked": True}, "maxInFlight": 50_000})
    publish(client, "gaps", [NewMessage(number) for number in range(count + 1)])
    first, *others = lease_all(client, "gaps", count + 1)
    for left_count, settled in ((count // 2 + 1, others[::2]), (1, others[1::2])):
        settle(client, "gaps", "ack", ids(settled))
        wait_for("the settled ones are removed", lambda left=left_count: client.topic("gaps").stored_count == left)
    client.publish("gaps", "last")
    assert [each.message for each in client.peek("gaps", count=5).messages] == [0, "last"]
    for name in ("idle", "late"):
        client.put_consumer("gaps", name)
    assert [each.message for _ in range(2) for each in client.pull("gaps", "late")] == [first.message, "last"]
    client.purge_topic("gaps")
    assert sum(client.consumer("gaps", "idle").lost.values()) == 2


def test_an_ordered_pull_brings_back_only_the_retries_that_it_delivers(tmp_path):
    with single_node(tmp_path, held_per_consumer_max=700) as started, Client(started.url) as client:
        client.put_topic("ordered", {"maxDeliveries": 0})
        client.put_consumer("ordered", "workers", {"ordering": "key", "messagesPerKey": 400})
        for key in ("low", "high"):
            publish(client, "ordered", [NewMessage(number, key, partition_key=key) for number in range(400)])
            first, *others = ids(client.pull("ordered", "workers", count=400, lease_ms=HOUR_MS, min_level=key))
            nacks = [Nack(first, delay_ms=0), *(Nack(each, delay_ms=HOUR_MS) for each in others)]
            settle(client, "ordered", "nack", nacks)
        leased = lease_all(client, "ordered", 2)
        assert [(each.partition_key, each.message) for each in leased] == [("high", 0), ("low", 0)]
        client.publish("ordered", "new")
        assert [each.message for each in client.pull("ordered", "workers")] == ["new"], "the others fill the memory"


@pytest.mark.parametrize("fairness", ["none", "key"])
@pytest.mark.parametrize("has_failed", [False, True])
def test_a_released_message_goes_before_all_failed_ones(client, fairness, has_failed):
    topic, count = f"released-{fairness}-{has_failed}", 200 * SCALE
    client.put_topic(topic, {"fairness": fairness, "maxInFlight": 50_000})
    client.publish(topic, "healthy")
    if has_failed:
        settle(client, topic, "nack", [Nack(*ids(lease_all(client, topic, 1)), delay_ms=0)])
    healthy = ids(lease_all(client, topic, 1))
    publish(client, topic, [NewMessage("failing")] * count)
    settle(client, topic, "nack", [Nack(each, delay_ms=0) for each in ids(lease_all(client, topic, count))])
    settle(client, topic, "release", healthy)
    assert [each.message for each in client.pull(topic, "workers")] == ["healthy"]
