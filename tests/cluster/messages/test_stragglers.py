"""One unfinished job keeps no settled message in a topic's limits or on its disk, natively and through SQS."""

import asyncio
import os

import pytest

from falconq_cluster.client import AsyncClient, Client, NewMessage
from tests.cluster.support.clients import Http
from tests.cluster.support.single import single_node
from tests.cluster.support.sqs import Queue, sqs_address, sqs_client, sqs_url
from tests.cluster.support.waiting import until, wait_for

MIB = 1 << 20
HOUR_MS = 3_600_000


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("stragglers"), sqs_address=sqs_address()) as started:
        yield started


@pytest.fixture
def client(node):
    with Client(node.url) as client:
        yield client


@pytest.mark.parametrize("overflow", ["reject", "drop-oldest"])
@pytest.mark.parametrize("consumers", [["workers"], ["workers", "audit"]], ids=len)
def test_a_work_queue_with_few_unfinished_jobs_refuses_and_drops_nothing(client, overflow, consumers):
    topic = f"{overflow}-{len(consumers)}"
    client.put_topic(topic, {"fairness": "key", "retention": {"acked": True, "messages": 1000}, "overflow": overflow})
    for name in consumers:
        client.put_consumer(topic, name)
    slow = client.publish_batch(topic, [NewMessage(number, partition_key="slow") for number in range(20)])
    for _ in range(12):
        published = client.publish_batch(topic, [NewMessage(n, partition_key=f"tenant-{n}") for n in range(100)])
        assert not any(isinstance(each, Exception) for each in published)
        for name in consumers:
            messages = client.pull(topic, name, count=120, lease_ms=HOUR_MS)
            client.settle(topic, name, ack=[each.lease.id for each in messages if each.partition_key != "slow"])
    wait_for("the settled messages are gone", lambda: client.topic(topic).stored_count == len(slow))
    assert [each.id for each in client.peek(topic).messages] == [each.id for each in slow]
    assert not any(sum(client.consumer(topic, name).lost.values()) for name in consumers)


def test_a_hidden_sqs_message_keeps_no_deleted_one_on_the_disk(node, client):
    queue = Queue(sqs_client(sqs_url(node)), VisibilityTimeout=3600)
    queue.send_message(MessageBody="slow")
    (slow,) = queue.receive()
    for _ in range(40):
        entries = [{"Id": str(number), "MessageBody": os.urandom(50_000).hex()} for number in range(10)]
        assert not queue.send_message_batch(Entries=entries).get("Failed")
        receipts = [{"Id": str(n), "ReceiptHandle": each["ReceiptHandle"]} for n, each in enumerate(queue.receive())]
        assert len(queue.delete_message_batch(Entries=receipts)["Successful"]) == 10
    wait_for("only the hidden message is stored", lambda: client.topic(queue.name).stored_count == 1)
    wait_for("the disk space has returned", lambda: node.store_bytes() < 4 * MIB)
    queue.change_message_visibility(ReceiptHandle=slow["ReceiptHandle"], VisibilityTimeout=0)
    assert [each["Body"] for each in queue.receive()] == ["slow"]


async def test_a_new_leader_removes_what_was_settled_under_the_killed_one(make_cluster):
    cluster = make_cluster()
    for each in cluster.nodes.values():
        each.start()
    async with Http(is_checked=False) as cluster.http, AsyncClient([n.url for n in cluster.nodes.values()]) as client:
        await cluster.wait_ready()
        leader = await cluster.leader()
        await client.put_topic("jobs", {"retention": {"acked": True}})
        await client.publish_batch("jobs", list(range(300)))
        slow, failing, *others = await client.pull("jobs", "workers", count=300, lease_ms=HOUR_MS)
        await failing.nack(delay_ms=0)
        await client.settle("jobs", "workers", ack=[each.lease.id for each in others])
        await asyncio.to_thread(leader.kill)

        async def is_removed():
            return (await client.topic("jobs")).stored_count == 2

        await until("the settled messages are gone", is_removed)
        leader.start()
        await cluster.wait_ready()
        assert [each.id for each in await client.pull("jobs", "workers", count=10)] == [failing.id]
        await slow.ack()
        await cluster.compare_stores()
