"""The three task brokers in this process, against a node that requires tokens: refusals, acks and their own APIs."""

import asyncio
import os
import threading
import time
import warnings
from contextlib import contextmanager

import dramatiq
import pytest
from celery import Celery
from dramatiq.errors import QueueJoinTimeout
from kombu import Connection, pools
from kombu.exceptions import OperationalError
from taskiq import Context, SimpleRetryMiddleware, TaskiqDepends, TaskiqMiddleware
from taskiq.api import run_receiver_task
from taskiq.kicker import AsyncKicker

from falconq_cluster.client import Client
from falconq_cluster.client.errors import Forbidden, NoLeader
from falconq_cluster.client.workers.leasing.leases import Source, lease_of
from falconq_cluster.tasks.dramatiq import DramatiqBroker
from falconq_cluster.tasks.leases import LeaseKeeper
from falconq_cluster.tasks.queues import QUEUE_SETTINGS
from falconq_cluster.tasks.taskiq import TaskiqBroker
from tests.cluster.support.single import single_node
from tests.cluster.support.task_workers import DEADLINE_MS, becomes, dramatiq_worker, taskiq_worker
from tests.cluster.support.waiting import DEADLINE_SECONDS

ADMIN = "an-admin-token-that-is-long-enough-for-a-node"


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node")
    (folder / "token").write_text(ADMIN)
    with single_node(folder, token=ADMIN, admin_token_file=folder / "token") as node:
        yield node.url


@pytest.fixture
def client(url):
    with Client(url, token=ADMIN) as client:
        yield client


@pytest.fixture
def topic(request):
    """A topic name that no other test has."""
    return f"t{abs(hash(request.node.name))}"


@pytest.fixture
def queue(client, topic):
    """The topic, created with quick redeliveries."""
    client.put_topic(topic, QUEUE_SETTINGS | {"retry": {"minMs": 100, "maxMs": 100}})
    return topic


def token_for(client, topic, role):
    return client.create_token(f"{role}-{topic}", [f"{role}:{topic}"]).token


def celery_url(url, token):
    return url.replace("http://", f"falconq://:{token}@")


def reasons(client, topic):
    return [letter.reason for letter in client.dead_letters(topic).dead_letters]


# Celery.


def test_celery_raises_a_refusal_unchanged(url, client, topic):
    with Celery(broker=celery_url(url, token_for(client, topic, "publish")), set_as_current=False) as app:
        with pytest.raises(Forbidden, match="manage"):
            app.send_task("note", queue=topic)
        client.put_topic(topic, QUEUE_SETTINGS)
        app.send_task("note", queue=topic)
        pools.reset()
    assert client.topic(topic).stored_count == 1


def test_celery_sends_a_task_with_its_priority_after_an_error_during_the_declaration(url, client, topic, monkeypatch):
    errors, real = [NoLeader("the leader is gone")], Client.ask

    def ask(self, call):
        if errors and topic in call.target:
            raise errors.pop()
        return real(self, call)

    monkeypatch.setattr(Client, "ask", ask)
    with Celery(broker=celery_url(url, ADMIN), set_as_current=False) as app:
        app.send_task("note", queue=topic, priority=7)
        pools.reset()
    assert not errors
    assert [message.priority for message in client.peek(topic, count=9).messages] == ["7"]


def test_a_refused_celery_purge_is_not_mistaken_for_an_empty_queue(url, client, queue):
    with Connection(celery_url(url, token_for(client, queue, "consume"))) as connection:
        with pytest.raises(OperationalError, match="manage") as raised:
            connection.default_channel.queue_purge(queue)
        assert not isinstance(raised.value, connection.channel_errors)


# All three.


def test_a_forked_process_keeps_its_own_leases_and_not_those_of_its_parent(url, client, queue):
    source = Source(queue, "worker")
    client.publish_batch(queue, ["parent", "child"])
    keeper = LeaseKeeper(lambda: Client(url, token=ADMIN), 600_000)
    [(_, held)] = keeper.pull(client, [source])
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        pid = os.fork()
    if not pid:
        try:
            [(_, own)] = keeper.pull(client, [source])
            keeper.finish(lease_of(held))
            keeper.finish(lease_of(own))
            keeper.close()
        finally:
            os._exit(0)
    os.waitpid(pid, 0)
    assert client.consumer(*source).in_flight == 1
    keeper.finish(lease_of(held))
    keeper.close()
    assert client.consumer(*source).in_flight == 0


