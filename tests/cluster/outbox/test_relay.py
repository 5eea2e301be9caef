"""What a relay does with bad rows, an unusable table, an absent cluster, and signals."""

from __future__ import annotations

import asyncio
import os
import signal

import psycopg
import pytest

from falconq_cluster import outbox
from falconq_cluster.client.errors import TopicNotFound
from falconq_cluster.outbox import table
from tests.cluster.support.postgres import database_url
from tests.cluster.support.processes import free_ports
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

BAD_ROWS = (
    ("jobs", "not JSON", "bad_request"),
    ("jobs", "", "bad_request"),
    ("jobs", "[" * 100_000, "bad_request"),
    ("jobs", '{"message": 1, "partitionKey": {"a": []}}', "bad_request"),
    ("jobs", '{"message": 1, "partitionKey": "a", "\\u0000": 1}', "unknown_field"),
    ("jobs", '{"message": 1, "partitionKey": "a", "priority": "\\u0000"}', "unknown_priority"),
    ("jobs", '{"message": 1, "partitionID": 7}', "unknown_partition"),
    ("jobs", f'{{"message": "{"x" * 2_000_000}", "partitionKey": "a"}}', "body_too_large"),
    ("jobs", f'{{"message": "{"x" * 40_000_000}", "partitionKey": "a"}}', "body_too_large"),
    *((name, '{"message": 1}', "bad_request") for name in ("", "..", "a/b", "a b?\n", "ü", "x" * 20_000)),
)


def insert(database, rows):
    with database.transaction(), database.cursor() as cursor:
        cursor.executemany(outbox.INSERT, rows)


def waiting_count(database):
    return database.execute("SELECT count(*) FROM falconq_outbox WHERE error IS NULL").fetchone()[0]


def wait_until_relayed(database):
    wait_for("no row waits", lambda: waiting_count(database) == 0)


def messages(client, topic):
    found = []
    while page := client.replay(topic, start=f"offset:{len(found)}", count=1000).messages:
        found += [each.message for each in page]
    return found


def test_bad_rows_get_errors_and_hold_up_nothing(database, start_relay, falconq_url, falconq_client):
    sound = [outbox.row("jobs", text, partition_key="a") for text in ("first", "läst")]
    insert(database, [sound[0], *(each[:2] for each in BAD_ROWS), sound[1]])
    relay = start_relay(falconq_url)
    wait_until_relayed(database)
    assert messages(falconq_client, "jobs") == ["first", "läst"]
    codes = database.execute("SELECT split_part(error, ':', 1) FROM falconq_outbox ORDER BY id").fetchall()
    assert codes == [each[2:] for each in BAD_ROWS]
    assert relay.metrics() == {"waiting_rows": 0, "refused_rows": len(BAD_ROWS), "oldest_age_seconds": 0}
    assert "not JSON" not in relay.log

    database.execute("""UPDATE falconq_outbox SET body = '{"message": "mended"}', error = NULL WHERE body = ''""")
    wait_until_relayed(database)
    assert messages(falconq_client, "jobs")[2:] == ["mended"]


def test_a_full_topic_with_a_large_backlog_holds_up_no_other(database, start_relay, falconq_url, falconq_client):
    falconq_client.put_topic("full", {"retention": {"messages": 1}, "overflow": "reject"})
    database.execute(
        "INSERT INTO falconq_outbox (topic, body) SELECT %s, %s FROM generate_series(1, 5000)", outbox.row("full", 1)
    )
    insert(database, [outbox.row("other", 2)])
    relay = start_relay(falconq_url)
    wait_for("the other topic has its row", lambda: waiting_count(database) == 4999)
    assert messages(falconq_client, "other") == [2]
    wait_for("the log says why", lambda: "The rows for topic 'full' wait because of topic_full" in relay.log)
    metrics = relay.metrics()
    assert (metrics["waiting_rows"], metrics["refused_rows"], relay.get("/readyz")[0]) == (4999, 0, 200)
    assert metrics["oldest_age_seconds"] > 0


async def test_a_read_is_bounded_in_bytes_and_skips_the_rows_of_a_paused_topic(database, url):
    fill = "INSERT INTO falconq_outbox (topic, body) SELECT %s, repeat('x', %s) FROM generate_series(1, %s)"
    database.execute(fill, ["paused", 1, 20_000])
    database.execute(fill, ["large", 1 << 20, 20])
    async with table.Table.open(url, 60) as opened, opened.transaction():
        assert [row.topic for row in await opened.read(["paused"])] == ["large"] * 8
        touched = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables"
        assert (await (await opened._connection.execute(touched)).fetchone())[0] < 100


