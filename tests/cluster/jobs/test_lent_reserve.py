"""A full queue drains although its handlers publish through a thread that they have not started."""

from multiprocessing.pool import ThreadPool

import pytest

from falconq_cluster.client import Client
from falconq_cluster.client.errors import ProblemError, TopicFull
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

JOB_COUNT = 8


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("lent"), Http(), count=1)
    cluster.start()
    yield cluster.running[0].url
    cluster.close()


def publish_batch(client, topic, message):
    [result] = client.publish_batch(topic, [message])
    if isinstance(result, ProblemError):
        raise result


@pytest.mark.parametrize("publish", [Client.publish, publish_batch])
def test_the_reserve_is_lent_only_to_that_thread_and_only_while_jobs_run(url, publish):
    def is_refused_in(pool):
        try:
            pool.apply(publish, (brief, topic, "new work"))
        except TopicFull:
            return True
        return False

    topic, done, refusals = publish.__name__, set(), []
    with (
        Client(url, timeout_s=DEADLINE_SECONDS) as client,
        Client(url, timeout_s=2) as brief,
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
                    refusals.append(is_refused_in(bystander))

        wait_for("all second pages are done", lambda: [worker.drain()] and len(done) == JOB_COUNT)
        client.put_topic(topic, {"retention": {"messages": 1}})
        client.publish(topic, "last")
        assert is_refused_in(sender)
        worker.drain()
    assert refusals == [True]
