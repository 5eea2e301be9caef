"""A caller publishes a job and gets its result in one request."""

import asyncio
import secrets
import threading

import pytest

from falconq_cluster.client import AsyncClient, Client, JobFailed, Queue, WaitTimeout
from falconq_cluster.client.calls import waiting
from falconq_cluster.client.calls.building import JSON, body, nothing
from falconq_cluster.client.calls.jobs import publish_and_look_up
from falconq_cluster.client.calls.messages import NewMessage
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.client.errors import Forbidden, Unauthenticated, UnknownPriority
from falconq_cluster.server.gateway.http.access import Access
from tests.cluster.support.waiting import DEADLINE_SECONDS
from tests.unit.jobs.memory_node import memory_node
from tests.unit.jobs.test_bursts import proxy  # noqa: F401

ADMIN = secrets.token_hex(24)
DOUBLES = Queue("t", int, int)


async def complete(url, count=1, token=None):
    """Completes so many jobs, each with twice its message."""
    async with AsyncClient(url, token=token) as worker:
        while count:
            for message in await worker.pull("t", "c", count=count, wait_ms=1000):
                done = body(complete=[{"id": message.lease.id, "result": 2 * message.message}])
                await worker.ask(Call("POST", "/v1/topics/t/consumers/c/ack", nothing, done, JSON))
                count -= 1


async def test_a_slow_job_is_awaited_by_its_id_so_that_an_outage_does_not_end_the_wait(url, proxy):  # noqa: F811
    async with AsyncClient(proxy.url, timeout_s=DEADLINE_SECONDS) as caller:
        calling = asyncio.create_task(DOUBLES.publish_and_wait(caller, 21, timeout_s=waiting.POLL_MS / 1000))
        await proxy.has_seen("", 2)
        assert not calling.done()
        calling.cancel()


async def test_one_request_publishes_a_job_and_returns_its_result(url, proxy, monkeypatch):  # noqa: F811
    monkeypatch.setattr(waiting, "FIRST_WAIT_MS", waiting.POLL_MS)  # On a busy machine, no job is quick.
    async with AsyncClient(proxy.url, timeout_s=DEADLINE_SECONDS) as caller:
        job, _ = await asyncio.gather(DOUBLES.publish_and_wait(caller, 21, priority="high"), complete(url))
    assert (job.result, job.priority, job.keep_outcome_ms) == (42, "high", 86_400_000)
    assert [path for path, _ in proxy.requests] == ["/v1/topics/t/messages:wait"]


async def test_after_a_lost_response_the_retry_gets_the_result_of_the_same_job(url, client, proxy):  # noqa: F811
    proxy.lost = ":wait"
    async with AsyncClient(proxy.url, timeout_s=DEADLINE_SECONDS) as caller:
        calling = asyncio.create_task(DOUBLES.publish_and_wait(caller, 21))
        await complete(url)
        await proxy.has_seen(":wait", 2)
        proxy.lost = "never"
        assert (await calling).result == 42
    assert client.topic("t").stored_count == 1


async def test_a_wait_that_ends_first_gives_the_id_with_which_to_wait_again(url, client):
    with pytest.raises(WaitTimeout) as raised:
        DOUBLES.publish_and_wait(client, 21, timeout_s=0.01)
    await complete(url)
    assert DOUBLES.wait(client, raised.value.job_id).result == 42


def test_a_job_that_the_node_cannot_look_up_is_still_published_and_named(client):
    with pytest.raises(WaitTimeout) as raised:
        client.publish_and_wait("t", 1, consumer="late", timeout_s=0.01)
    assert raised.value.job is None
    assert [each.id for each in client.peek("t").messages] == [raised.value.job_id]


async def test_a_job_that_fails_raises_its_reason(url, client):
    async with AsyncClient(url, timeout_s=DEADLINE_SECONDS) as caller:
        calling = asyncio.create_task(caller.publish_and_wait("t", 1))
        [message] = await caller.pull("t", "c", wait_ms=20_000)
        await message.reject("no such account")
        with pytest.raises(JobFailed, match="no such account"):
            await calling