def test_the_last_row_of_a_unique_key_is_the_one_that_stays(database, start_relay, falconq_url, falconq_client):
    options = {"unique_key": "page", "if_waiting": "replace"}
    insert(database, [outbox.row("jobs", n, partition_key=n // 90 or None, **options) for n in range(100)])
    start_relay(falconq_url)
    wait_until_relayed(database)
    assert falconq_client.unique_job("jobs", "page").message == 99


def test_a_relay_waits_for_its_table_and_its_privileges_and_reconnects(
    empty_database, url, start_relay, falconq_url, falconq_client
):
    database, user = empty_database, empty_database.info.dbname
    database.execute(f"CREATE USER {user}")
    relay = start_relay(falconq_url, database=url.replace("://postgres@", f"+psycopg://{user}:hidden@"))
    wait_for("the table is missed", lambda: '"falconq_outbox" does not exist' in relay.log)
    assert [relay.get(path)[0] for path in ("/livez", "/readyz", "/metrics")] == [200, 503, 503]

    database.execute(f"{outbox.CREATE_TABLE} GRANT SELECT, UPDATE ON falconq_outbox TO {user}")
    insert(database, [outbox.row("jobs", 1)])
    wait_for("the privilege is missed", lambda: "permission denied" in relay.log)
    with pytest.raises(TopicNotFound):
        falconq_client.topic("jobs")

    database.execute(f"GRANT DELETE ON falconq_outbox TO {user}")
    relay.wait_ready()
    wait_until_relayed(database)
    database.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = %s", [user])
    insert(database, [outbox.row("jobs", 2)])
    wait_until_relayed(database)
    assert messages(falconq_client, "jobs") == [1, 2]
    assert "hidden" not in relay.log


def test_a_relay_that_reaches_no_node_keeps_the_rows_and_is_not_ready(database, start_relay):
    relay = start_relay(f"http://127.0.0.1:{free_ports(1)[0]}")
    relay.wait_ready()
    insert(database, [outbox.row("jobs", 1)])
    relay.wait_ready(503)
    assert (relay.get("/livez")[0], waiting_count(database)) == (200, 1)


def test_a_stopped_relay_has_deleted_exactly_the_rows_that_it_has_published(
    database, start_relay, falconq_url, falconq_client
):
    insert(database, [outbox.row("jobs", number, partition_key="a") for number in range(10_000)])
    relay = start_relay(falconq_url)
    wait_for("it has begun", lambda: waiting_count(database) < 10_000)
    relay.process.terminate()
    assert relay.process.wait(DEADLINE_SECONDS) == 0
    assert messages(falconq_client, "jobs") == list(range(10_000 - waiting_count(database)))
    assert waiting_count(database) > 0


def test_a_frozen_relay_loses_its_turn_and_repeats_nothing_when_it_wakes(
    database, start_relay, falconq_url, falconq_client
):
    falconq_client.put_topic("jobs", {"dedupeWindowMs": "1h"})
    insert(database, [outbox.row("jobs", number, partition_key="a") for number in range(1500)])
    frozen = start_relay(falconq_url)
    while True:
        wait_for("it publishes", lambda: falconq_client.topic("jobs").stored_count > 1500 - waiting_count(database))
        frozen.process.send_signal(signal.SIGSTOP)
        if database.execute("SELECT FROM pg_locks WHERE locktype = 'advisory'").rowcount:
            break
        frozen.process.send_signal(signal.SIGCONT)
    other = start_relay(falconq_url)
    wait_until_relayed(database)
    other.kill()
    frozen.process.send_signal(signal.SIGCONT)
    insert(database, [outbox.row("jobs", 1500, partition_key="a")])
    wait_until_relayed(database)
    assert messages(falconq_client, "jobs") == list(range(1501))


async def test_a_silent_database_ends_the_round(database, url, monkeypatch):
    monkeypatch.setattr(table, "WAIT_S", 2)
    async with table.Table.open(url, 1) as opened:
        os.kill(server := opened._connection.info.backend_pid, signal.SIGSTOP)
        try:
            with pytest.raises(psycopg.OperationalError):
                async with opened.transaction():
                    pass
        finally:
            os.kill(server, signal.SIGCONT)


async def test_a_relay_that_freezes_during_a_large_read_loses_the_lock(database, url):
    locks = "SELECT FROM pg_locks WHERE locktype = 'advisory'"
    async with table.Table.open(url, 2) as opened, opened.transaction() as has_lock:
        assert has_lock
        # The result does not fit into the sockets' buffers, and nothing reads it while `wait_for` blocks the loop.
        reading = asyncio.create_task(opened._connection.execute("SELECT repeat('x', 64 << 20)"))
        await asyncio.sleep(0)
        wait_for("the lock is free", lambda: not database.execute(locks).rowcount)
        with pytest.raises(psycopg.OperationalError):
            await reading


def test_a_refusal_is_stored_even_if_the_database_s_encoding_lacks_its_characters(
    empty_database, postgres_port, start_relay, falconq_url
):
    name = f"{empty_database.info.dbname}_latin"
    empty_database.execute(f"CREATE DATABASE {name} ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0")
    with psycopg.connect(url := database_url(postgres_port, name), autocommit=True) as database:
        database.execute(outbox.CREATE_TABLE)
        insert(database, [("jobs", '{"message": 1, "priority": "\\u4e2d"}'), outbox.row("jobs", 2)])
        start_relay(falconq_url, database=url)
        wait_until_relayed(database)
        [(error,)] = database.execute("SELECT error FROM falconq_outbox")
    assert "\\u4e2d" in error
