"""Callers that publish and wait in one request get their own results, although the node that they wait at dies."""

import asyncio

from falconq_cluster.client import AsyncClient, Handlers, Queue
from tests.cluster.support.waiting import DEADLINE_SECONDS, until

DOUBLES = Queue("doubles", int, int)
CALLERS = 10


async def test_each_job_is_stored_once_and_answered_after_the_leader_is_killed(make_cluster):
    cluster = make_cluster(count=3)
    cluster.start()
    await cluster.wait_ready()
    handlers = Handlers()
    handlers.on(DOUBLES)(lambda job: 2 * job.message)
    async with AsyncClient([node.url for node in cluster.running], timeout_s=DEADLINE_SECONDS) as client:
        await client.put_topic(DOUBLES.name)
        calls = asyncio.gather(*(DOUBLES.publish_and_wait(client, number) for number in range(CALLERS)))

        async def are_published():
            return (await client.topic(DOUBLES.name)).stored_count == CALLERS

        await until("all jobs are published", are_published)
        (await cluster.leader()).kill()  # The client sends its requests to the leader.
        assert await handlers.drain(client) == CALLERS
        assert [job.result for job in await calls] == list(range(0, 2 * CALLERS, 2))
        assert await handlers.drain(client) == 0
        assert await are_published()
