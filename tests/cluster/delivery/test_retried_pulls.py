"""A retried pull finds its leases after a change of leader, however many other messages are leased."""

import asyncio

from falconq_cluster.client import AsyncClient, NewMessage
from tests.cluster.support.waiting import DEADLINE_SECONDS, until

LEASED, PULLED, WORKERS = 20_000, 400, 300


async def test_retried_pulls_find_their_leases_behind_twenty_thousand_others(make_cluster, http):
    cluster = make_cluster()
    cluster.start()
    await cluster.wait_ready()
    async with AsyncClient([node.url for node in cluster.running], timeout_s=DEADLINE_SECONDS) as client:
        await client.put_topic("jobs", {"maxInFlight": 50_000, "leaseMs": 3_600_000})
        for _ in range(3):
            await client.publish_batch("jobs", [NewMessage("job")] * 7000)
        for _ in range(LEASED // PULLED):
            assert len(await client.pull("jobs", "c", count=PULLED)) == PULLED

    async def pull(node, worker):
        async def attempt():
            headers = {"Pull-Id": f"{worker:032x}", "Pull-Retry": "true"}
            url = f"{node.url}/v1/topics/jobs/consumers/c/pull"
            answer = await http.call("POST", url, json={"max": 3}, headers=headers)
            return [each["lease"]["id"] for each in answer.body["deliveries"]] if answer.status == 200 else None

        return await until("the pull has messages", attempt)

    leader = await cluster.leader()
    first_tries = await asyncio.gather(*(pull(leader, worker) for worker in range(WORKERS)))
    leader.kill()
    survivor = cluster.running[0]
    assert await asyncio.gather(*(pull(survivor, worker) for worker in range(WORKERS))) == first_tries
