"""Dramatiq and Taskiq finish the tasks that they have accepted, whatever is full and whether or not the node is up."""

import asyncio
import gc
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from uuid import uuid4

import dramatiq
import pytest
from dramatiq.middleware import Callbacks, Pipelines, Retries, ShutdownNotifications, TimeLimit
from taskiq import Context, SimpleRetryMiddleware, TaskiqDepends, TaskiqMiddleware
from taskiq.exceptions import SendTaskError

from falconq_cluster.client import ProblemError
from falconq_cluster.client.connections import async_transport, sharing, transport
from falconq_cluster.client.errors import TopicFull
from falconq_cluster.tasks.accepted import AcceptedTask, complete, processing, running_task
from falconq_cluster.tasks.dramatiq import BrokerConnectionError, DramatiqBroker
from falconq_cluster.tasks.queues import QUEUE_SETTINGS
from falconq_cluster.tasks.taskiq import TaskiqBroker
from tests.cluster.support.small_disk import FULL, LOW, small_disk_node
from tests.cluster.support.task_workers import DEADLINE_MS, becomes, dramatiq_worker, leave_no_room, taskiq_worker
from tests.cluster.support.waiting import DEADLINE_SECONDS

ADMIN = "an-admin-token-for-these-tests"
TIMEOUT_S, LIMIT_S, FAULT_S = 0.5, 1.5, 2.5
"""A fault outlasts the timeout of a publish, and then the time limit of a task."""


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory):
    with small_disk_node(tmp_path_factory.mktemp("node"), ADMIN) as node:
        yield node


@pytest.fixture
def node(shared_node):
    shared_node.restore()
    return shared_node


@pytest.fixture
def queue(node):
    return node.client.put_topic(f"q{uuid4().hex}", QUEUE_SETTINGS).name


class Fault:
    """A fault that no reserve can help. While it lasts, publishes give up soon, and their failures are noted."""

    def __init__(self, kind, node, queue, monkeypatch):
        self.kind, self.node, self.queue, self.monkeypatch = kind, node, queue, monkeypatch
        self.has_begun, self.failed_at = threading.Event(), []

    def begin(self):
        {
            "outage": self.node.node.kill,
            "disk": lambda: self.node.set_free(FULL),
            "quota": lambda: leave_no_room(self.node.client, self.queue),
        }[self.kind]()
        for module in transport, async_transport, sharing:
            self.monkeypatch.setattr(module, "exchange", self._impatient(module.exchange))
        self.has_begun.set()

    def _impatient(self, exchange):
        def impatient(call, *args, timeout_s, **kwargs):
            is_publish = call.target.endswith("/messages")
            try:
                return (yield from exchange(call, *args, timeout_s=TIMEOUT_S if is_publish else timeout_s, **kwargs))
            except ProblemError:
                if is_publish:
                    self.failed_at.append(time.monotonic())
                raise

        return impatient

    async def end_later(self):
        await becomes("the fault has lasted", lambda: self.failed_at and time.monotonic() > self.failed_at[0] + FAULT_S)
        self.monkeypatch.undo()
        self.node.restore()
        self.node.client.put_topic(self.queue, {"quotas": {"storedBytes": 1 << 30}})


@pytest.fixture(params=["outage", "quota"])
def fault(request, node, queue, monkeypatch):
    return Fault(request.param, node, queue, monkeypatch)


def is_empty(node, queue):
    topic = node.client.topic(queue)
    return not topic.stored_count + topic.delayed_count


def dead_letters(node, queue):
    return [each.reason for each in node.client.dead_letters(queue).dead_letters]


def in_thread(call):
    with ThreadPoolExecutor() as threads:
        return threads.submit(call).result()


def test_a_thread_stops_waiting_when_its_task_has_ended():
    tried = threading.Semaphore(0)

    def refuse():
        tried.release()
        raise TopicFull("no room")

    with ThreadPoolExecutor() as threads:
        with processing(AcceptedTask("task")):
            sending = threads.submit(lambda: complete(running_task(), refuse))
            assert all(tried.acquire(timeout=DEADLINE_SECONDS) for _ in range(2))
        assert isinstance(sending.exception(DEADLINE_SECONDS), TopicFull)


# Dramatiq.


@pytest.fixture
def actors(node):
    middleware = [TimeLimit(interval=100), ShutdownNotifications(), Callbacks(), Pipelines(), Retries()]
    with closing(DramatiqBroker(node.url, token=ADMIN, middleware=middleware)) as broker:
        broker.emit_after("process_boot")
        yield broker