def test_a_refused_publish_raises_its_own_error(client):
    with pytest.raises(UnknownPriority):
        DOUBLES.publish_and_wait(client, 1, priority="no such level")


async def test_calls_beyond_the_long_polls_share_their_publishes(url, proxy, monkeypatch):  # noqa: F811
    monkeypatch.setattr(waiting, "LONG_POLLS_MAX", 2)
    async with AsyncClient(proxy.url, timeout_s=DEADLINE_SECONDS) as caller:
        *jobs, _ = await asyncio.gather(*(DOUBLES.publish_and_wait(caller, n) for n in range(9)), complete(url, 9))
    assert [job.result for job in jobs] == list(range(0, 18, 2))
    assert (len(proxy.bodies(":wait")), len(proxy.bodies(":batch"))) == (2, 1)


async def test_a_wait_is_no_publish_in_progress_and_lasts_as_long_as_the_node_allows():
    with memory_node(publishes_max=1, long_poll_ms_max=5000) as url, Client(url) as client:
        client.put_topic("t")
        client.put_consumer("t", "c")
        async with AsyncClient(url) as caller:
            calls = []
            for number in range(5):
                call = publish_and_look_up("t", NewMessage(number), None, wait_ms=60_000)
                calls.append(asyncio.create_task(caller.ask(call.changed(may_pause=False))))
                await caller.consume("t", "c2", wait_ms=5000)
            assert not any(each.done() for each in calls)
            await complete(url, 5)
            await asyncio.gather(*calls)


async def test_the_caller_needs_a_role_that_reads_outcomes_and_sees_only_what_that_allows():
    with memory_node(admin_token=ADMIN) as url, Client(url, token=ADMIN) as admin:
        admin.put_topic("t")
        admin.put_consumer("t", "c")
        for number, roles in enumerate((["publish"], ["track"], ["publish", "track:other"])):
            with Client(url, token=admin.create_token(f"n{number}", roles).token) as caller, pytest.raises(Forbidden):
                DOUBLES.publish_and_wait(caller, 21)
        assert admin.topic("t").stored_count == 0
        async with AsyncClient(url, token=admin.create_token("web", ["publish:t", "track:t"]).token) as caller:
            job, _ = await asyncio.gather(DOUBLES.publish_and_wait(caller, 21), complete(url, token=ADMIN))
        assert (job.result, job.has_message) == (42, False)


async def test_a_lookup_whose_token_loses_the_role_track_during_the_wait_gets_no_result(monkeypatch):
    def noted(access, request, handler=None):
        if request.operation.may_wait:
            has_begun.set()
        return handle(access, request, handler)

    has_begun = threading.Event()
    handle = Access.handle
    monkeypatch.setattr(Access, "handle", noted)
    with memory_node(admin_token=ADMIN) as url, Client(url, token=ADMIN) as admin:
        job = admin.publish("t", 1, keep_outcome_ms="1h").id
        admin.put_consumer("t", "c")
        async with AsyncClient(url, token=admin.create_token("web", ["publish", "track"]).token) as caller:
            calling = asyncio.create_task(caller.job("t", job, wait_ms=20_000))
            await asyncio.to_thread(has_begun.wait, 20)
            admin.change_token_roles("web", ungrant=["track"])
            await complete(url, token=ADMIN)
            with pytest.raises(Unauthenticated):
                await calling


async def test_a_token_that_is_revoked_during_the_wait_gets_no_result():
    with memory_node(admin_token=ADMIN) as url, Client(url, token=ADMIN) as admin:
        admin.put_topic("t")
        admin.put_consumer("t", "c")
        async with AsyncClient(url, token=admin.create_token("web", ["publish", "track"]).token) as caller:
            calling = asyncio.create_task(caller.ask(publish_and_look_up("t", NewMessage(1), None, wait_ms=20_000)))
            await asyncio.to_thread(admin.consume, "t", "c2", wait_ms=20_000)
            admin.revoke_token("web")
            await complete(url, token=ADMIN)
            published, job = await calling
        assert (bool(published.id), job) == (True, None)
