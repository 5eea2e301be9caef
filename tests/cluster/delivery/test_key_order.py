"""Our own producers and consumers keep the order of a key, on a real node."""

import asyncio
import threading
import time
from contextlib import closing
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import dramatiq
import pytest
from kombu import Connection, Consumer, Producer, Queue
from taskiq.receiver import Receiver
from typer.testing import CliRunner

import falconq_cluster.celery  # noqa: F401 (registers falconq://)
from falconq_cluster.cli.main import app
from falconq_cluster.client import AsyncClient, Client, NewMessage, RejectMessage, Spread
from falconq_cluster.client.errors import BodyTooLarge
from falconq_cluster.tasks.dramatiq import DramatiqBroker
from falconq_cluster.tasks.taskiq import TaskiqBroker
from tests.cluster.support import sqs
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, until, wait_for

HOUR_MS = 3_600_000
QUICK_RETRY = {"retry": {"minMs": 100, "maxMs": 100}}
BATCHING = {"ordering": "key", "messagesPerKey": 10}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node"), sqs_address=sqs.sqs_address()) as running:
        yield running


@pytest.fixture
def client(node):
    with Client(node.url, timeout_s=DEADLINE_SECONDS) as made:
        yield made


@pytest.fixture
def topic(request, client):
    name = f"t{abs(hash(request.node.name))}"
    client.put_topic(name, QUICK_RETRY)
    return name


def fill(client, topic, count, settings=BATCHING, *, key="a", consumer="c"):
    client.put_consumer(topic, consumer, settings)
    client.publish_batch(topic, [NewMessage(number, partition_key=key) for number in range(count)])


def stored(client, topic):
    return [each.message for each in client.replay(topic, count=1000).messages]


class Attempts:
    """Handlers that record when they begin and end, and fail the first attempt at one message."""

    def __init__(self, failing, last, error=RuntimeError):
        self.events, self.stop = [], None
        self._failing, self._last, self._error = {failing}, last, error

    def plain(self, job):
        self.events.append(("begin", int(job.message), job.delivery_count))
        time.sleep(0.02)  # Other handlers would begin meanwhile.
        self._end(int(job.message))

    async def coroutine(self, job):
        self.events.append(("begin", int(job.message), job.delivery_count))
        await asyncio.sleep(0.02)
        self._end(int(job.message))

    def _end(self, number):
        self.events.append(("end", number))
        if number in self._failing:
            self._failing.clear()
            raise self._error("the first attempt fails")
        if number == self._last:
            self.stop()

    async def run(self, node, topic, consumer="c", kind="async"):
        async with asyncio.timeout(DEADLINE_SECONDS), AsyncClient(node.url) as client:
            if kind == "async":
                worker = client.worker(topic, consumer, concurrency=10, wait_ms=100)
                worker.handler(self.coroutine)
            else:
                worker = Client(node.url).worker(topic, consumer, concurrency=10, wait_ms=100)
                worker.handler(self.plain)
            self.stop = worker.stop
            try:
                await (worker.run() if kind == "async" else asyncio.to_thread(worker.run))
            finally:
                worker.stop()


def one_by_one(*deliveries):
    """Returns the events of handlers that never overlap, from pairs of message and delivery count."""
    return [event for number, count in deliveries for event in (("begin", number, count), ("end", number))]


# Workers.


@pytest.mark.parametrize(("kind", "ordering", "key"), [("async", "key", "a"), ("sync", "partition", None)])
async def test_a_worker_handles_a_key_in_order_and_a_failure_counts_for_one_message(
    node, client, topic, kind, ordering, key
):
    fill(client, topic, 6, BATCHING | {"ordering": ordering}, key=key)
    attempts = Attempts(failing=2, last=5)
    await attempts.run(node, topic, kind=kind)
    assert attempts.events == one_by_one((0, 1), (1, 1), (2, 1), (2, 2), (3, 1), (4, 1), (5, 1))
    consumer = client.consumer(topic, "c")
    assert (consumer.lag_count, consumer.in_flight, consumer.returned) == (0, 0, 0)


async def test_a_worker_keeps_the_order_of_a_fifo_queue_whose_redrive_policy_spares_the_later_messages(node):
    with closing(sqs.sqs_client(sqs.sqs_url(node))) as boto:
        dead = sqs.Queue(boto, fifo=True)
        queue = sqs.Queue(boto, fifo=True, RedrivePolicy=dead.as_target(receives=1))
        for number in range(6):
            queue.send(str(number), "group")
        attempts = Attempts(failing=0, last=5)
        await attempts.run(node, queue.name, "sqs", kind="sync")
        assert attempts.events == one_by_one(*((number, 1) for number in range(6)))
        assert (dead.bodies(), queue.counts()) == (["0"], (0, 0, 0))


async def test_a_worker_keeps_the_order_in_a_spread_stream_after_a_rejection(node, client):
    spread = Spread("spread", 2)
    for name in spread.topics:
        client.put_topic(name, {})
    fill(client, spread.topic_of("a"), 4)
    attempts = Attempts(failing=1, last=3, error=RejectMessage)
    await attempts.run(node, spread)
    assert attempts.events == one_by_one((0, 1), (1, 1), (2, 1), (3, 1))


