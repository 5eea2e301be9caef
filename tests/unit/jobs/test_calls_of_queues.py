"""A `Queue` looks up, lists, retries, cancels and schedules its jobs, with either kind of client."""

import inspect
from dataclasses import dataclass
from uuid import UUID

import pytest

from falconq_cluster.client import AsyncClient, Handlers, Queue, RejectMessage
from falconq_cluster.client.errors import MessageNotFound, UnknownPriority


@dataclass
class Export:
    account: int
    customer: str = "acme"


EXPORTS = Queue("exports", Export, UUID, partition_key=lambda each: each.customer)
UNIQUE = Queue("exports", Export, UUID, unique_key=lambda each: each.account or None, if_waiting="replace")
PLAIN = Queue("exports", Export)


@pytest.fixture(params=["blocking", "async"])
async def either(request, client, url):
    if request.param == "blocking":
        yield client
        return
    async with AsyncClient(url) as made:
        yield made


async def done(result):
    """Returns the result of a call with either kind of client."""
    if inspect.isasyncgen(result):
        return [each async for each in result]
    return await result if inspect.isawaitable(result) else result


async def drain(url, handler, **options):
    handlers = Handlers(**options)
    handlers.on(EXPORTS)(handler)
    async with AsyncClient(url) as client:
        return await handlers.drain(client)


def reject(job):
    raise RejectMessage(f"account {job.message.account} is closed")


async def test_a_job_is_found_by_its_id_or_its_key_with_a_result_of_the_queue_s_type(client, either, url):
    job_id = UNIQUE.publish(client, Export(7), partition_key="acme").id
    assert (await done(UNIQUE.job(either, job_id))).status == "waiting"
    await drain(url, lambda job: UUID(int=job.message.account))
    for name in ({"job_id": job_id}, {"unique_key": 7}):
        assert (await done(UNIQUE.job(either, **name, partition_key="acme"))).result == UUID(int=7)
        with pytest.raises(MessageNotFound):
            await done(UNIQUE.job(either, **name, partition_key="birch"))


@pytest.mark.parametrize("name", [{}, {"job_id": "1.0", "unique_key": 7}])
def test_a_job_is_named_in_exactly_one_way(client, name):
    with pytest.raises(TypeError, match="either its id or its unique_key"):
        UNIQUE.job(client, **name)


@pytest.mark.parametrize("consumer", [None, "billing"])
async def test_dead_jobs_are_listed_and_retried(client, either, url, consumer):
    EXPORTS.publish_batch(client, [Export(1), Export(2), Export(2, "birch")])
    if consumer:
        for name in (consumer, "other"):
            client.put_consumer(EXPORTS.name, name)
    await drain(url, reject, consumer=consumer)
    [dead] = await done(EXPORTS.jobs(either, status="dead", partition_key="acme", error="2", consumer=consumer))
    assert dead.message == {"account": 2, "customer": "acme"}
    assert (await done(EXPORTS.retry_jobs(either, [dead.id], status="retrying", consumer=consumer))).count == 0
    assert (await done(EXPORTS.retry_jobs(either, [dead.id], status="dead", consumer=consumer))).count == 1
    assert await drain(url, lambda _: UUID(int=0), consumer=consumer) == 1


async def test_only_its_customer_retries_or_cancels_a_flow(client, either, url):
    first = UNIQUE.publish(client, Export(7), partition_key="acme")
    await drain(url, reject)
    second = UNIQUE.publish(client, Export(8), partition_key="acme")
    for call, key in ((UNIQUE.retry_flow, 7), (UNIQUE.cancel_flow, 8)):
        with pytest.raises(MessageNotFound):
            await done(call(either, unique_key=key, partition_key="birch"))
    assert (await done(UNIQUE.retry_flow(either, first.id, partition_key="acme"))).count == 1
    assert (await done(UNIQUE.cancel_flow(either, second.id, partition_key="acme"))).flow_status == "cancelled"
    assert await drain(url, lambda _: UUID(int=0)) == 1


