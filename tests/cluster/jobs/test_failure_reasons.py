"""Clients, workers and task brokers report why a delivery failed, and postpone messages without a failure."""

from contextlib import closing
from datetime import timedelta

import dramatiq
import pytest
from celery import Celery
from kombu import pools
from taskiq import TaskiqMiddleware

from falconq_cluster.client import Postpone, RejectMessage, RetryLater
from falconq_cluster.tasks.dramatiq import DramatiqBroker
from falconq_cluster.tasks.taskiq import TaskiqBroker
from tests.cluster.support.task_apps.work import worker as process
from tests.cluster.support.task_workers import DEADLINE_MS, becomes, dramatiq_worker, taskiq_worker

HOUR = timedelta(hours=1)


@pytest.fixture
def client(falconq_client):
    falconq_client.put_topic("jobs", {"maxDeliveries": 1})
    return falconq_client


def letters(client, topic="jobs"):
    return client.dead_letters(topic).dead_letters


class Unprintable(Exception):
    def __str__(self):
        raise RuntimeError


def test_each_dead_letter_of_a_worker_has_its_own_error(client):
    throttled = RetryLater(timedelta(0))
    throttled.__cause__ = TimeoutError("the API is slow")
    errors = {
        "KeyError: 'customer'": KeyError("customer"),
        "TimeoutError: the API is slow": throttled,
        "OSError: a; OSError: b": ExceptionGroup("two tasks", [OSError("a"), OSError("b")]),
        "ValueError: ?" + "é" * 243: ValueError("\ud800" + "é" * 2_000_000),
        "Unprintable: <exception str() failed>": Unprintable(),
    }
    client.publish_batch("jobs", list(errors))
    worker = client.worker("jobs", "builder")

    @worker.handler
    def build(job):
        raise errors[job.message]

    assert worker.drain() == 0
    assert len(letters(client)) == len(errors)
    assert all(letter.error.endswith(letter.message) for letter in letters(client))
    consumer = client.consumer("jobs", "builder")
    assert consumer.failed == len(errors)
    assert {each.error for each in consumer.last_errors} & {letter.error for letter in letters(client)}


@pytest.mark.parametrize("kind", [RejectMessage, ValueError])
def test_a_full_batch_of_the_longest_reasons_is_settled(client, kind, caplog):
    caplog.set_level("CRITICAL", "falconq.client")
    client.publish_batch("jobs", [0] * 400)
    worker = client.worker("jobs", "builder", concurrency=400)

    @worker.handler
    async def build(_):
        raise kind("\0" * 2000)

    worker.drain()
    assert client.consumer("jobs", "builder").in_flight == 0


async def test_the_nack_of_both_clients_carries_an_error(client, falconq_async_client):
    client.publish_batch("jobs", [1, 2])
    client.pull("jobs", "builder")[0].nack(error="no such branch")
    await (await falconq_async_client.pull("jobs", "builder"))[0].nack(error=OSError("disk full"))
    assert [letter.error for letter in letters(client)] == ["no such branch", "OSError: disk full"]


def test_postponements_make_no_dead_letter(client, caplog):
    client.publish("jobs", 1)
    worker, delays = client.worker("jobs", "builder"), [HOUR, 0, timedelta(0)]

    @worker.handler
    def build(_):
        raise Postpone(delays.pop())

    assert worker.drain() == 0
    consumer = client.consumer("jobs", "builder")
    assert (delays, letters(client), consumer.returned, consumer.failed, caplog.text) == ([], [], 1, 0, "")


async def test_a_pulled_message_can_be_postponed(client, falconq_async_client):
    client.publish("jobs", 1)
    client.pull("jobs", "builder")[0].postpone(0)
    await (await falconq_async_client.pull("jobs", "builder"))[0].postpone(HOUR)
    assert (client.pull("jobs", "builder"), letters(client)) == ([], [])


def test_retry_later_takes_a_timedelta(client):
    client.put_topic("jobs", {"maxDeliveries": 5, "retry": {"minMs": 0, "maxMs": 0}})
    client.publish("jobs", 1)
    worker, runs = client.worker("jobs", "builder"), []

    @worker.handler
    def build(job):
        runs.append(job.delivery_count)
        raise RetryLater(HOUR)

    worker.drain()
    assert runs == [1]


async def test_celery_reports_why_it_rejects_or_requeues_a_task(client, falconq_url, tmp_path):
    client.put_topic("celery", {"maxDeliveries": 1})
    tasks = ("unknown", "requeues", "rejects", "is_killed", "fails_for_good")
    with Celery(broker=falconq_url.replace("http", "falconq"), set_as_current=False) as app:
        for name in tasks:
            app.send_task(name)
        pools.reset()
    command = "celery -A tests.cluster.support.task_apps.celery_app worker -c 2 --without-mingle --without-gossip"
    with process(command, falconq_url, tmp_path):
        await becomes("all are dead letters", lambda: len(letters(client, "celery")) == len(tasks))
    found = {letter.message["headers"]["task"]: letter for letter in letters(client, "celery")}
    assert "NotRegistered: 'unknown'" in found["unknown"].reason
    assert "Reject: ('no such branch'" in found["rejects"].reason
    assert "ValueError: no such branch" in found["fails_for_good"].reason
    assert "in fails_for_good" in client.job("celery", found["fails_for_good"].origin.id).traceback
    assert found["requeues"].error == "ConnectionError: the database is away"
    assert "WorkerLostError" in found["is_killed"].error


def test_dramatiq_reports_the_exception_of_a_task_that_has_no_retries_left(client, falconq_url):
    with closing(DramatiqBroker(falconq_url)) as broker:
        dramatiq.actor(lambda: 1 / 0, broker=broker, queue_name="jobs", actor_name="divide", max_retries=0).send()
        with dramatiq_worker(broker):
            broker.join("jobs", timeout=DEADLINE_MS)
    assert [each.reason for each in letters(client)] == ["the actor divide failed: ZeroDivisionError: division by zero"]
    assert "in <lambda>" in client.job("jobs", letters(client)[0].origin.id).traceback


async def test_taskiq_reports_the_exception_of_a_delivery_that_failed(client, falconq_url):
    class Fails(TaskiqMiddleware):
        def pre_execute(self, _):
            raise ConnectionError("the database is away")

    broker = TaskiqBroker(falconq_url, topic="jobs").with_middlewares(Fails())
    await broker.register_task(lambda: None, task_name="note").kiq()
    async with taskiq_worker(broker):
        await becomes("it is a dead letter", lambda: letters(client))
    assert letters(client)[0].error == "ConnectionError: the database is away"