async def test_what_dramatiq_sends_for_an_actor_waits_without_a_failure(node, queue, fault, actors):
    runs = []

    def actor(name, then=lambda: None):
        def run(*_):
            runs.append(name)
            fault.has_begun.wait(DEADLINE_SECONDS)
            then()

        options = {"time_limit": LIMIT_S * 1000, "min_backoff": 10, "max_retries": 1}
        return dramatiq.actor(run, broker=actors, queue_name=queue, actor_name=name, **options)

    sent, _ = actor("sent"), actor("callback")
    dramatiq.pipeline([actor("first").message(), actor("second").message()], broker=actors).run()
    actor("calls back").send_with_options(on_success="callback")
    actor("sends", sent.send).send()
    actor("fails once", lambda: 1 / (runs.count("fails once") - 1)).send()
    spawned = actor("spawned")
    actor("spawns", lambda: in_thread(spawned.send)).send()
    with dramatiq_worker(actors, threads=5):
        await becomes("the actors run", lambda: len(runs) == 5)
        fault.begin()
        await fault.end_later()
        actors.join(queue, timeout=DEADLINE_MS)
    direct = ["callback", "calls back", "fails once", "fails once", "first", "second", "sends", "sent"]
    assert sorted(runs) == [*direct, "spawned", "spawns"]
    assert dead_letters(node, queue) == []


async def test_a_dramatiq_worker_of_both_stages_does_not_wait_for_itself(node, queue, actors):
    rows, runs = f"{queue}-rows", []
    node.client.put_topic(rows, {**QUEUE_SETTINGS, "retention": {"messages": 100}})
    row = dramatiq.actor(lambda *name: runs.append(name), broker=actors, queue_name=rows, actor_name="row")

    @dramatiq.actor(broker=actors, queue_name=queue)
    def fans_out(number):
        for each in range(4):
            row.send(number, each)

    for number in range(100):
        fans_out.send(number)
    with dramatiq_worker(actors, threads=2):
        await becomes("both stages have ended", lambda: len(set(runs)) == 400)
    assert len(runs) == 400


def test_the_time_limit_still_ends_an_actor_that_loops_over_sends(node, queue, actors):
    idle = dramatiq.actor(lambda: None, broker=actors, queue_name=queue, actor_name="idle")

    @dramatiq.actor(broker=actors, queue_name=queue, time_limit=200, max_retries=0)
    def loops():
        while True:
            idle.send()

    loops.send()
    with dramatiq_worker(actors):
        actors.join(queue, timeout=DEADLINE_MS)
    assert dead_letters(node, queue) == ["the actor loops failed: dramatiq.middleware.time_limit.TimeLimitExceeded"]


def test_dramatiq_retries_in_a_queue_without_room_end_as_usual(node, queue, actors):
    runs = []

    @dramatiq.actor(broker=actors, queue_name=queue, min_backoff=10, max_backoff=10, max_retries=2)
    def fails(name, count):
        runs.append(name)
        if runs.count(name) <= count:
            raise ValueError

    fails.send("once", 1)
    fails.send("always", 9)
    node.client.put_topic(queue, {"maxDeliveries": 1})
    leave_no_room(node.client, queue)
    with dramatiq_worker(actors):
        actors.join(queue, timeout=DEADLINE_MS)
    assert (runs.count("once"), runs.count("always")) == (2, 3)
    assert dead_letters(node, queue) == ["the actor fails failed: ValueError"]


@pytest.fixture
def no_garbage_collection():
    """Dramatiq interrupts a thread only once, and Python discards that exception if a finalizer is running there."""
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("no_garbage_collection")
async def test_a_dramatiq_shutdown_releases_a_finished_actor_whose_next_step_waits(node, queue, actors, monkeypatch):
    fault = Fault("quota", node, queue, monkeypatch)
    step = dramatiq.actor(lambda *_: None, broker=actors, queue_name=queue, actor_name="step", max_retries=0)
    dramatiq.pipeline([step.message_with_options(notify_shutdown=True), step.message()], broker=actors).run()
    fault.begin()
    with dramatiq_worker(actors):
        await becomes("the next step is refused", lambda: fault.failed_at)
    [left] = node.client.pull(queue, "dramatiq", count=9, wait_ms=20_000)
    assert (left.delivery_count, dead_letters(node, queue)) == (1, [])


# Taskiq.


