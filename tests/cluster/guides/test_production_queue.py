"""The `topic_defaults` of the production files keep a work queue running on a real node."""

import json

import pytest

from falconq_cluster.client import Client
from falconq_cluster.client.errors import TopicFull
from tests.cluster.support.pages import production_topic_defaults
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS

JOB = "x" * 100_000


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    smaller = json.dumps(production_topic_defaults() | {"retention": "1MiB"})
    with single_node(tmp_path_factory.mktemp("node"), topic_defaults=smaller) as node:
        yield node.url


def work(url, topic, job_count):
    """Publishes and acknowledges one job after the other."""
    with Client(url, timeout_s=DEADLINE_SECONDS) as client:
        for _ in range(job_count):
            client.publish(topic, JOB)
            (job,) = client.pull(topic, "workers")
            job.ack()


def test_a_queue_that_a_publish_creates_takes_more_jobs_than_its_limit_holds(url):
    work(url, "jobs", 15)


def test_a_queue_that_a_publish_creates_keeps_every_failed_job_within_its_limit(url):
    with Client(url, timeout_s=DEADLINE_SECONDS) as client:
        for _ in range(10):
            client.publish("failing", JOB)
            client.pull("failing", "workers")[0].reject()
        with pytest.raises(TopicFull, match="dead jobs"):
            client.within(2).publish("failing", JOB)
        assert client.topic("failing").dead_letter_count == 10
        assert client.topic("failing.dead").settings["overflow"] == "reject"


def test_an_ordinary_topic_gives_up_acknowledged_messages_for_new_ones(url):
    with Client(url) as client:
        client.put_topic("prod", {"workQueue": False, "retention": "1MiB"})
        assert not client.topic("prod").settings["retention"].get("acked")
    work(url, "prod", 15)
