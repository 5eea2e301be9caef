"""A run time is the time for which the handler ran, however long its worker has held the job before."""

import time
from functools import partial
from urllib.request import urlopen

import pytest
from celery import Celery
from kombu import pools
from prometheus_client.parser import text_string_to_metric_families
from taskiq.kicker import AsyncKicker

from falconq_cluster.client import Client
from falconq_cluster.tasks.taskiq import TaskiqBroker
from tests.cluster.support.single import single_node
from tests.cluster.support.task_apps.work import recorded, worker
from tests.cluster.support.waiting import wait_for

TASKIQ = "taskiq worker tests.cluster.support.task_apps.sleeping_taskiq_app:broker --workers 1"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node")) as started:
        yield started


@pytest.fixture
def client(node):
    with Client(node.url) as made:
        yield made


def metric(node, topic, name):
    with urlopen(f"{node.url}/metrics") as response:
        families = text_string_to_metric_families(response.read().decode())
    samples = (each for family in families for each in family.samples if each.name == f"falconq_consumer_job_{name}")
    return sum(each.value for each in samples if each.labels["topic"] == topic)


async def send_to_taskiq(node, topic, count):
    broker = TaskiqBroker(node.url, topic=topic)
    await broker.startup()
    for number in range(count):
        await AsyncKicker("sleeps", broker, {}).kiq(number)
    await broker.shutdown()


def test_the_time_for_which_celery_has_prefetched_a_task_counts_as_waiting(node, tmp_path):
    measured = partial(metric, node, "celery")
    command = "celery -A tests.cluster.support.task_apps.sleeping_app worker -c 1"
    with Celery(broker=node.url.replace("http", "falconq"), set_as_current=False) as app:
        with worker(command, node.url, tmp_path):
            wait_for("the worker is ready", lambda: recorded(tmp_path))
            for number in range(4):
                app.send_task("sleeps", (number,))
                time.sleep(0.7)
            wait_for("all tasks are measured", lambda: measured("run_seconds_count") == 4)
        pools.reset()
    assert 8 <= measured("run_seconds_sum") < 10
    assert measured("wait_seconds_sum") > 6  # They start 0, 1.3, 2.6 and 3.9 seconds late.


async def test_the_time_for_which_a_taskiq_task_waits_for_a_thread_counts_as_waiting(node, tmp_path):
    measured = partial(metric, node, "threads")
    await send_to_taskiq(node, "threads", 4)
    with worker(f"{TASKIQ} --max-threadpool-threads 1", node.url, tmp_path, TOPIC="threads"):
        wait_for("all tasks are measured", lambda: measured("run_seconds_count") == 4)
    assert 4 <= measured("run_seconds_sum") < 7  # Their leases last 1, 2, 3 and 4 seconds.


async def test_a_taskiq_task_still_runs_in_a_pool_of_processes(node, tmp_path):
    await send_to_taskiq(node, "processes", 1)
    with worker(f"{TASKIQ} --use-process-pool --max-process-pool-processes 1", node.url, tmp_path, TOPIC="processes"):
        wait_for("the task has run", lambda: recorded(tmp_path) == ["0"])


def test_a_job_that_waits_in_its_worker_for_its_key_has_its_own_duration(client):
    client.put_consumer("ordered", "default", {"ordering": "key", "messagesPerKey": 3})
    ids = [client.publish("ordered", number, partition_key="acme", keep_outcome_ms="1h").id for number in range(3)]
    ordered = client.worker("ordered")
    ordered.handler(lambda _: time.sleep(1))
    assert ordered.drain() == 3
    assert [1000 <= client.job("ordered", each).duration_ms < 2000 for each in ids] == [True] * 3
