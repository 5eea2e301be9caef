"""Flows of 0.8.0 lose their deadline in an upgrade, and keep their promise to run after failures."""

import time

import pytest

from falconq_cluster.client import Client
from falconq_cluster.server.machine.versions import LATEST_VERSION
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.releases import earlier_release
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for
from tests.history import RELEASE_0_8_0

KEEP_S = 60
"""The upgrade must end within this time, which is the deadline of a final job in 0.8.0."""

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("client_for_any_release")]


@pytest.fixture
def nodes(tmp_path):
    old, cluster = earlier_release(RELEASE_0_8_0, tmp_path), Cluster(tmp_path, Http(is_checked=False))
    try:
        for node in cluster.nodes.values():
            node.start(**old.environment)
        yield cluster.nodes.values()
    finally:
        cluster.close()


def take(client, topic, count=1):
    return client.pull(topic, "c", count=count, lease_ms="1h", wait_ms="20s")


def begin(client, name):
    """Returns the first job of a flow with one finished step, and its other step."""
    first = client.publish("f", name, keep_outcome_ms=KEEP_S * 1000).id
    [job] = take(client, "f")
    client.forward("f", "c", [job.lease.id], "f.steps", [1, 2], final_job=("f.last", name))
    done, left = take(client, "f.steps", 2)
    done.ack(result=1)
    return first, left


def read_by_final_job(client):
    [final] = take(client, "f.last")
    steps = client.steps("f.last", final.id, awaited=True).steps
    final.ack()
    return final.message, [step.failure or step.result for step in steps]


def test_flows_that_are_open_during_an_upgrade_wait_for_their_steps(nodes):
    with Client([node.url for node in nodes], timeout_s=DEADLINE_SECONDS) as client:
        for topic in ("f", "f.steps", "f.last"):
            client.put_topic(topic, {"workQueue": True})
            client.put_consumer(topic, "c")
        wait_for("it has the version of 0.8.0", lambda: client.cluster().cluster_version == 13)
        flows = {name: begin(client, name) for name in ("slow", "failing", "cancelled")}
        forgotten_at = time.monotonic() + 2 * KEEP_S + 10  # The old release kept results twice as long.
        for node in nodes:
            node.kill()
        for node in nodes:
            node.start()
        wait_for("it has the new version", lambda: client.cluster().cluster_version == LATEST_VERSION)
        while time.monotonic() < forgotten_at:
            assert client.pull("f.last", "c", wait_ms="5s") == []

        flows["slow"][1].ack(result=2)
        assert read_by_final_job(client) == ("slow", [1, 2])
        flows["failing"][1].reject("it is blurred")
        assert read_by_final_job(client) == ("failing", [1, "it is blurred"])
        client.cancel_flow("f", flows["cancelled"][0])
        flows["cancelled"][1].reject("it was cancelled")
        ends = {name: client.flow_progress("f", first, wait_ms="20s").flow_status for name, (first, _) in flows.items()}
        assert ends == dict.fromkeys(flows, "succeeded") | {"cancelled": "cancelled"}
        assert client.pull("f.last", "c") == []