def test_a_waiting_job_without_a_kept_outcome_is_not_said_to_be_gone(client):
    job_id = PLAIN.publish(client, Export(7)).id
    for call in (PLAIN.cancel_flow, PLAIN.retry_flow, PLAIN.flow_progress):
        with pytest.raises(MessageNotFound, match=r"keeps no outcome for job .* may still run"):
            call(client, job_id)
    assert PLAIN.job(client, job_id).status == "waiting"


async def test_a_schedule_creates_a_work_queue_and_has_the_queue_s_options(client, either, url):
    defaults = {"priority": "high", "headers": {"a": "1"}, "delay_ms": "1h", "keep_outcome_ms": "1h"}
    queue = Queue("exports", Export, UUID, partition_key=lambda each: each.customer, **defaults)
    made = await done(queue.put_schedule(either, "nightly", Export(7), every_ms="1d", headers={"b": "2"}))
    assert (made.priority, made.partition_key, made.headers) == ("high", "acme", {"a": "1", "b": "2"})
    assert client.topic("exports").settings["workQueue"]
    run = (await done(queue.run_schedule(either, "nightly"))).last_run
    assert await drain(url, lambda job: UUID(int=job.message.account)) == 1
    assert queue.wait(client, run.id).result == UUID(int=7)


@pytest.mark.parametrize(
    ("of_topic", "kept_ms"), [({}, 86_400_000), ({"keepOutcomeMs": "1h"}, 3_600_000)], ids=["day", "topic's time"]
)
async def test_a_scheduled_job_keeps_its_result_like_a_published_one(client, url, of_topic, kept_ms):
    client.put_topic("exports", of_topic)
    queue = Queue("exports", Export, UUID)
    queue.put_schedule(client, "nightly", Export(7), cron="@daily")
    run = queue.run_schedule(client, "nightly").last_run
    assert await drain(url, lambda job: UUID(int=job.message.account)) == 1
    job = queue.wait(client, run.id)
    assert (job.result, job.keep_outcome_ms) == (UUID(int=7), kept_ms)


@pytest.mark.parametrize(
    ("options", "kept_ms"),
    [({}, 0), ({"skip_if_unsettled": True}, 86_400_000), ({"skip_if_unsettled": True, "keep_outcome_ms": 5}, 5)],
)
def test_a_run_keeps_its_outcome_so_that_the_next_one_can_wait_for_its_steps(client, options, kept_ms):
    PLAIN.put_schedule(client, "nightly", Export(7), cron="@daily", **options)
    run = PLAIN.run_schedule(client, "nightly").last_run
    assert (PLAIN.job(client, run.id).keep_outcome_ms or 0) == kept_ms


def test_a_schedule_ignores_what_the_queue_says_about_unique_keys(client):
    queue = Queue("exports", Export, if_waiting="replace", delay_ms="5s", replace_within_ms="1m")
    assert queue.put_schedule(client, "nightly", Export(7), cron="@daily").message["account"] == 7


def test_a_schedule_leaves_an_existing_topic_as_it_is(client):
    client.put_topic("exports")
    UNIQUE.put_schedule(client, "nightly", Export(0), cron="@daily")
    assert not client.topic("exports").settings.get("workQueue")


@pytest.mark.parametrize(
    ("queue", "message", "options", "error", "text"),
    [
        (EXPORTS, "seven", {}, TypeError, "does not fit"),
        (EXPORTS, Export(7), {"delay_ms": 5}, TypeError, "delay_ms is no option"),
        (EXPORTS, Export(7), {"priority": "typo"}, UnknownPriority, "typo"),
        (UNIQUE, Export(7), {}, ValueError, "unique key"),
    ],
)
def test_a_refused_schedule_leaves_no_topic_behind(client, queue, message, options, error, text):
    with pytest.raises(error, match=text):
        queue.put_schedule(client, "nightly", message, cron="@daily", **options)
    assert "exports" not in [each.name for each in client.topics(fresh=True)]


def test_a_topic_file_takes_work_queue_only_for_the_topic(client):
    schedule = {"cron": "@daily", "message": 1, "workQueue": True}
    with pytest.raises(ValueError, match="setting of the topic"):
        client.apply({"topics": {"exports": {"schedules": {"nightly": schedule}}}})
