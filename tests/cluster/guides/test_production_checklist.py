"""The production checklist's settings keep a work queue running on a real node."""

import re
import shlex
from pathlib import Path

import pytest
from typer.testing import CliRunner

from falconq_cluster.cli.main import app
from falconq_cluster.client import Client
from falconq_cluster.client.errors import TopicFull
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS

CHECKLIST = Path(__file__).parents[3] / "docs" / "operate/production.md"
JOB = "x" * 100_000


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node")) as node:
        yield node.url


def work(url, command, job_count, timeout_s):
    """Runs `falconq topic set`, and then publishes and acknowledges one job after the other."""
    words = shlex.split(command)
    assert CliRunner().invoke(app, [*words[1:], "--url", url]).exit_code == 0
    with Client(url, timeout_s=DEADLINE_SECONDS) as client:
        for number in range(job_count):
            client.within(DEADLINE_SECONDS if number < 10 else timeout_s).publish(words[3], JOB)
            (job,) = client.pull(words[3], "workers")
            job.ack()


def test_the_work_queue_of_the_checklist_takes_more_jobs_than_its_limit_holds(url):
    [command] = re.findall(r"falconq topic set .*", CHECKLIST.read_text())
    smaller, count = re.subn("2GiB", "1MiB", command)
    assert count == 1
    work(url, smaller, 15, DEADLINE_SECONDS)


def test_the_work_queue_of_the_checklist_keeps_every_failed_job_within_its_limit(url):
    [command] = re.findall(r"falconq topic set .*", CHECKLIST.read_text())
    work(url, command.replace("2GiB", "1MiB").replace("jobs", "failing"), 0, 0)
    with Client(url, timeout_s=DEADLINE_SECONDS) as client:
        for _ in range(10):
            client.publish("failing", JOB)
            client.pull("failing", "workers")[0].reject()
        with pytest.raises(TopicFull, match="dead letters"):
            client.within(2).publish("failing", JOB)
        assert client.topic("failing").dead_letter_count == 10
        assert client.topic("failing.dead").settings["retention"] == {}


def test_a_topic_that_is_full_of_acknowledged_messages_names_the_setting_that_removes_them(url):
    with pytest.raises(TopicFull, match="'acked'"):
        work(url, "falconq topic set prod retention=1MiB overflow=reject", 11, 2)
