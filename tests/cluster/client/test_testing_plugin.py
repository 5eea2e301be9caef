"""The pytest plugin gives each test an empty node, says why it has none, and leaves nothing behind."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen

import boto3
import dramatiq
import pytest
from celery import Celery
from kombu import pools
from taskiq.kicker import AsyncKicker

from falconq_cluster.client import Client
from falconq_cluster.client.errors import Forbidden, TopicNotFound
from falconq_cluster.tasks.dramatiq import DramatiqBroker
from falconq_cluster.tasks.queues import QUEUE_SETTINGS
from falconq_cluster.tasks.taskiq import TaskiqBroker
from falconq_cluster.testing import node
from falconq_cluster.testing.node import running_node
from tests.cluster.support.task_workers import becomes

SESSION = """
import signal
from falconq_cluster.testing.node import running_node
with running_node():
    print("ready", flush=True)
    signal.pause()
"""


@pytest.mark.parametrize("turn", ["first", "second"])
def test_each_test_starts_without_topics_keys_and_queues(falconq_client, falconq_sqs_url, monkeypatch, turn):
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    keys = {"aws_access_key_id": "any", "aws_secret_access_key": "any"}
    sqs = boto3.client("sqs", endpoint_url=falconq_sqs_url, region_name="us-east-1", **keys)
    assert (falconq_client.topics(fresh=True), sqs.list_queues().get("QueueUrls", [])) == ([], [])
    assert not falconq_client.publish("jobs", turn, idempotency_key="same").duplicate
    falconq_client.publish("jobs", "later", delay_ms=3_600_000)
    assert falconq_client.topic("jobs").delayed_count == 1
    [job] = falconq_client.pull("jobs", "builder", count=5)
    job.reject()
    queue = sqs.create_queue(QueueName="uploads")["QueueUrl"]
    sqs.send_message(QueueUrl=queue, MessageBody=turn)
    assert [each["Body"] for each in sqs.receive_message(QueueUrl=queue, MaxNumberOfMessages=5)["Messages"]] == [turn]
    sqs.close()


@pytest.mark.parametrize("priority", [0, 9])
async def test_the_queue_of_a_task_broker_is_recreated_with_its_settings(falconq_client, falconq_url, priority):
    of_dramatiq, of_taskiq = DramatiqBroker(falconq_url, middleware=[]), TaskiqBroker(falconq_url)
    with Celery(broker=falconq_url.replace("http", "falconq"), set_as_current=False) as app:
        for _ in range(2):
            node.empty(falconq_url)
            app.send_task("note", priority=priority)
            of_dramatiq.enqueue(dramatiq.Message("default", "note", (), {}, {"broker_priority": priority or None}))
            await AsyncKicker("note", of_taskiq, {"priority": priority}).kiq()
            for name in ("celery", "default", "taskiq"):
                settings = falconq_client.topic(name).settings
                assert (settings["levels"], settings["retention"]["acked"]) == (QUEUE_SETTINGS["levels"], True)
                assert [each.priority for each in falconq_client.peek(name).messages] == [str(priority)]
    pools.reset()
    of_dramatiq.close()
    await of_taskiq.shutdown()


def test_a_conftest_may_import_from_the_plugin_before_it_names_it(tmp_path):
    (tmp_path / "conftest.py").write_text(
        'from falconq_cluster.testing import NodeAddresses\npytest_plugins = ["falconq_cluster.testing"]\n'
    )
    (tmp_path / "test_nothing.py").write_text("def test_nothing(): ...\n")
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    subprocess.run([sys.executable, "-m", "pytest", "-q", "-W", "error"], cwd=tmp_path, env=environment, check=True)


def test_the_node_is_ready_for_a_first_request_without_retries():
    with running_node() as node, urlopen(f"{node.url}/readyz") as response:
        assert response.status == 200


def test_an_unsupported_system_gets_an_explanation(monkeypatch):
    monkeypatch.delattr("os.statvfs")
    with pytest.raises(node.NoNode, match="only on Linux and macOS"), node.running_node():
        pass


def processes_that_name(folder):
    found = []
    for file in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            found += [file] if bytes(folder) in file.read_bytes() else []
        except OSError:
            continue
    return found


async def test_a_killed_session_leaves_no_process_and_no_file(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    session = await asyncio.create_subprocess_exec(sys.executable, "-c", SESSION, stdout=subprocess.PIPE)
    try:
        assert await session.stdout.readline() == b"ready\n"
        assert processes_that_name(tmp_path)
    finally:
        session.kill()
        await session.wait()
    await becomes("all is gone", lambda: not processes_that_name(tmp_path) and not list(tmp_path.iterdir()))


@pytest.mark.falconq_roles("publish:signups")
def test_a_marked_test_has_only_its_roles_and_no_topic_appears_by_itself(falconq_client, falconq_client_with):
    falconq_client.put_topic("signups")
    with Client.from_env() as marked:
        marked.publish("signups", 1)
        with pytest.raises(Forbidden):
            marked.pull("signups", "c")
    assert len(falconq_client_with("consume:signups").pull("signups", "c")) == 1
    with pytest.raises(TopicNotFound):
        falconq_client.publish("singups", 1)
