"""The brokers of task libraries get the tasks of a pull whose response an outage has lost."""

from functools import partial

import pytest
from kombu import Connection

from falconq_cluster.celery.transport.transport import session_of
from falconq_cluster.client import Client, ProblemError
from falconq_cluster.client.workers.leasing.leases import Source
from falconq_cluster.tasks import leases
from falconq_cluster.tasks.feed import Feed
from falconq_cluster.tasks.leases import LeaseKeeper
from tests.clients.workers.link import link
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS


def test_the_next_pull_gets_them_on_their_first_try(tmp_path):
    sources = [Source("tasks", "celery")]
    with single_node(tmp_path) as node, link(node.http_port) as lossy, Client(lossy.url) as client:
        client.publish("tasks", "m0")
        keeper = LeaseKeeper(partial(Client, node.url), 3_600_000)
        lossy.loses_delivery = True
        while lossy.refusal is None:
            with pytest.raises(ProblemError):
                keeper.pull(client.within(1), sources)
        lossy.refusal = None
        pulled = keeper.pull(client.within(DEADLINE_SECONDS), sources)
        keeper.close()
    assert [(each.message, each.delivery_count) for _, each in pulled] == [("m0", 1)]


def test_the_next_connection_of_celery_gets_them_on_their_first_try(tmp_path):
    sources = [Source("reconnecting", "celery")]
    with single_node(tmp_path) as node, link(node.http_port) as lossy, Client(lossy.url) as client:
        client.publish("reconnecting", "m0")
        address, options = node.url.replace("http://", "falconq://"), {"visibility_timeout": 3600}
        lost, new = (session_of(Connection(address, transport_options=options)) for _ in range(2))
        lossy.loses_delivery = True
        while lossy.refusal is None:
            with pytest.raises(ProblemError):
                lost.leases.pull(client.within(1), sources)
        lossy.refusal = None
        pulled = new.leases.pull(client.within(DEADLINE_SECONDS), sources)
        new.leases.close()
    assert [(each.message, each.delivery_count) for _, each in pulled] == [("m0", 1)]


def test_a_new_feed_gets_all_tasks_that_the_lost_pull_had_leased_ahead(tmp_path, monkeypatch):
    monkeypatch.setattr(leases, "OVERDUE_S", 3_600)
    source, names = Source("tasks", "taskiq"), ["m0", "m1", "m2"]
    with single_node(tmp_path) as node, link(node.http_port) as lossy, Client(lossy.url) as client:
        client.publish_batch("tasks", names)
        keeper = LeaseKeeper(partial(Client, node.url), 3_600_000)
        lossy.loses_delivery = True
        while lossy.refusal is None:
            with pytest.raises(ProblemError):
                keeper.pull(client.within(1), [source], count=len(names))
        feed = Feed(client.within(1), keeper, source, lease_ahead=True)
        with pytest.raises(ProblemError):
            feed.pull(0)
        lossy.refusal = None
        feed = Feed(client.within(DEADLINE_SECONDS), keeper, source, lease_ahead=True)  # Dramatiq makes a new one.
        pulled = [feed.pull(0), *iter(feed.take, None)]
        keeper.close()
    assert [(each.message, each.delivery_count) for each in pulled] == [(name, 1) for name in names]
