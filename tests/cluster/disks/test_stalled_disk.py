"""A single node whose disk stalls for longer than a lease still answers its probes, and ends no lease (P7, P11)."""

import asyncio

import pytest

from falconq_cluster.client import AsyncClient, Handlers, Queue
from tests.cluster.support.waiting import DEADLINE_SECONDS, stays, until

pytestmark = pytest.mark.rule("P7", "P11")

LEASE_MS = 6000
JOBS = Queue("jobs", int)
JOB_COUNT = 5
TOPIC = "/v1/topics/held"


async def test_a_single_node_whose_disk_stalls_answers_its_probes_and_repeats_no_job(make_cluster, sync_shim, http):
    cluster = make_cluster(count=1, preload=sync_shim, sync_stall_ms=100)
    cluster.start()
    await cluster.wait_ready()
    [node] = cluster.running
    runs = []
    may_end = asyncio.Event()
    handlers = Handlers(concurrency=2 * JOB_COUNT, lease_ms=LEASE_MS)

    @handlers.on(JOBS)
    async def work(job):
        runs.append(job.message)
        await may_end.wait()

    async def post(path, body):
        return await http.call("POST", f"{node.url}{TOPIC}/{path}", json=body)

    async def all_jobs_run():
        return len(runs) >= JOB_COUNT

    async def is_not_ready():
        answer = await http.ask(node, "/readyz")
        assert answer is not None, "the node does not answer"
        return answer.status == 503

    async def probes_answer():
        answers = [await http.ask(node, path) for path in ("/livez", "/readyz", "/metrics")]
        return [answer and answer.status for answer in answers] == [200, 503, 200]

    async with AsyncClient(node.url, timeout_s=DEADLINE_SECONDS) as client:
        for number in range(JOB_COUNT):
            await JOBS.publish(client, number)
        worker = asyncio.create_task(handlers.drain(client))
        try:
            await until("all jobs run", all_jobs_run)
            await post("messages", {"message": "held"})
            [delivery] = (await post("consumers/c/pull", {"leaseMs": LEASE_MS})).body["deliveries"]

            node.hang_file.touch()
            stalled = asyncio.create_task(client.publish("other", 1))
            await until("the node has noticed the stall", is_not_ready)
            await stays("the probes answer", probes_answer, seconds=LEASE_MS / 1000)
            node.hang_file.unlink()
            await stalled

            async def extend():
                extension = {"id": delivery["lease"]["id"], "leaseMs": 60_000}
                answer = await post("consumers/c/ack", {"extend": [extension]})
                return None if answer.status == 503 else answer

            extended = await until("the node serves again", extend)
            assert extended.status == 200, extended.body
            may_end.set()
            await asyncio.wait_for(worker, DEADLINE_SECONDS)
        finally:
            node.hang_file.unlink(missing_ok=True)
            worker.cancel()
    assert sorted(runs) == list(range(JOB_COUNT))
