"""Rows that cancel a flow by its unique key."""

import pytest
from sqlalchemy import create_engine

from falconq_cluster.client import Client, Queue
from falconq_cluster.testing import drain_outbox
from tests.cluster.outbox.rows import insert, wait_until_relayed, waiting_count

UPLOADS = Queue("docs", int, unique_key=lambda document: document, partition_key=lambda _: "acme")


def waiting(client):
    return [job.message for job in client.pull(UPLOADS.name, count=10)]


def test_a_cancellation_follows_the_row_of_its_job(database, url, start_relay, falconq_url, falconq_client):
    row = UPLOADS.outbox_cancel_row(7, partition_key="acme")
    assert row == ("docs", '{"cancelFlow":true,"uniqueKey":"7","partitionKey":"acme"}')
    insert(database, [*map(UPLOADS.outbox_row, (7, 8, 9)), row, UPLOADS.outbox_cancel_row(9, partition_key="birch")])
    engine = create_engine(url.replace("postgresql:", "postgresql+psycopg:"))
    with engine.begin() as connection:
        connection.execute(UPLOADS.outbox_cancel(8, schema=None))
    engine.dispose()
    start_relay(falconq_url)
    wait_until_relayed(database)
    assert UPLOADS.flow_progress(falconq_client, unique_key=7).flow_status == "cancelled"
    assert waiting(falconq_client) == [9]


def test_a_row_cancels_a_flow_that_has_steps(database, url, falconq_client):
    UPLOADS.publish(falconq_client, 7)
    [job] = falconq_client.pull(UPLOADS.name, "c")
    falconq_client.forward(UPLOADS.name, "c", [job.lease.id], "docs.chunks", [1, 2])
    insert(database, [UPLOADS.outbox_cancel_row(7)])
    assert (drain_outbox(falconq_client, url), falconq_client.pull("docs.chunks")) == (1, [])


def test_the_cancellation_of_an_unknown_flow_spares_a_later_job(database, url, falconq_client):
    insert(database, [UPLOADS.outbox_cancel_row(7), UPLOADS.outbox_row(8), UPLOADS.outbox_cancel_row(7)])
    insert(database, [UPLOADS.outbox_row(7)])
    assert (drain_outbox(falconq_client, url), waiting(falconq_client)) == (4, [8, 7])


def test_a_repeated_round_does_not_cancel_the_next_job_of_the_key(database, start_relay, falconq_url, falconq_client):
    insert(database, [UPLOADS.outbox_row(7), UPLOADS.outbox_cancel_row(7), UPLOADS.outbox_row(7)])
    database.execute("""
        CREATE SEQUENCE deletes;
        CREATE FUNCTION fail_at_first() RETURNS trigger LANGUAGE plpgsql AS $$
            BEGIN IF nextval('deletes') <= 2 THEN RAISE 'the round fails'; END IF; RETURN OLD; END $$;
        CREATE TRIGGER failing BEFORE DELETE ON falconq_outbox FOR EACH ROW EXECUTE FUNCTION fail_at_first()
    """)
    relay = start_relay(falconq_url)
    wait_until_relayed(database)
    assert ("the round fails" in relay.log, waiting(falconq_client)) == (True, [7])


def test_a_malformed_cancellation_gets_an_error(database, start_relay, falconq_url, falconq_client):
    bodies = '{"cancelFlow": true}', '{"cancelFlow": false, "uniqueKey": "7"}', '{"cancelFlow": true, "uniqueKey": ""}'
    insert(database, [UPLOADS.outbox_row(7), *(("docs", each) for each in bodies)])
    start_relay(falconq_url)
    wait_until_relayed(database)
    assert database.execute("SELECT count(error) FROM falconq_outbox").fetchone() == (len(bodies),)
    assert waiting(falconq_client) == [7]


def test_a_cancellation_waits_while_the_relay_lacks_the_role_track(database, url, falconq_secure_node):
    addresses, admin_token = falconq_secure_node
    insert(database, [UPLOADS.outbox_row(7), UPLOADS.outbox_cancel_row(7)])
    with Client(addresses.url, token=admin_token) as admin:
        admin.put_topic(UPLOADS.name, {"workQueue": True})
        with (
            Client(addresses.url, token=admin.create_token("publisher", ["publish:docs"]).token) as relay,
            pytest.raises(AssertionError, match=r"forbidden.*track"),
        ):
            drain_outbox(relay, url)
        assert waiting_count(database) == 1
        with Client(addresses.url, token=admin.create_token("tracker", ["track:docs"]).token) as relay:
            assert (drain_outbox(relay, url), waiting(admin)) == (1, [])