# Dramatiq.


@contextmanager
def actors(url, token=ADMIN):
    broker = DramatiqBroker(url, token=token)
    try:
        yield broker
    finally:
        broker.close()


@pytest.mark.parametrize("cause", ["role", "size"])
def test_a_dramatiq_task_whose_retry_is_refused_is_redelivered(url, client, queue, cause, caplog):
    caplog.set_level("CRITICAL")
    runs = []
    with (
        actors(url, token_for(client, queue, "consume") if cause == "role" else ADMIN) as broker,
        actors(url) as sender,
    ):

        @dramatiq.actor(broker=broker, queue_name=queue, min_backoff=10)
        def fails_once(text):
            runs.append(len(text))
            if len(runs) == 1:
                raise ValueError(text)

        sender.enqueue(fails_once.message("x" * (600_000 if cause == "size" else 1)))
        with dramatiq_worker(broker):
            broker.join(queue, timeout=DEADLINE_MS)
    assert "after_process_message" in caplog.text
    assert len(runs) == 2


def test_a_dramatiq_task_whose_follow_up_is_refused_is_a_dead_letter(url, client, queue):
    with actors(url) as broker:
        first = dramatiq.actor(lambda: "x" * 2_000_000, broker=broker, queue_name=queue, actor_name="first")
        second = dramatiq.actor(len, broker=broker, queue_name=queue, actor_name="second")
        dramatiq.pipeline([first.message(), second.message()], broker=broker).run()
        with dramatiq_worker(broker):
            broker.join(queue, timeout=DEADLINE_MS)
    [reason] = reasons(client, queue)
    assert reason.startswith("the follow-up second was refused")


def test_a_dramatiq_actor_that_handles_a_refusal_itself_is_acknowledged(url, client, queue):
    refusals = []
    with actors(url) as broker:

        @dramatiq.actor(broker=broker, queue_name=queue)
        def sends(text):
            try:
                sends.send("x" * 2_000_000)
            except Exception as error:  # noqa: BLE001
                refusals.append(error)

        sends.send("")
        with dramatiq_worker(broker):
            broker.join(queue, timeout=DEADLINE_MS)
    assert (len(refusals), reasons(client, queue)) == (1, [])


def test_dramatiq_joins_delayed_tasks_and_flushes_them_with_the_dead_letters(url, client, queue):
    with actors(url) as broker:
        fails = dramatiq.actor(lambda: 1 / 0, broker=broker, queue_name=queue, actor_name="fails", max_retries=0)
        fails.send_with_options(delay=200)
        fails.send_with_options(eta=time.time() * 1000 + 200)
        with dramatiq_worker(broker):
            broker.join(queue, timeout=DEADLINE_MS)
        assert len(reasons(client, queue)) == 2
        fails.send_with_options(delay=3_600_000)
        with pytest.raises(QueueJoinTimeout):
            broker.join(queue, timeout=0)
        broker.flush_all()
        broker.join(queue, timeout=0)
    assert reasons(client, queue) == []


def test_a_dramatiq_task_that_would_wait_for_more_than_a_year_becomes_a_dead_letter(url, client, queue):
    too_long_ms = 366 * 86_400_000
    with actors(url) as broker:

        @dramatiq.actor(broker=broker, queue_name=queue)
        def waits():
            raise dramatiq.Retry(delay=too_long_ms)

        waits.send()
        waits.send_with_options(eta=time.time() * 1000 + too_long_ms)
        with dramatiq_worker(broker):
            broker.join(queue, timeout=DEADLINE_MS)
    refused, early = sorted(reasons(client, queue))
    assert "delayMs" in refused
    assert "more than a year" in early