@pytest.mark.parametrize(
    ("settings", "keys"), [(BATCHING, "aaabbbccc"), (BATCHING, [None] * 3), ({"ordering": "none"}, "aaa")]
)
async def test_messages_that_wait_for_their_key_leave_the_handlers_to_others(node, client, topic, settings, keys):
    client.put_consumer(topic, "c", settings)
    client.publish_batch(topic, [NewMessage(0, partition_key=key) for key in keys])
    barrier, handled = asyncio.Barrier(3), []
    async with asyncio.timeout(DEADLINE_SECONDS), AsyncClient(node.url) as working:
        worker = working.worker(topic, "c", concurrency=3, wait_ms=100)

        @worker.handler
        async def meet(job):
            await barrier.wait()
            handled.append(job.id)
            if len(handled) == len(keys):
                worker.stop()

        await worker.run()
    assert len(set(handled)) == len(keys)


async def test_a_stopping_worker_releases_the_rest_of_a_key_while_its_handler_still_runs(node, client, topic):
    fill(client, topic, 4)
    handled = []
    async with asyncio.timeout(DEADLINE_SECONDS), AsyncClient(node.url) as working:
        worker = working.worker(topic, "c", wait_ms=100, stop_s=DEADLINE_SECONDS)

        async def is_released():
            return len(handled) > 1 or (await working.consumer(topic, "c")).returned == 3

        @worker.handler
        async def stop(job):
            handled.append(job.message)
            worker.stop()
            await until("the later messages are released", is_released)

        await worker.run()
    assert handled == [0]
    assert [(each.message, each.delivery_count) for each in client.pull(topic, "c", count=9)] == [
        (n, 1) for n in (1, 2, 3)
    ]


async def test_a_worker_does_not_go_on_with_a_key_whose_leases_expired_unnoticed(node, client, topic):
    fill(client, topic, 3)
    handled, taken_over = [], []
    async with asyncio.timeout(DEADLINE_SECONDS), AsyncClient(node.url) as working:
        worker = working.worker(topic, "c", concurrency=3, lease_ms=300, wait_ms=100)

        async def take_over():
            taken_over.extend(client.pull(topic, "c", count=9, wait_ms=20_000, lease_ms=HOUR_MS))

        @worker.handler
        async def block(job):
            handled.append(job.message)
            if job.message == 0:
                # This blocks the worker's own thread, so no lease is extended until another worker has the key.
                asyncio.run_coroutine_threadsafe(take_over(), worker._engines[0].state.loop)
                wait_for("another worker has the key", lambda: taken_over)
                asyncio.get_running_loop().call_later(0.2, worker.stop)

        await worker.run()
    assert (handled, taken_over[0].message) == ([0], 0)


async def test_a_key_that_is_delivered_again_waits_for_the_thread_that_lost_its_lease(node, client, topic):
    fill(client, topic, 3)
    events, is_delivered_again = [], threading.Event()
    async with asyncio.timeout(DEADLINE_SECONDS), AsyncClient(node.url) as working:
        worker, loop = working.worker(topic, "c", wait_ms=100), asyncio.get_running_loop()

        @worker.handler
        def record(job):
            events.append(("begin", job.message, job.delivery_count))
            if len(events) == 1:
                client.seek(topic, "c", "earliest")
                while client.consumer(topic, "c").lag_count:
                    time.sleep(0.02)
                is_delivered_again.set()
                time.sleep(0.1)
            events.append(("end", job.message))
            if job.message == 2 and is_delivered_again.is_set():
                loop.call_soon_threadsafe(worker.stop)

        await worker.run()
    assert events == one_by_one((0, 1), (0, 1), (1, 1), (2, 1))


# Other consumers.


def test_celery_gets_one_task_of_a_key_at_a_time(node, client, topic):
    client.put_consumer(topic, "celery", BATCHING)
    received, attempts = [], []
    with Connection(node.url.replace("http", "falconq")) as connection:
        producer = Producer(connection.channel())
        for number in range(4):
            producer.publish(number, routing_key=topic, headers={"partition_key": "a"})
        with Consumer(connection.channel(), [Queue(topic)], on_message=received.append, prefetch_count=10):
            while len(attempts) < 5:
                connection.drain_events(timeout=DEADLINE_SECONDS)
                with pytest.raises(TimeoutError):
                    connection.drain_events(timeout=0)
                message = received.pop()
                attempts.append((message.decode(), message.delivery_info["redelivered"]))
                message.requeue() if len(attempts) == 1 else message.ack()
    assert attempts == [(0, False), (0, True), (1, False), (2, False), (3, False)]


def test_dramatiq_runs_one_task_of_a_key_at_a_time(node, client, topic):
    client.put_consumer(topic, "dramatiq", BATCHING)
    attempts, is_done = Attempts(failing=None, last=3), threading.Event()
    attempts.stop = is_done.set
    with closing(DramatiqBroker(node.url)) as broker:

        @dramatiq.actor(broker=broker, queue_name=topic)
        def task(number):
            attempts.plain(SimpleNamespace(message=number, delivery_count=1))

        for number in range(4):
            task.send_with_options(args=(number,), partition_key="a")
        worker = dramatiq.Worker(broker, worker_threads=4, worker_timeout=50)
        worker.start()
        is_done.wait(DEADLINE_SECONDS)
        worker.stop()
    assert attempts.events == one_by_one(*((number, 1) for number in range(4)))


