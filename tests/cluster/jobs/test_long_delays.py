"""On a real node, a job waits for as long as was asked, and can be replaced meanwhile."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from falconq_cluster.client import AsyncClient, Postpone, RetryLater
from falconq_cluster.client.errors import BadRequest
from tests.cluster.support.faketime import FakedClock
from tests.cluster.support.waiting import DEADLINE_SECONDS, until


@pytest.fixture
def clock(tmp_path):
    return FakedClock(tmp_path)


@pytest.fixture
async def node(make_cluster, clock):
    cluster = make_cluster(count=1)
    cluster["n1"].start(**clock.environment)
    await cluster.wait_ready()
    return cluster["n1"]


@pytest.fixture
async def client(node):
    async with AsyncClient(node.url, timeout_s=DEADLINE_SECONDS) as made:
        yield made


async def test_a_redelivery_waits_for_up_to_a_year_and_a_longer_delay_is_refused(client, node, clock):
    await client.put_topic("t", {"workQueue": True, "retry": {"minMs": "100d", "maxMs": "365d"}})
    outcomes = {"postponed": (Postpone, "30d"), "retried": (RetryLater, "365d"), "refused": (Postpone, "366d")}
    ids = {name: (await client.publish("t", name)).id for name in outcomes}
    worker = client.worker("t", "c")

    @worker.handler
    async def handle(job):
        outcome, delay = outcomes[job.message]
        raise outcome(delay)

    async def all_wait():
        return (await client.consumer("t", "c")).returned == len(ids)

    await client.put_consumer("t", "c")
    running = asyncio.create_task(worker.run())
    await until("all jobs wait", all_wait)
    worker.stop()
    await running
    jobs = {name: await client.job("t", job_id, consumer="c") for name, job_id in ids.items()}
    waits = {name: datetime.fromisoformat(job.next_try_at) - datetime.now(UTC) for name, job in jobs.items()}
    days = {name: round(wait / timedelta(days=1)) for name, wait in waits.items()}
    assert (days["postponed"], days["retried"]) == (30, 365)
    assert "at most 365 days" in jobs["refused"].error

    await client.publish("t", "nacked")
    [nacked] = await client.pull("t", "c")
    with pytest.raises(BadRequest, match="delayMs"):
        await nacked.nack(delay_ms="366d")
    await nacked.nack(delay_ms="60d")
    await clock.jump(node, "+29d")
    assert await client.pull("t", "c", count=10, wait_ms=500) == []
    await clock.jump(node, "+31d")
    assert [each.message for each in await client.pull("t", "c", count=10, wait_ms=20_000)] == ["postponed"]


async def test_a_reminder_that_is_moved_twice_runs_once(client, node, clock):
    def move(text, delay):
        return client.publish("t", text, unique_key="visit", if_waiting="replace", delay_ms=delay)

    first = await move("first", "1h")
    await move("second", "6h")
    await clock.jump(node, "+3h")
    last = await move("last", "6h")
    assert (last.unique, last.id) == ("replaced", first.id)
    await clock.jump(node, "+10h")
    assert [each.message for each in await client.pull("t", "c", count=10, wait_ms=20_000)] == ["last"]