async def test_a_dramatiq_worker_runs_prefetched_tasks_in_the_order_of_their_delivery(url, client, queue, monkeypatch):
    monkeypatch.setattr(dramatiq.worker, "QUEUE_PREFETCH", 10)
    may_end, ran = threading.Event(), []
    with actors(url) as broker:

        @dramatiq.actor(broker=broker, queue_name=queue)
        def notes(priority):
            may_end.wait(DEADLINE_SECONDS)
            ran.append(priority)

        for priority in range(5):
            notes.send_with_options(args=(priority,), broker_priority=priority)
        with dramatiq_worker(broker) as worker:
            await becomes("four tasks are prefetched", lambda: worker.work_queue.qsize() == 4)
            may_end.set()
            await becomes("all tasks have run", lambda: len(ran) == 5)
    assert ran == [4, 3, 2, 1, 0]


async def test_a_stopping_dramatiq_worker_releases_prefetched_tasks_while_its_last_task_runs(url, client, queue):
    has_started, may_end = threading.Event(), threading.Event()
    with actors(url) as broker:

        @dramatiq.actor(broker=broker, queue_name=queue)
        def waits():
            has_started.set()
            may_end.wait(DEADLINE_SECONDS)

        waits.send()
        waits.send()
        with dramatiq_worker(broker) as worker:
            await becomes("a task is prefetched", lambda: has_started.is_set() and worker.work_queue.qsize())
            stopping = asyncio.create_task(asyncio.to_thread(worker.stop))
            await becomes("it is released", lambda: client.consumer(queue, "dramatiq").in_flight == 1)
            assert not stopping.done()
            may_end.set()
            await stopping


async def test_two_dramatiq_applications_with_namespaces_never_take_each_others_tasks(url, client, topic):
    brokers = {name: DramatiqBroker(url=url, namespace=f"{topic}{name}", token=ADMIN) for name in "ab"}
    ran = []
    actors = {name: dramatiq.actor(lambda n: ran.append(n), actor_name=name, broker=brokers[name]) for name in "ab"}  # noqa: PLW0108
    with dramatiq_worker(brokers["a"]), dramatiq_worker(brokers["b"]):
        for number in range(20):
            actors["a"].send(number)
        brokers["a"].join("default", timeout=DEADLINE_MS)
    assert sorted(ran) == list(range(20))
    for actor in actors.values():
        actor.send(0)
    brokers["a"].flush_all()
    assert [client.consumer(f"{topic}{name}.default", "dramatiq").lag_count for name in "ab"] == [0, 1]
    for broker in brokers.values():
        broker.close()


@pytest.mark.parametrize(
    "arguments", [{}, {"urls": "http://a", "url": "http://b"}, {"url": "http://a", "namespace": "a.b"}]
)
def test_dramatiq_needs_one_address_and_a_namespace_without_a_dot(arguments):
    with pytest.raises((TypeError, ValueError), match=r"either urls or url|the namespace 'a\.b'"):
        DramatiqBroker(**arguments)


# Taskiq.


async def test_the_label_queue_name_sends_a_taskiq_task_and_its_requeue_to_that_topic(url, client, topic):
    ran, gpu = [], f"{topic}.gpu"
    sender, broker = (TaskiqBroker(url, topic=each, token=ADMIN) for each in (topic, gpu))

    @broker.task(task_name="render", queue_name=gpu)
    async def render(number, context: Context = TaskiqDepends()):  # noqa: B008
        ran.append(number)
        if ran.count(number) == 1:
            await context.requeue()

    for number in range(10):
        await render.kicker().with_broker(sender).with_labels(priority=9).kiq(number)
    await sender.shutdown()
    assert {each.priority for each in client.peek(gpu).messages} == {"9"}
    async with taskiq_worker(broker):
        await becomes("each has run twice", lambda: sorted(ran) == sorted([*range(10)] * 2))
    assert topic not in {each.name for each in client.topics()}


@pytest.mark.parametrize("labels", [{}, {"timeout": 60}])
async def test_a_taskiq_task_sends_the_task_of_another_library_from_a_thread(url, client, queue, labels):
    broker, other = TaskiqBroker(url, topic=queue, token=ADMIN), DramatiqBroker(url, token=ADMIN)
    actor, errors = dramatiq.actor(lambda: None, actor_name="other", queue_name=f"{queue}-other", broker=other), []

    @broker.task(task_name="sends", **labels)
    async def sends():
        errors.extend(await asyncio.gather(asyncio.to_thread(actor.send), return_exceptions=True))

    await sends.kiq()
    async with taskiq_worker(broker):
        await becomes("it has ended", lambda: errors)
    other.close()
    assert client.topic(f"{queue}-other").stored_count == 1, errors


