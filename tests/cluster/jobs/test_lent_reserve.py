"""A full queue drains although its handlers publish through a thread or a task that they have not started."""

import asyncio
import threading
from multiprocessing.pool import ThreadPool

import pytest

from falconq_cluster.client import AsyncClient, BatchError, Client
from falconq_cluster.client.errors import TopicFull
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

JOB_COUNT = 8
BRIEF_S = 2


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("lent"), Http(), count=1)
    cluster.start()
    yield cluster.running[0].url
    cluster.close()


def publish_batch(client, topic, message):
    client.publish_batch(topic, [message])


def produce_by_timer(client, topic, message):
    with client.producer(topic, delivery_s=BRIEF_S) as producer:
        producer.publish(message)
        wait_for(
            "the timer has sent it", lambda: "falconq-producer" not in {each.name for each in threading.enumerate()}
        )


def produce(client, topic, message):
    with client.producer(topic, delivery_s=BRIEF_S) as producer:
        producer.publish(message)


def produce_with_callback(client, topic, message):
    errors = []
    options = {"exactly_once": False, "on_delivery": lambda _, error: errors.append(error)}
    with client.producer(topic, delivery_s=BRIEF_S, **options) as producer:
        producer.publish(message)
    if errors[0] is not None:
        raise errors[0]


@pytest.mark.parametrize("publish", [Client.publish, publish_batch, produce, produce_by_timer, produce_with_callback])
def test_the_reserve_is_lent_only_to_that_thread_and_topic_and_only_while_jobs_run(url, publish):
    def is_refused_in(pool, topic):
        try:
            pool.apply(publish, (brief, topic, "new work"))
        except TopicFull, BatchError:
            return True
        return False

    topic, other, done, refusals = publish.__name__, f"{publish.__name__}-other", set(), []
    with (
        Client(url, timeout_s=DEADLINE_SECONDS) as client,
        Client(url, timeout_s=BRIEF_S) as brief,
        ThreadPool(1) as sender,
        ThreadPool(1) as bystander,
    ):
        client.put_topic(topic, {"workQueue": True, "retention": {"messages": JOB_COUNT}})
        client.publish_batch(topic, [[number, 1] for number in range(JOB_COUNT)])
        worker = client.worker(topic, "c", concurrency=1)

        @worker.handler
        def fetch(job):
            match job.message:
                case [number, 1]:
                    sender.apply(publish, (brief, topic, [number, 2]))
                case [number, 2]:
                    done.add(number)
                case "last":
                    refusals.extend([is_refused_in(bystander, topic), is_refused_in(sender, other)])

        wait_for("all second pages are done", lambda: [worker.drain()] and len(done) == JOB_COUNT)
        client.put_topic(topic, {"retention": {"messages": 1}})
        client.put_topic(other, {"workQueue": True, "retention": {"messages": JOB_COUNT}})
        client.publish_batch(other, range(JOB_COUNT))
        client.publish(topic, "last")
        assert is_refused_in(sender, topic)
        worker.drain()
    assert refusals == [True, True]


async def publish_in_own_task(client, topic, message):
    await asyncio.create_task(client.publish(topic, message))


async def produce_async(client, topic, message):
    async with client.producer(topic, delivery_s=BRIEF_S) as producer:
        await producer.publish(message)


@pytest.mark.parametrize("publish", [AsyncClient.publish, publish_in_own_task, produce_async])
async def test_the_reserve_is_lent_to_no_other_task_of_the_loop(url, publish):
    async def serve(requests, publish):
        while True:
            message, outcome = await requests.get()
            try:
                outcome.set_result(await publish(brief, topic, message))
            except TopicFull as refusal:
                outcome.set_exception(refusal)

    async def serve_new_work(requests):
        await serve(requests, AsyncClient.publish)

    async def send_through(requests, message):
        requests.put_nowait((message, outcome := asyncio.get_running_loop().create_future()))
        await outcome

    topic, pages, orders, refusals = f"async-{publish.__name__}", asyncio.Queue(), asyncio.Queue(), []
    tasks = asyncio.create_task(serve(pages, publish)), asyncio.create_task(serve_new_work(orders))
    async with AsyncClient(url, timeout_s=DEADLINE_SECONDS) as client, AsyncClient(url, timeout_s=BRIEF_S) as brief:
        await client.put_topic(topic, {"workQueue": True, "retention": {"messages": JOB_COUNT}})
        await client.publish_batch(topic, ["first"] + ["filler"] * (JOB_COUNT - 1))
        worker = client.worker(topic, "c", concurrency=JOB_COUNT)
        is_sent = asyncio.Event()

        @worker.handler
        async def fetch(job):
            if job.message == "first":
                await send_through(pages, "second")
                refusals.extend(await asyncio.gather(send_through(orders, "new work"), return_exceptions=True))
                is_sent.set()
            await is_sent.wait()

        running = asyncio.create_task(worker.run())
        try:
            await asyncio.wait_for(is_sent.wait(), DEADLINE_SECONDS)
        finally:
            is_sent.set()
            worker.stop()
            await running
            for task in tasks:
                task.cancel()
    assert [type(each) for each in refusals] == [TopicFull]
