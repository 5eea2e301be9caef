"""Dramatiq's and Taskiq's workers lease quick tasks ahead, where the Python worker would."""

import threading
import time
from contextlib import asynccontextmanager, closing
from functools import partial

import dramatiq
import pytest
from taskiq import TaskiqMessage

from falconq_cluster.client import Client
from falconq_cluster.client.workers.leasing import ahead
from falconq_cluster.client.workers.leasing.leases import Source, lease_of
from falconq_cluster.tasks.dramatiq import DramatiqBroker
from falconq_cluster.tasks.feed import Feed
from falconq_cluster.tasks.leases import LeaseKeeper
from falconq_cluster.tasks.queues import QUEUE_SETTINGS, count_unfinished
from falconq_cluster.tasks.taskiq import TaskiqBroker
from tests.cluster.support.single import single_node
from tests.cluster.support.task_workers import becomes, dramatiq_worker, taskiq_worker
from tests.cluster.support.waiting import DEADLINE_SECONDS

both = pytest.mark.parametrize("library", ["dramatiq", "taskiq"])


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node")) as node:
        yield node.url


@pytest.fixture
def client(url):
    with Client(url) as client:
        yield client


@pytest.fixture
def queue(client, request):
    name = f"t{abs(hash(request.node.name))}"
    client.put_topic(name, QUEUE_SETTINGS)
    return name


@pytest.fixture
def counts(monkeypatch):
    """How many tasks each pull has asked for."""
    asked, real = [], LeaseKeeper.pull

    def pull(self, *args, count=1, **options):
        asked.append(count)
        return real(self, *args, count=count, **options)

    monkeypatch.setattr(LeaseKeeper, "pull", pull)
    return asked


@pytest.fixture
def quick(monkeypatch):
    """Makes tasks count as quick, however busy the machine is."""
    monkeypatch.setattr(ahead.Pace, "soon_count", lambda *_: 50)


@asynccontextmanager
async def backlog(library, url, client, queue, count, task, **options):
    """Runs a worker that calls `task` with each number up to `count`, one at a time."""
    if library == "dramatiq":
        with closing(DramatiqBroker(url, **options)) as broker:
            actor = dramatiq.actor(lambda number: task(number), broker=broker, queue_name=queue, actor_name="task")  # noqa: PLW0108
            client.publish_batch(queue, [actor.message(each).encode().decode() for each in range(count)])
            with dramatiq_worker(broker):
                yield
        return
    broker = TaskiqBroker(url, topic=queue, **options)

    @broker.task(task_name="task")
    async def run(number):
        task(number)

    tasks = [TaskiqMessage(task_id=str(n), task_name="task", labels={}, args=[n], kwargs={}) for n in range(count)]
    client.publish_batch(queue, [broker.formatter.dumps(each).message.decode() for each in tasks])
    async with taskiq_worker(broker, tasks=1):
        yield


@pytest.fixture
def patient(monkeypatch):
    """Stretches the worker's times, so that it measures an empty task as quick however busy the machine is."""
    monkeypatch.setattr(ahead, "AHEAD_S", 1.0)
    monkeypatch.setattr(ahead, "MEMORY_S", 5.0)
    monkeypatch.setattr("falconq_cluster.tasks.leases.OVERDUE_S", 2.5)


@both
@pytest.mark.usefixtures("patient")
async def test_a_backlog_of_quick_tasks_takes_few_pulls(library, url, client, queue, counts):
    ran = []
    async with backlog(library, url, client, queue, 600, ran.append):
        await becomes("all tasks have run", lambda: len(ran) >= 600)
        assert len(counts) < 300
    assert sorted(ran) == list(range(600))
    assert count_unfinished(client, Source(queue, library), with_leased=True) == 0


@both
async def test_slow_tasks_are_pulled_singly(library, url, client, queue, counts):
    ran = []
    async with backlog(library, url, client, queue, 8, lambda number: ran.append(time.sleep(0.03) or number)):
        await becomes("all tasks have run", lambda: len(ran) == 8)
    assert set(counts) == {1}


@both
@pytest.mark.parametrize("cause", ["option", "rate", "rate of one key", "single try"])
@pytest.mark.usefixtures("quick")
async def test_what_keeps_the_python_worker_from_leasing_ahead_does_so_here(library, url, client, queue, counts, cause):
    if cause == "rate":
        client.put_consumer(queue, library, {"rate": {"messages": 1000, "perMs": 1000}})
    else:
        client.put_consumer(queue, library)
    if cause == "rate of one key":
        client.limit_key(queue, "acme", rate="1000/s")
    if cause == "single try":
        client.put_topic(queue, {"fairness": "key", "maxDeliveries": 1})
    ran = []
    async with backlog(library, url, client, queue, 10, ran.append, lease_ahead=cause != "option"):
        await becomes("all tasks have run", lambda: len(ran) == 10)
    assert set(counts) == {1}


@both
@pytest.mark.usefixtures("quick")
async def test_a_task_that_blocks_its_worker_keeps_no_others_leased_ahead(library, url, client, queue, counts):
    """Taskiq's task blocks the event loop, so it watches the consumer itself."""
    client.put_consumer(queue, library)
    held_max, is_released = {"dramatiq": 2, "taskiq": 1}[library], threading.Event()

    def task(_):
        deadline = time.monotonic() + DEADLINE_SECONDS
        while not is_released.is_set() and time.monotonic() < deadline:
            if client.consumer(queue, library).in_flight <= held_max:
                is_released.set()

    async with backlog(library, url, client, queue, 30, task):
        await becomes("the others are released", is_released.is_set)
    assert counts[0] > 30


@pytest.mark.usefixtures("quick")
def test_a_pull_does_not_overtake_the_release_of_overdue_tasks(url, client, queue, monkeypatch):
    monkeypatch.setattr("falconq_cluster.tasks.leases.LINGER_S", 600)
    monkeypatch.setattr("falconq_cluster.tasks.leases.OVERDUE_S", 0)
    source = Source(queue, "tasks")
    client.put_consumer(*source)
    client.publish_batch(queue, list(range(100)))
    with closing(LeaseKeeper(partial(Client, url), 600_000)) as keeper:
        feed = Feed(client, keeper, source, lease_ahead=True)
        assert [(feed.take() or feed.pull(1)).message for _ in range(3)] == [0, 1, 2]


@pytest.mark.usefixtures("quick")
async def test_tasks_whose_worker_has_died_are_not_leased_ahead_again(url, client, queue):
    source = Source(queue, "tasks")
    client.put_consumer(*source)
    client.put_topic(queue, {"retry": {"minMs": 0, "maxMs": 0}})
    client.publish_batch(queue, ["a", "b", "c"])
    client.pull(*source, count=3, lease_ms=100)
    await becomes("their leases have expired", lambda: client.consumer(*source).returned == 3)
    with closing(LeaseKeeper(partial(Client, url), 600_000)) as keeper:
        feed = Feed(client, keeper, source, lease_ahead=True)
        first = feed.pull(1)
        assert feed.take() is None
        feed.finish(lease_of(first))
    assert client.consumer(*source).in_flight == 0
