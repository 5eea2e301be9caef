"""What the Python worker does when the publishes and forwards of its handlers meet a limit."""

import asyncio
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from falconq_cluster.client import AsyncClient, Client, NewMessage
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

GREENLETS = """
from gevent import monkey; monkey.patch_all()
import sys
from gevent.pool import Pool
from falconq_cluster.client import Client
client = Client(sys.argv[1])
worker = client.worker("green", "c")
worker.handler(lambda job: Pool(2).map(lambda each: client.publish("green-next", each), [1, 2]))
assert worker.drain() == 1
"""
SENTRY = """
import sys, threading, sentry_sdk
from falconq_cluster.client import Client
client, ran = Client(sys.argv[1]), []
worker = client.worker("sentry", "c")
@worker.handler
def handle(job):
    for thread in threading.Thread(target=ran.append, args=[1]), threading.Timer(0, ran.append, [2]):
        thread.start()
        thread.join()
client.put_consumer("sentry", "c")
if sys.argv[2] == "after":
    worker.drain()
sentry_sdk.init(dsn="", auto_enabling_integrations=False)
client.publish("sentry", 1)
assert (worker.drain(), ran) == (1, [1, 2])
"""


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    """The topic `full` has no reserve left."""
    with single_node(tmp_path_factory.mktemp("node")) as node, Client(node.url, timeout_s=DEADLINE_SECONDS) as client:
        fill(client, "full", limit=1)
        yield node.url


@pytest.fixture
def client(url):
    with Client(url, timeout_s=DEADLINE_SECONDS) as made:
        yield made


def fill(client, topic, *, limit=20):
    client.publish_batch(topic, [0] * 20)
    client.put_topic(topic, {"retention": {"messages": limit}, "overflow": "reject"})


@contextmanager
def running(worker, method):
    with ThreadPoolExecutor(1) as pool:
        try:
            yield pool.submit(method)
        finally:
            worker.stop()


def test_a_refusal_that_a_task_group_and_the_handler_have_wrapped_costs_no_try(url, client, caplog):
    client.put_topic("wrapped", {"maxDeliveries": 1})
    client.publish("wrapped", 1)
    worker = client.worker("wrapped", "c")

    @worker.handler
    async def handle(_):
        try:
            async with AsyncClient(url, timeout_s=3) as own, asyncio.TaskGroup() as group:
                group.create_task(own.publish("full", 1))
        except ExceptionGroup as error:
            raise RuntimeError("the invoice was not sent") from error

    assert worker.drain() == 0
    assert (client.consumer("wrapped", "c").failed, client.topic("wrapped").dead_letter_count) == (0, 0)
    assert "the invoice was not sent" in caplog.text


@pytest.mark.parametrize("way", ["forward", "publish"])
def test_a_drain_leaves_the_jobs_that_find_no_room_in_order_and_does_the_others(url, client, way):
    client.put_topic(way, {"maxDeliveries": 1})
    client.put_consumer(way, "c", {"ordering": "key"})
    client.publish_batch(way, [NewMessage(each, partition_key=each[0]) for each in ("a1", "a2", "b1", "sound")])
    with Client(url, timeout_s=3) as brief:
        worker = brief.worker(way, "c", concurrency=1, stop_s=0)

        @worker.handler
        def handle(job):
            if job.message == "sound":
                return
            if way == "forward":
                job.forward("full", [1])
            else:
                brief.publish("full", 1)

        with running(worker, worker.drain) as drain:
            assert drain.result(DEADLINE_SECONDS) == 1
    later, seen = client.worker(way, "c"), []
    later.handler(lambda job: seen.append(job.message))
    wait_for("the jobs have returned", lambda: later.drain() and len(seen) == 3)
    assert seen.index("a1") < seen.index("a2")
    assert client.consumer(way, "c").failed == 0


def test_a_limit_for_each_key_keeps_its_waiting_forwards_from_taking_all_handlers(client):
    client.put_topic("tenants", {"fairness": "key", "maxInFlightPerKey": 1})
    client.publish_batch("tenants", [NewMessage(1, partition_key=key) for key in ["full"] * 5 + ["free"] * 5])
    client.put_topic("free", {})
    worker = client.worker("tenants", "c", concurrency=2, stop_s=0)
    worker.handler(lambda job: job.forward(job.partition_key, [1]))
    with running(worker, worker.run):
        wait_for("the other tenant is served", lambda: client.topic("free").stored_count == 5)


def test_the_threads_of_a_handler_use_the_reserve_but_not_the_other_users_of_its_pool(client):
    fill(client, "threads-next")
    client.publish("threads", 1)
    worker, publish = client.worker("threads", "c"), client.within(3).publish
    with ThreadPoolExecutor(1) as pool:

        @worker.handler
        def handle(_):
            (thread := threading.Thread(target=publish, args=("threads-next", 1))).start()
            thread.join()
            pool.submit(publish, "threads-next", 2, partition_key="a").result()

        assert worker.drain() == 1
        assert pool.submit(publish, "threads-next", 3).exception()
    assert client.topic("threads-next").stored_count == 22


def test_the_greenlets_of_a_handler_use_the_reserve(url, client):
    fill(client, "green-next")
    client.publish("green", 1)
    subprocess.run([sys.executable, "-c", GREENLETS, url], check=True, timeout=DEADLINE_SECONDS)


@pytest.mark.parametrize("order", ["before", "after"])
def test_the_threads_of_a_handler_run_when_sentry_wraps_them_too(url, order):
    subprocess.run([sys.executable, "-c", SENTRY, url, order], check=True, timeout=DEADLINE_SECONDS)
