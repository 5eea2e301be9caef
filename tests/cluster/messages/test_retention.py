"""Retention on real nodes."""

import asyncio
from functools import partial

import aiohttp
import pytest

from falconq_cluster.client import AsyncClient, NewMessage
from falconq_cluster.server.machine.format.keys import BATCH
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster, store_dump
from tests.cluster.support.waiting import DEADLINE_SECONDS, until

MESSAGES = 600
KEPT = 100
PUBLISHERS = 10


async def test_a_topic_keeps_its_newest_messages_over_a_kill_of_the_leader_and_all_stores_agree(
    cluster: Cluster, http: Http
) -> None:
    nodes = list(cluster.nodes.values())
    topic = {"retention": {"messages": KEPT}, "overflow": "drop-oldest"}
    assert (await http.call("PUT", f"{nodes[0].url}/v1/topics/t", json=topic)).status == 201
    numbers = iter(range(MESSAGES))
    published = 0

    async def is_published(number: int) -> bool:
        node = nodes[number % len(nodes)]
        headers = {"Idempotency-Key": str(number)}
        try:
            answer = await http.call("POST", f"{node.url}/topic/t/publish", json={"message": number}, headers=headers)
        except aiohttp.ClientError, TimeoutError:
            return False
        return answer.status == 200

    async def publish() -> None:
        nonlocal published
        for number in numbers:
            await until(f"message {number} is published", partial(is_published, number))
            published += 1

    async def kill() -> None:
        async def is_halfway() -> bool:
            return published >= MESSAGES // 2

        await until("half is published", is_halfway)
        leader = await cluster.leader()
        leader.kill()
        leader.start()

    await asyncio.gather(kill(), *(publish() for _ in range(PUBLISHERS)))
    await cluster.wait_ready()

    async def is_trimmed() -> bool:
        answers = [await http.get(node, "/topics/t/partitions") for node in nodes]
        return all(answer.body["partitions"][0]["firstOffset"] == MESSAGES - KEPT for answer in answers)

    await until("as many messages are kept as shall be", is_trimmed)
    for node in nodes:
        kept = (await http.get(node, "/topic/t/peek", batch=1000)).body["messages"]
        assert [message["offset"] for message in kept] == list(range(MESSAGES - KEPT, MESSAGES))
        # Those that were published last are kept: no publisher was further ahead than the others by much.
        assert min(message["message"] for message in kept) > MESSAGES - KEPT - 5 * PUBLISHERS

    async def is_erased() -> bool:
        stored = [await cluster.metric(node, "falconq_trimmed_messages_total") for node in nodes]
        return sum(stored) > 0

    await until("the leader has counted", is_erased)
    await cluster.compare_stores()
    batches = [sum(key[:1] == BATCH for key in store_dump(node)) for node in nodes]
    print(f"\n{MESSAGES} messages were published and {KEPT} kept: {batches[0]} record batches are stored")
    assert len(set(batches)) == 1
    assert batches[0] <= KEPT + PUBLISHERS


@pytest.mark.parametrize("overflow", ["drop-oldest", "reject"])
async def test_expired_messages_neither_push_a_job_out_of_a_work_queue_nor_keep_one_out(cluster, overflow):
    async with AsyncClient([node.url for node in cluster.running], timeout_s=DEADLINE_SECONDS) as client:
        await client.put_topic("jobs", {"retention": {"acked": True, "messages": 10}, "overflow": overflow})
        await client.put_consumer("jobs", "c")
        await client.publish("jobs", "first")
        for number in range(9):
            last = await client.publish("jobs", number, ttl_ms=300, keep_outcome_ms=600_000)

        async def has_expired():
            return (await client.job("jobs", last.id)).status == "expired"

        await until("all nine have expired", has_expired)
        await client.publish("jobs", "second")

        async def is_within_its_limit():
            return sum((await client.consumer("jobs", "c")).lag.values()) <= 10

        await until("the topic has made room", is_within_its_limit)
        assert [job.message for job in await client.pull("jobs", "c", count=10)] == ["first", "second"]
        assert not any((await client.consumer("jobs", "c")).lost.values())
    await cluster.compare_stores()


async def test_expired_messages_free_a_quota_on_a_cluster_that_writes_nothing(cluster):
    async with AsyncClient([node.url for node in cluster.running], timeout_s=DEADLINE_SECONDS) as client:
        await client.put_topic("jobs", {"quotas": {"storedBytes": 1 << 20}})
        await client.publish("jobs", "live")
        await client.publish_batch("jobs", [NewMessage("x" * 100_000, ttl_ms=500)] * 9)

        async def has_only_the_live_one():
            return len(await cluster.read_all(cluster.running[0], "jobs")) == 1

        await until("the expired messages have left", has_only_the_live_one)
