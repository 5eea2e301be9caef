"""What a node responds to SQS clients while it can't reach a leader."""

import asyncio

from tests.cluster.support.sqs import INVALID, Queue, open_endpoints, refused, sqs_client, sqs_url


async def test_a_change_is_not_refused_by_settings_that_may_be_stale(make_cluster):
    cluster = make_cluster()
    open_endpoints(cluster)
    cluster.start()
    await cluster.wait_ready()
    leader = await cluster.leader()
    follower, other = (node for node in cluster.nodes.values() if node is not leader)
    queue = await asyncio.to_thread(lambda: Queue(sqs_client(sqs_url(follower))))
    with refused(INVALID):
        await asyncio.to_thread(queue.remove_permission, Label="senders")
    leader.kill()
    other.kill()
    with refused("ServiceUnavailable", 503):
        await asyncio.to_thread(queue.remove_permission, Label="senders")
