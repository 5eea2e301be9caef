"""A key whose messages fail takes neither the room nor the turns of other keys, natively and through SQS."""

from collections import Counter

import pytest

from falconq_cluster.client import Client, Nack, NewMessage
from tests.cluster.support.single import single_node
from tests.cluster.support.sqs import Queue, sqs_address, sqs_client, sqs_url

IN_MEMORY_MAX = 200


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    folder = tmp_path_factory.mktemp("failing")
    with single_node(folder, sqs_address=sqs_address(), held_per_consumer_max=IN_MEMORY_MAX) as started:
        yield started


class NativeTopic:
    def __init__(self, client, name):
        self.client, self.name = client, name
        client.put_topic(name, {"fairness": "key", "maxDeliveries": 0})

    def send(self, keys):
        self.client.publish_batch(self.name, [NewMessage(key, partition_key=key) for key in keys])

    def work(self):
        """Takes up to ten messages, fails those of the key `broken`, and returns their keys."""
        messages = self.client.pull(self.name, "workers", count=10)
        nacks = [Nack(each.lease.id, delay_ms=0) for each in messages if each.partition_key == "broken"]
        acks = [each.lease.id for each in messages if each.partition_key != "broken"]
        self.client.settle(self.name, "workers", ack=acks, nack=nacks)
        return [each.partition_key for each in messages]


class SqsQueue:
    def __init__(self, client):
        self.queue = Queue(client)

    def send(self, keys):
        for start in range(0, len(keys), 10):
            entries = [
                {"Id": str(number), "MessageBody": key or "none"} | ({"MessageGroupId": key} if key else {})
                for number, key in enumerate(keys[start : start + 10])
            ]
            assert not self.queue.send_message_batch(Entries=entries).get("Failed")

    def work(self):
        messages = self.queue.receive()
        entries = [
            (each["Body"], {"Id": str(n), "ReceiptHandle": each["ReceiptHandle"]}) for n, each in enumerate(messages)
        ]
        if failed := [entry | {"VisibilityTimeout": 0} for key, entry in entries if key == "broken"]:
            self.queue.change_message_visibility_batch(Entries=failed)
        if done := [entry for key, entry in entries if key != "broken"]:
            self.queue.delete_message_batch(Entries=done)
        return [key for key, _ in entries]


@pytest.fixture(params=["native", "sqs"])
def queue(request, node):
    if request.param == "sqs":
        yield SqsQueue(sqs_client(sqs_url(node)))
        return
    with Client(node.url) as client:
        yield NativeTopic(client, request.node.originalname[:60])


def test_more_failed_messages_than_fit_into_memory_delay_no_other_key(queue):
    queue.send(["broken"] * (2 * IN_MEMORY_MAX))
    # Retries and new messages alternate, so this delivers each message at least once.
    assert sum(len(queue.work()) for _ in range(4 * IN_MEMORY_MAX // 10 + 1)) > 4 * IN_MEMORY_MAX
    queue.send(["quiet"])
    assert "quiet" in queue.work()[:2]


def test_a_key_that_always_fails_gets_an_equal_share(queue):
    queue.send(["broken"] * 100)
    for _ in range(10):
        queue.work()
    queue.send([f"tenant{number}" for number in range(20) for _ in range(10)])
    shares = Counter(key for _ in range(10) for key in queue.work())
    assert (shares.total(), len(shares)) == (100, 21)
    assert max(shares.values()) == 5


def test_messages_without_a_group_do_not_fall_behind_later_ones(node):
    queue = SqsQueue(sqs_client(sqs_url(node)))
    queue.send([None] * 30 + [f"tenant{number}" for number in range(100)])
    assert [key for _ in range(3) for key in queue.work()] == ["none"] * 30
