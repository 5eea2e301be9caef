"""With default settings, a job waits a year for its worker, whichever way it has come. One way is the outbox."""

import asyncio

from falconq_cluster import outbox
from falconq_cluster.client import AsyncClient, Queue
from tests.cluster.outbox.rows import insert, wait_until_relayed
from tests.cluster.support.faketime import FakedClock
from tests.cluster.support.waiting import DEADLINE_SECONDS, until

TOPICS = ("http", "original", "outbox", "queue", "queue-outbox")


async def test_a_job_is_there_after_a_year_and_then_runs_once(make_cluster, http, database, start_relay, tmp_path):
    cluster, clock = make_cluster(count=1), FakedClock(tmp_path)
    node = cluster["n1"]
    node.start(**clock.environment)
    await cluster.wait_ready()
    async with AsyncClient(node.url, timeout_s=DEADLINE_SECONDS) as client:
        await http.call("POST", f"{node.url}/v1/topics/http/messages", json={"message": "http"})
        await http.publish(node, "original", "original")
        await Queue("queue", str).publish(client, "queue")
        insert(database, [outbox.row("outbox", "outbox"), Queue("queue-outbox", str).outbox_row("queue-outbox")])
        relay = start_relay(node.url)
        await asyncio.to_thread(wait_until_relayed, database)
        relay.kill()
        await client.put_topic("witness", {"retention": "365d", "overflow": "drop-oldest"})
        await client.publish("witness", 1)

    await clock.jump(node, "+366d")
    async with AsyncClient(node.url, timeout_s=DEADLINE_SECONDS) as client:

        async def has_year_passed():
            return not (await client.topic("witness")).stored_count

        await until("the witness has reached its age limit", has_year_passed)
        for topic in TOPICS:
            [job] = await client.pull(topic, "default", count=10)
            assert job.message == topic
            await job.ack()
            assert await client.pull(topic, "default") == []
