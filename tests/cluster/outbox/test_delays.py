"""A row's delay counts from when it was written, and rows that exceed the limit of delayed jobs hold up few others."""

from datetime import datetime, timedelta

import psycopg
import pytest

from falconq_cluster import outbox
from falconq_cluster.client import Client
from tests.cluster.outbox.rows import insert, messages, wait_until_relayed, waiting_count
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import wait_for


@pytest.fixture
def node(tmp_path):
    with single_node(tmp_path, delayed_max=1) as started:
        yield started


@pytest.fixture
def client(node):
    with Client(node.url) as client:
        client.put_consumer("mail", "sender")
        yield client


def reminder(user):
    return outbox.row("mail", f"remind {user}", partition_key=user, delay_ms="30d")


def test_a_delay_counts_from_when_the_row_was_written(database, start_relay, node, client):
    insert(database, [reminder("ann"), outbox.row("mail", "overdue", delay_ms="1h")])
    moved = "UPDATE falconq_outbox SET created_at = created_at - interval '48 hours' RETURNING created_at"
    [(written,), _] = database.execute(moved).fetchall()
    start_relay(node.url)
    wait_until_relayed(database)
    [job] = client.jobs("mail", "sender", status="delayed")
    due = datetime.fromisoformat(client.job("mail", job.id).due_at)
    assert abs(due - written - timedelta(days=30)) <= timedelta(milliseconds=1)
    assert messages(client, "mail") == ["overdue"]


def test_refused_delayed_rows_hold_up_only_their_own_keys(database, start_relay, node, client):
    client.publish("mail", "takes the room", delay_ms="1d")
    users = [f"user{number}" for number in range(1500)]  # Each kind of waiting row is more than one read returns.
    insert(database, [*map(reminder, users), *(outbox.row("mail", "welcome", partition_key=each) for each in users)])
    insert(database, [outbox.row("mail", "reset", partition_key="bob"), outbox.row("mail", "no key")])
    relay = start_relay(node.url)
    wait_for("the other rows have passed", lambda: waiting_count(database) == 3000)
    assert sorted(messages(client, "mail")) == ["no key", "reset"]
    assert "The delayed rows for topic 'mail' wait because of delayed_full" in relay.log
    assert (relay.metrics()["refused_rows"], relay.get("/readyz")[0]) == (0, 200)

    client.purge_topic("mail", delayed=True)
    database.execute("UPDATE falconq_outbox SET created_at = created_at - interval '31 days'")
    wait_until_relayed(database)
    assert client.topic("mail").stored_count == 3000


def test_a_row_that_commits_late_is_not_overtaken_within_its_key(database, url, start_relay, node, client):
    client.publish("mail", "takes the room", delay_ms="1d")
    start_relay(node.url)
    with psycopg.connect(url) as slow:
        slow.execute(outbox.INSERT, reminder("ann"))
        insert(database, [reminder("bob"), outbox.row("mail", "first")])
        wait_for("a row has passed", lambda: messages(client, "mail") == ["first"])
    insert(database, [outbox.row("mail", "behind", partition_key="ann"), outbox.row("mail", "second")])
    wait_for("another row has passed", lambda: waiting_count(database) <= 3)
    assert (messages(client, "mail"), waiting_count(database)) == (["first", "second"], 3)
