"""A FIFO group keeps its order when its delayed messages are released late."""

import asyncio
import time

from botocore.exceptions import EndpointConnectionError

from falconq_cluster.client import Client, NewMessage
from tests.cluster.support.single import single_node
from tests.cluster.support.sqs import Queue, sqs_address, sqs_client, sqs_url
from tests.cluster.support.waiting import until

DELAY_S, COUNT, BACKLOG = 4, 20, 10_000
"""The backlog of another topic is due first, and its release takes a hundred log entries."""


async def test_a_message_waits_for_overdue_ones_after_the_delay_was_shortened(tmp_path):
    with single_node(tmp_path, sqs_address=sqs_address()) as node, Client(node.url) as native:
        queue = Queue(sqs_client(sqs_url(node)), fifo=True, DelaySeconds=DELAY_S)
        native.publish_batch("other", [NewMessage(0, delay_ms=3000 + number % 400) for number in range(BACKLOG)])
        queue.send("0", "g")
        queue.set(DelaySeconds=0)
        overdue_at = time.monotonic() + DELAY_S + 1.5
        for number in range(1, COUNT):
            queue.send(str(number), "g")
        node.kill()
        await asyncio.sleep(overdue_at - time.monotonic())
        node.start()

        async def has_sent():
            try:
                return queue.send(str(COUNT), "g")
            except queue.client.exceptions.ClientError, EndpointConnectionError:
                return None

        async def have_entered():
            return queue.counts() == (COUNT + 1, 0, 0)

        await until("one more is sent", has_sent)
        await until("all have entered", have_entered)
        assert [each.message for each in native.peek(queue.name, count=1000).messages] == list(
            map(str, range(COUNT + 1))
        )