async def test_taskiq_runs_one_task_of_a_key_at_a_time(node, client, topic):
    client.put_consumer(topic, "taskiq", BATCHING)
    attempts, is_done, broker = Attempts(failing=None, last=3), asyncio.Event(), TaskiqBroker(node.url, topic=topic)
    attempts.stop = is_done.set

    @broker.task(task_name="task")
    async def task(number):
        await attempts.coroutine(SimpleNamespace(message=number, delivery_count=1))

    for number in range(4):
        await task.kicker().with_labels(partition_key="a").kiq(number)
    async with asyncio.timeout(DEADLINE_SECONDS):
        await Receiver(broker, max_async_tasks=4, max_prefetch=4).listen(is_done)
    await broker.shutdown()
    assert attempts.events == one_by_one(*((number, 1) for number in range(4)))


def test_a_reader_that_leaves_a_stream_costs_only_its_current_message_a_delivery(client, topic):
    fill(client, topic, 4)
    with closing(client.events(topic, "c", lease_ms=1000)) as events:
        assert [next(events).message for _ in range(2)] == [0, 1]
    again = client.pull(topic, "c", count=9, wait_ms=20_000)
    assert [(each.message, each.delivery_count) for each in again] == [(1, 2), (2, 1), (3, 1)]


def test_the_consume_command_prints_a_key_in_order(node, client, topic):
    fill(client, topic, 25)
    printed = [
        CliRunner().invoke(app, ["consume", topic, "c", "--url", node.url, *most]).stdout.split()
        for most in (["--max", "3"], [])
    ]
    assert printed == [["0", "1", "2"], [str(number) for number in range(3, 25)]]


# Producers.


@pytest.mark.parametrize("way", ["producer", "atomic", "batch"])
@pytest.mark.parametrize("option", ["ttl_ms", "expires_at", "due_at"])
def test_a_message_that_is_not_delayed_keeps_its_place_whatever_its_timing(client, topic, way, option):
    now, hour = datetime.now(UTC), timedelta(hours=1)
    timing = {option: {"ttl_ms": hour, "expires_at": now + hour, "due_at": now - hour}[option]}
    messages = [NewMessage(number, partition_key="a", **timing if number == 2 else {}) for number in (1, 2, 3)]
    if way == "producer":
        with client.producer(topic, linger_ms=HOUR_MS) as producer:
            for message in messages:
                producer.publish(message)
    else:
        client.publish_batch(topic, messages, atomic=way == "atomic")
    client.put_consumer(topic, "c", BATCHING)
    assert [each.message for each in client.pull(topic, "c", count=9)] == [1, 2, 3]


async def test_messages_with_the_same_delay_keep_their_order_whatever_their_time_to_live(client, topic):
    messages = [NewMessage(number, delay_ms=50, ttl_ms=HOUR_MS if number == 2 else None) for number in (1, 2, 3)]
    client.publish_batch(topic, messages, atomic=True)

    async def all_stored():
        return found if len(found := stored(client, topic)) == 3 else None

    assert await until("the messages are due", all_stored) == [1, 2, 3]


def test_a_batch_with_too_many_changes_of_timing_is_refused_whole_and_split_by_a_producer(client, topic):
    messages = [NewMessage(number, partition_key="a", ttl_ms=HOUR_MS if number % 2 else None) for number in range(900)]
    with pytest.raises(BodyTooLarge, match="time to live"):
        client.publish_batch(topic, messages, atomic=True)
    with client.producer(topic, linger_ms=HOUR_MS) as producer:
        for message in messages:
            producer.publish(message)
    assert stored(client, topic) == list(range(900))


@pytest.mark.parametrize("timing", [{"delay_ms": HOUR_MS}, {"due_at": datetime.now(UTC) + timedelta(days=30)}])
def test_an_atomic_batch_may_alternate_between_delayed_messages_and_others(client, topic, timing):
    client.publish_batch(
        topic, [NewMessage(number, **timing if number % 2 else {}) for number in range(900)], atomic=True
    )
    assert (stored(client, topic), client.topic(topic).delayed_count) == (list(range(0, 900, 2)), 450)


def test_an_sqs_batch_keeps_its_order_around_a_delayed_entry_and_a_duplicate(node):
    with closing(sqs.sqs_client(sqs.sqs_url(node))) as boto:
        standard, fifo = sqs.Queue(boto), sqs.Queue(boto, fifo=True, ContentBasedDeduplication="true")
        entries = [{"Id": f"e{n}", "MessageBody": body, "MessageGroupId": "g"} for n, body in enumerate("12134")]
        fifo.send_message_batch(Entries=entries)
        entries[2]["DelaySeconds"] = 900
        standard.send_message_batch(Entries=entries)
        assert standard.bodies() == fifo.bodies() == ["1", "2", "3", "4"]
