"""Flows and unique keys that are open in the data of 0.9.0 end rightly after an upgrade."""

import os
import subprocess
import sys

import pytest

from falconq_cluster.client import Client
from falconq_cluster.server.machine.versions import LATEST_VERSION
from tests.cluster.support.processes import Node, free_ports
from tests.cluster.support.releases import earlier_release
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for
from tests.history import RELEASE_0_9_0

APPLICATION = """
from falconq_cluster.client import Client, Handlers, Question, Queue, RejectMessage
from falconq_cluster.testing import drain_flow

UPLOADS = Queue("docs", str, unique_key=str, partition_key=lambda _: "acme")
CHUNKS, CHECKS = Queue("docs.chunks", str, int), Queue("docs.checks", str)
REVIEWS = Question("docs.reviews", str, bool, str, timeout_ms="5d")
client, handlers, bad = Client.from_env(), Handlers(), set()

@handlers.on(UPLOADS)
def split(job):
    CHUNKS.forward(job, [job.message], keep_key=True)
    CHECKS.set_final_job(job, job.message, keep_key=True)

handlers.on(CHUNKS)(lambda job: RejectMessage("it is broken") if job.message in bad else 1)
handlers.on(CHECKS)(lambda job: REVIEWS.ask(job, job.message))
handlers.on(REVIEWS)(lambda job: f"{job.message} is {REVIEWS.answer_of(job)}")
"""
BEFORE = """
bad.add("failed")
for name in ("asking", "failed", "cancelled"):
    UPLOADS.publish(client, name)
    drain_flow(client, UPLOADS, handlers, unique_key=name)
UPLOADS.publish(client, "waiting")
"""
AFTER = """
assert UPLOADS.publish(client, "waiting").unique == "kept"
assert UPLOADS.publish(client, "asking").unique == "kept"
assert UPLOADS.retry_flow(client, unique_key="failed").count == 1
assert UPLOADS.cancel_flow(client, unique_key="cancelled").flow_status == "cancelled"
for name in ("asking", "failed", "waiting"):
    REVIEWS.answer(client, True, to=UPLOADS, unique_key=name)
    assert drain_flow(client, UPLOADS, handlers, unique_key=name).result == f"{name} is True"
assert not list(client.jobs("docs.reviews", status="delayed"))
"""

pytestmark = pytest.mark.slow


def run(program, node, environment):
    command = [sys.executable, "-c", APPLICATION + program]
    done = subprocess.run(
        command,
        env=os.environ | environment | {"FALCONQ_URL": node.url},
        capture_output=True,
        text=True,
        timeout=DEADLINE_SECONDS,
        check=False,
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("has_new_client", [False, True])
def test_a_program_that_passes_keep_key_and_calls_by_key_alone_finishes_its_open_flows(tmp_path, has_new_client):
    old = earlier_release(RELEASE_0_9_0, tmp_path).environment
    node = Node("n1", tmp_path, *free_ports(1), 0)
    try:
        node.start(**old)
        run(BEFORE, node, old)
        node.kill()
        node.start()
        with Client(node.url, timeout_s=DEADLINE_SECONDS) as client:
            wait_for("it has the new version", lambda: client.cluster().cluster_version == LATEST_VERSION)
        run(AFTER, node, {} if has_new_client else old)
    finally:
        node.kill()
