"""The workers of the tutorial on three real nodes, with its largest order."""

import importlib
import threading
from contextlib import ExitStack
from uuid import uuid4

import pytest

from falconq_cluster.client import Client
from falconq_cluster.server.machine.operations.lasting_keys import LASTING_MS
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for
from tests.deploy.tools import ROOT

SHOP = ROOT / "examples/shop"


@pytest.fixture
def nodes(tmp_path):
    cluster = Cluster(tmp_path, Http())
    cluster.start()
    yield cluster
    cluster.close()


@pytest.mark.slow
def test_the_invoice_of_ten_thousand_items_names_the_two_hundred_bad_ones_through_a_killed_leader(nodes, monkeypatch):
    monkeypatch.syspath_prepend(SHOP)
    billing = importlib.import_module("billing")
    order = billing.Order(id=uuid4(), items=(["tea"] * 49 + ["soup"]) * 200)
    with (
        Client([node.url for node in nodes.nodes.values()], timeout_s=DEADLINE_SECONDS) as client,
        ExitStack() as stack,
    ):
        client.apply(SHOP / "topics.yaml")
        for worker in billing.handlers.workers(client):
            (thread := threading.Thread(target=worker.run)).start()
            stack.callback(thread.join)
            stack.callback(worker.stop)
        first = billing.ORDERS.publish(client, order, partition_key="acme").id
        # A repeated order must be recognised for as long as its job is known.
        window_ms = client.topic(billing.ORDERS.name).settings["dedupeWindowMs"] or LASTING_MS
        assert window_ms >= client.job(billing.ORDERS.name, first).keep_outcome_ms

        def flow():
            return billing.ORDERS.flow_progress(client, first, final_queue=billing.INVOICES, partition_key="acme")

        wait_for("some items have died", lambda: flow().dead > 10)
        nodes[client.cluster().leader].kill()
        assert flow().flow_status == "running"
        wait_for("the flow has ended", lambda: flow().ended)
        found = flow()
    assert (found.flow_status, found.total, found.dead) == ("succeeded", 10_002, 200)
    assert (found.result.total_cents, found.result.failed_count) == (9_800 * 450, 200)
    assert found.result.failures == dict.fromkeys(range(50, 10_001, 50), "soup has no price")
