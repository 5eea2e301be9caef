"""The pytest plugin gives each test an empty node, says why it has none, and leaves nothing behind."""

import asyncio
import subprocess
import sys
from pathlib import Path

import boto3
import pytest

from falconq_cluster.testing import node
from tests.cluster.task_workers import becomes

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


def test_a_system_that_cannot_run_a_node_is_told_so(monkeypatch):
    monkeypatch.delattr("os.fdatasync")
    monkeypatch.setattr("sys.platform", "darwin")
    with pytest.raises(node.NoNode, match="only on Linux"), node.running_node():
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