@pytest.mark.parametrize("hook", ["pre_execute", "post_execute", "on_error"])
async def test_a_taskiq_task_whose_middleware_raises_is_redelivered(url, client, queue, hook):
    calls = []

    def raises_once(self, message, *_):
        calls.append(message.task_id)
        if len(calls) == 1:
            raise ConnectionError("the database is away")
        return message

    broker = TaskiqBroker(url, topic=queue, token=ADMIN, lease_ms=600_000)
    broker.add_middlewares(type("RaisesOnce", (TaskiqMiddleware,), {hook: raises_once})())

    @broker.task(task_name="fails")
    async def fails():
        raise ValueError

    await fails.kiq()
    async with taskiq_worker(broker):
        await becomes("the task is delivered twice", lambda: len(calls) == 2)
    assert client.consumer(queue, "taskiq").in_flight == 0


@pytest.mark.parametrize("cause", ["refused requeue", "no manual ack"])
async def test_a_taskiq_task_that_did_not_finish_is_redelivered(url, client, queue, cause):
    runs = []
    broker = TaskiqBroker(url, topic=queue, token=token_for(client, queue, "consume"), lease_ms=1000)
    labels = {"ack_type": "manual"} if cause == "no manual ack" else {}

    @broker.task(task_name="again")
    async def again(context: Context = TaskiqDepends()):  # noqa: B008
        runs.append(context.message.task_id)
        if len(runs) > 1:
            await context.ack()
        elif cause == "refused requeue":
            await context.requeue()

    sender = TaskiqBroker(url, topic=queue, token=ADMIN)
    await AsyncKicker("again", sender, labels).kiq()
    await sender.shutdown()
    async with taskiq_worker(broker):
        await becomes("the task runs twice", lambda: len(runs) > 1)


async def test_a_task_that_a_taskiq_worker_cannot_run_is_dead_lettered(url, client, queue):
    broker = TaskiqBroker(url, topic=queue, token=ADMIN)
    broker.register_task(lambda: None, task_name="known")
    await AsyncKicker("unknown", broker, {}).kiq()
    client.publish(queue, "not JSON")
    async with taskiq_worker(broker):
        await becomes("both are dead letters", lambda: len(reasons(client, queue)) == 2)
    assert reasons(client, queue)[0] == "the worker has no task named 'unknown'"


def test_synchronous_code_sends_taskiq_tasks_without_startup(url, client, topic):
    broker = TaskiqBroker(url, topic=topic, token=ADMIN)
    for priority in (0, 9):
        asyncio.run(AsyncKicker("note", broker, {"priority": priority}).kiq())
    asyncio.run(broker.shutdown())
    assert sorted(message.priority for message in client.peek(topic, count=9).messages) == ["0", "9"]
    assert client.topic(topic).settings["retention"]["acked"]


def test_an_event_loop_that_ends_releases_its_taskiq_task_and_sends_no_retry(url, client, queue):
    broker = TaskiqBroker(url, topic=queue, token=ADMIN)
    started = []
    broker.add_middlewares(SimpleRetryMiddleware(default_retry_label=True))

    @broker.task(task_name="hangs")
    async def hangs():
        started.append(True)
        await asyncio.Event().wait()

    async def main():
        await hangs.kiq()
        receiving = asyncio.create_task(run_receiver_task(broker, max_async_tasks=1))
        await becomes("the task runs", lambda: receiving.done() or started)

    with asyncio.Runner() as runner:
        runner.run(main())
        for task in (tasks := asyncio.all_tasks(runner.get_loop())):
            task.cancel()
        runner.run(asyncio.wait(tasks))
        runner.run(broker.shutdown())
    [again] = client.pull(queue, "taskiq", count=2)
    assert (again.offset, again.delivery_count, client.topic(queue).stored_count) == (0, 1, 1)
