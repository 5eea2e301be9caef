"""Measures failing and slow jobs at scale, on one real node with default settings.

Each run fills an SQS queue through the native port, whose batches are larger, and then uses both ports.
"""

import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.fairness.scale import MILLION, private_mb
from bench.tables import markdown
from falconq_cluster.client import Client, Nack, NewMessage
from tests.cluster.support.processes import Node
from tests.cluster.support.single import single_node
from tests.cluster.support.sqs import Queue, sqs_address, sqs_client, sqs_url
from tests.cluster.support.waiting import wait_for

TOPIC, CONSUMER = "jobs", "sqs"
PULLED, BATCH = 400, 10_000
PASSED_BYTES, MESSAGE_BYTES = 2 * 10**9, 10_000


@contextmanager
def _queue() -> Iterator[tuple[Node, Client, Queue]]:
    with (
        tempfile.TemporaryDirectory() as directory,
        single_node(Path(directory), sqs_address=sqs_address()) as node,
        Client(node.url, timeout_s=120) as client,
    ):
        yield node, client, Queue(sqs_client(sqs_url(node)), TOPIC, VisibilityTimeout=43_200)


def _fail(client: Client, count: int) -> None:
    """Publishes messages of one key, and fails each of them at least once. All of them are due again at once."""
    for _ in range(count // BATCH):
        client.publish_batch(TOPIC, [NewMessage("broken", partition_key="broken")] * BATCH)
    while sum(client.consumer(TOPIC, CONSUMER).lag.values()):
        for _ in range(BATCH // PULLED):
            messages = client.pull(TOPIC, CONSUMER, count=PULLED)
            client.settle(TOPIC, CONSUMER, nack=[Nack(each.lease.id, delay_ms=0) for each in messages])


def failures() -> Iterator[str]:
    rows = []
    with _queue() as (node, client, queue):
        queue.send_message(MessageBody="broken", MessageGroupId="broken")
        for added in (MILLION // 10, MILLION - MILLION // 10):
            _fail(client, added)
            waiting = client.consumer(TOPIC, CONSUMER).returned
            client.publish(TOPIC, "quiet", partition_key="quiet")
            native = [client.pull(TOPIC, CONSUMER)[0].partition_key for _ in range(10)].index("quiet") + 1
            queue.send_message(MessageBody="calm", MessageGroupId="calm")
            through_sqs = [each["Body"] for each in queue.receive()].index("calm") + 1
            rows.append((f"{waiting:,}", native, through_sqs, f"{private_mb(node.process.pid):.0f}"))
    heading = ("failed messages of one key", "another key is delivery, natively", "through SQS", "memory, MB")
    yield markdown(heading, rows, texts=0)


def straggler() -> Iterator[str]:
    heading = ("passed behind a hidden message", "largest store", "store at the end", "seconds until then")
    with _queue() as (node, client, queue):
        queue.send_message(MessageBody="slow")
        queue.receive()
        largest = 0
        for _ in range(PASSED_BYTES // (100 * MESSAGE_BYTES)):
            client.publish_batch(TOPIC, [os.urandom(MESSAGE_BYTES // 2).hex() for _ in range(100)])
            messages = client.pull(TOPIC, CONSUMER, count=100)
            assert len(messages) == 100
            client.settle(TOPIC, CONSUMER, ack=[each.lease.id for each in messages])
            largest = max(largest, node.store_bytes())
        ended = time.monotonic()
        wait_for("the store has shrunk", lambda: client.topic(TOPIC).stored_count == 1 and node.store_bytes() < 10**8)
        sizes = [f"{size / 10**6:,.0f} MB" for size in (PASSED_BYTES, largest, node.store_bytes())]
        yield markdown(heading, [(*sizes, f"{time.monotonic() - ended:.0f}")], texts=0)