async def test_what_taskiq_sends_for_a_task_waits_without_a_failure(node, queue, fault):
    runs, errors = [], []

    class Pipeline(TaskiqMiddleware):
        async def post_save(self, message, result):
            errors.extend([result.error] if result.is_err else [])
            if message.args == ["first"]:
                await note.kiq("second")

    broker = TaskiqBroker(node.url, topic=queue, token=ADMIN)
    broker.add_middlewares(Pipeline(), SimpleRetryMiddleware())

    @broker.task(task_name="note", timeout=LIMIT_S)
    async def note(name, context: Context = TaskiqDepends()):  # noqa: B008
        runs.append(name)
        await asyncio.to_thread(fault.has_begun.wait, DEADLINE_SECONDS)
        if name == "sends":
            await note.kiq("sent")
            await asyncio.sleep(0.01)  # A timeout that had passed would end the task here.
        elif name == "spawns":
            loop = asyncio.get_running_loop()
            await loop.run_in_executor(
                None, lambda: asyncio.run_coroutine_threadsafe(note.kiq("spawned"), loop).result()
            )
        elif name == "requeues" and runs.count(name) == 1:
            await context.requeue()
        elif name == "fails once" and runs.count(name) == 1:
            raise ValueError

    for name in "first", "sends", "requeues", "spawns":
        await note.kiq(name)
    await note.kicker().with_labels(retry_on_error=True).kiq("fails once")
    async with taskiq_worker(broker, tasks=5):
        await becomes("the tasks run", lambda: len(runs) == 5)
        fault.begin()
        await fault.end_later()
        await becomes("the queue is empty", lambda: is_empty(node, queue))
    direct = ["fails once", "fails once", "first", "requeues", "requeues", "second", "sends", "sent"]
    assert sorted(runs) == [*direct, "spawned", "spawns"]
    assert (errors, dead_letters(node, queue)) == ([], [])


async def test_the_timeout_still_ends_a_taskiq_task_that_loops_over_sends(node, queue):
    broker = TaskiqBroker(node.url, topic=queue, token=ADMIN)
    idle, ended = broker.register_task(lambda: None, task_name="idle"), []

    @broker.task(task_name="loops", timeout=0.2)
    async def loops():
        async def loop():
            while True:
                await idle.kiq()

        try:
            await asyncio.gather(loop(), loop())
        finally:
            ended.append(True)

    await loops.kiq()
    async with taskiq_worker(broker):
        await becomes("the task is cancelled", lambda: ended)


async def test_taskiq_retries_in_a_queue_without_room_end_as_usual(node, queue):
    runs = []
    broker = TaskiqBroker(node.url, topic=queue, token=ADMIN)
    broker.add_middlewares(SimpleRetryMiddleware(default_retry_label=True, default_retry_count=3))

    @broker.task(task_name="fails")
    async def fails(name, count):
        runs.append(name)
        if runs.count(name) <= count:
            raise ValueError

    await fails.kiq("once", 1)
    await fails.kiq("always", 9)
    node.client.put_topic(queue, {"maxDeliveries": 1})
    leave_no_room(node.client, queue)
    async with taskiq_worker(broker):
        await becomes("the queue is empty", lambda: is_empty(node, queue))
    assert (runs.count("once"), runs.count("always"), dead_letters(node, queue)) == (2, 3, [])


# Both.


async def test_later_steps_run_while_the_disks_are_low(node, queue, actors):
    runs, broker = [], TaskiqBroker(node.url, topic=f"{queue}.taskiq", token=ADMIN)
    step = dramatiq.actor(lambda name, *_: runs.append(name), broker=actors, queue_name=queue, actor_name="step")

    @broker.task(task_name="note")
    async def note(name):
        runs.append(name)
        if name == "c":
            await note.kiq("d")

    dramatiq.pipeline([step.message("a"), step.message("b")], broker=actors).run()
    await note.kiq("c")
    node.set_free(LOW)
    with dramatiq_worker(actors):
        async with taskiq_worker(broker):
            await becomes("all steps have run", lambda: sorted(runs) == list("abcd"))
    assert node.client.topic(f"{queue}.taskiq").settings["workQueue"]


async def test_a_sender_outside_a_worker_is_refused(node, queue, actors, monkeypatch):
    broker = TaskiqBroker(node.url, topic=queue, token=ADMIN)
    Fault("disk", node, queue, monkeypatch).begin()
    with pytest.raises(BrokerConnectionError, match="disk"):
        actors.enqueue(dramatiq.Message(queue, "note", (), {}, {}))
    with pytest.raises(SendTaskError) as raised:
        await broker.register_task(lambda: None, task_name="note").kiq()
    await broker.shutdown()
    assert isinstance(raised.value.__cause__, ProblemError)
