"""A suspect is alone in its whole process, and is blamed only if it was."""

import asyncio

import pytest

from falconq_cluster.client import AsyncClient, Client
from falconq_cluster.client.workers.engine import isolation
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, until


@pytest.fixture
def url(tmp_path):
    """The topic `suspect` has a job that has lost two leases, and `long` has an ordinary one."""
    with single_node(tmp_path) as node, Client(node.url) as client:
        for topic in ("suspect", "long"):
            client.put_topic(topic, {"retry": {"minMs": 0, "maxMs": 0}})
            client.publish(topic, topic)
        for _ in range(2):
            assert client.pull("suspect", "c", lease_ms=1_000, wait_ms=20_000)
        yield node.url


@pytest.mark.parametrize(
    ("wait_s", "expected"), [(3600, ["long", "end", "announced", "suspect"]), (0.1, ["long", "suspect", "end"])]
)
async def test_a_suspect_waits_for_the_job_of_another_run_and_is_announced_only_if_that_has_ended(
    url, monkeypatch, caplog, wait_s, expected
):
    events, gate, announce = [], asyncio.Event(), isolation.Isolation._announce
    monkeypatch.setattr(isolation, "ALONE_WAIT_S", wait_s)
    monkeypatch.setattr(isolation.Isolation, "_announce", lambda *args: events.append("announced") or announce(*args))

    async def handle(job):
        events.append(job.message)
        if job.message == "long":
            await gate.wait()
            events.append("end")

    async def has_come(text):
        return text in (caplog.text if " " in text else events)

    async with AsyncClient(url) as client:
        workers = [client.worker(topic, "c") for topic in ("long", "suspect")]
        runs = []
        for worker, text in zip(workers, ("long", "runs alone" if wait_s > 1 else "suspect"), strict=True):
            worker.handler(handle)
            runs.append(asyncio.create_task(worker.run()))
            await until(text, lambda text=text: has_come(text))
        gate.set()
        for text in ("end", "suspect"):
            await until(text, lambda text=text: has_come(text))
        for worker in workers:
            worker.stop()
        await asyncio.gather(*runs)
    assert events == expected


@pytest.mark.parametrize("topics", [("suspect", "long"), ("long", "suspect")], ids="-".join)
async def test_a_drain_in_a_handler_ends_whichever_job_is_a_suspect(url, monkeypatch, topics):
    monkeypatch.setattr(isolation, "ALONE_WAIT_S", 3600)
    async with AsyncClient(url) as client:
        outer, inner = (client.worker(topic, "c", stop_s=0) for topic in topics)
        inner.handler(lambda _: None)

        async def is_drained(worker):
            return await worker.drain() == 1

        @outer.handler
        async def handle(_):
            await until("the inner job is done", lambda: is_drained(inner))

        async with asyncio.timeout(DEADLINE_SECONDS):
            await until("the outer job is done", lambda: is_drained(outer))
