"""What a relay does with bad rows, an unusable table, an absent cluster, and signals."""

import asyncio
import os
import signal
from datetime import UTC, datetime, timedelta
from urllib.parse import urlsplit

import psycopg
import pytest

from falconq_cluster import outbox
from falconq_cluster.client import Queue
from falconq_cluster.client.errors import TopicNotFound
from falconq_cluster.outbox import table
from tests.cluster.outbox.rows import insert, messages, wait_until_relayed, waiting_count
from tests.cluster.support.postgres import database_url
from tests.cluster.support.processes import free_ports
from tests.cluster.support.relay import relay as proxy_to
from tests.cluster.support.relay import respond
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

BAD_ROWS = (
    ("jobs", "not JSON", "bad_request"),
    ("jobs", "", "bad_request"),
    ("jobs", "[" * 100_000, "bad_request"),
    ("jobs", '{"message": 1, "partitionKey": {"a": []}}', "bad_request"),
    ("jobs", '{"message": 1, "partitionKey": "a", "\\u0000": 1}', "unknown_field"),
    ("jobs", '{"message": 1, "partitionKey": "a", "priority": "\\u0000"}', "unknown_priority"),
    ("jobs", '{"message": 1, "producer": {"\\u0000": 1}}', "unknown_field"),
    ("jobs", '{"message": 1}, {"message": 2}', "bad_request"),
    ("jobs", '{"message": 1, "dueAt": "2001-01-02T00:00:00Z", "expiresAt": "2001-01-01T00:00:00Z"}', "bad_request"),
    ("jobs", '{"message": 1, "delayMs": 1000, "expiresAt": "2001-01-01T00:00:00Z"}', "bad_request"),
    ("jobs", '{"message": 1, "partitionID": 7}', "unknown_partition"),
    ("jobs", f'{{"message": "{"x" * 2_000_000}", "partitionKey": "a"}}', "body_too_large"),
    ("jobs", f'{{"message": "{"x" * 40_000_000}", "partitionKey": "a"}}', "body_too_large"),
    *((name, '{"message": 1}', "bad_request") for name in ("", "..", "a/b", "a b?\n", "ü", "x" * 20_000)),
)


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


def test_the_row_of_a_queue_creates_a_work_queue_and_keeps_its_result_as_a_publish_does(
    database, start_relay, falconq_url, falconq_client
):
    before = falconq_client.put_topic("declared", {"keepOutcomeMs": "7d"})
    queues = [Queue(name, int, int, unique_key=str) for name in ("missing", "declared")]
    insert(database, [queue.outbox_row(number) for queue in queues for number in (1, 2)])
    start_relay(falconq_url)
    wait_until_relayed(database)
    assert [falconq_client.unique_job(each.name, "2").keep_outcome_ms / 86_400_000 for each in queues] == [1, 7]
    assert falconq_client.topic("missing").settings["workQueue"]
    assert falconq_client.topic("declared").settings == before.settings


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


async def test_a_body_that_no_node_accepts_is_not_fetched(database, url):
    insert(database, [("jobs", "x" * (table.BODY_BYTES_MAX + extra)) for extra in (1, 0, 20 << 20, 0)])
    async with table.Table.open(url, 60) as opened, opened.transaction():
        assert [row.body and len(row.body) for row in await opened.read([])] == [None, table.BODY_BYTES_MAX] * 2


async def test_any_text_can_be_a_row_s_error(database, url):
    insert(database, [outbox.row("jobs", 1)])
    async with table.Table.open(url, 60) as opened, opened.transaction():
        [row] = await opened.read([])
        assert await opened.refuse({row.key: "\0\ud800" + "x" * 1_000_000})
    assert database.execute("SELECT error FROM falconq_outbox").fetchone() == (r"\x00\ud800" + "x" * 998,)


async def test_a_read_does_not_scan_the_backlog_while_the_statistics_say_that_the_table_is_empty(database, url):
    database.execute("ALTER TABLE falconq_outbox SET (autovacuum_enabled = off)")
    fill = "INSERT INTO falconq_outbox (topic, body) SELECT n %% 10, '' FROM generate_series(1, %s) n"
    database.execute(fill, [1000])
    database.execute("DELETE FROM falconq_outbox")
    database.execute("ANALYZE falconq_outbox")
    database.execute(fill, [20_000])
    async with table.Table.open(url, 60) as opened, opened.transaction():
        in_index = "pg_stat_get_xact_tuples_returned('falconq_outbox_waiting'::regclass)"
        touched = f"SELECT {in_index} + seq_tup_read FROM pg_stat_xact_user_tables"
        [(before,)] = await opened._fetch(touched)
        assert await opened.read(list("0123456789")) == []
        assert (await opened._fetch(touched))[0][0] < before + 100


@pytest.mark.parametrize(("system", "expected"), [("x86_64-pc-linux-gnu", "60000"), ("aarch64-apple-darwin23", "0")])
async def test_the_tcp_timeout_is_set_only_on_linux_and_never_while_idle(database, url, system, expected):
    """A server that lacks the option logs each attempt to set it."""
    database.execute(f"CREATE FUNCTION public.version() RETURNS text AS $$ SELECT 'on {system}' $$ LANGUAGE sql")
    async with table.Table.open(f"{url}?options=-csearch_path%3Dpublic,pg_catalog", 60) as opened:
        for timeout in ("0", expected):
            async with opened.transaction():
                await opened.read([])
                assert await opened._fetch("SHOW tcp_user_timeout") == [(timeout,)]
            insert(database, [outbox.row("jobs", 1)])


def test_a_row_that_has_merely_expired_is_deleted(database, start_relay, falconq_url, falconq_client):
    now = datetime.now(UTC)
    timings = ({}, {"due_at": now - timedelta(hours=2)}, {"delay_ms": "1h"})
    insert(
        database, [outbox.row("jobs", 1, partition_key="a", expires_at=now - timedelta(hours=1), **t) for t in timings]
    )
    database.execute("UPDATE falconq_outbox SET created_at = created_at - interval '3 hours'")
    insert(database, [outbox.row("jobs", 2, partition_key="a", expires_at=now + timedelta(hours=1))])
    relay = start_relay(falconq_url)
    wait_until_relayed(database)
    assert (messages(falconq_client, "jobs"), relay.metrics()["refused_rows"]) == ([2], 0)
    wait_for("the log tells of them", lambda: "rows had expired" in relay.log)


def test_rows_share_requests_and_keep_their_keys_order_when_responses_are_lost(
    database, start_relay, falconq_url, falconq_client
):
    rows = [outbox.row("jobs", number, partition_key=number % 50) for number in range(1000)]
    insert(database, [*rows[:500], ("jobs", '{"message": "a"}, {"message": "b"}'), *rows[500:]])
    with proxy_to(urlsplit(falconq_url).port) as proxy:
        passes = [lambda forward: forward()] * 5
        proxy.actions = [*passes, respond(502, after_forwarding=True), *passes, respond(502)]
        start_relay(proxy.url)
        wait_until_relayed(database)
    assert not proxy.actions
    assert any(b"/messages:batch" in head for head in proxy.heads)
    assert len(proxy.heads) < len(rows)
    assert sorted(messages(falconq_client, "jobs"), key=lambda n: n % 50) == sorted(range(1000), key=lambda n: n % 50)


def test_the_last_row_of_a_unique_key_is_the_one_that_stays(database, start_relay, falconq_url, falconq_client):
    options = {"unique_key": "page", "if_waiting": "replace"}
    insert(database, [outbox.row("jobs", n, partition_key=n // 90 or None, **options) for n in range(100)])
    start_relay(falconq_url)
    wait_until_relayed(database)
    assert [falconq_client.unique_job("jobs", "page", partition_key=key).message for key in (None, 1)] == [89, 99]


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


async def test_a_relay_that_freezes_during_a_large_read_loses_the_lock(database, url, monkeypatch):
    monkeypatch.setattr(table, "BYTES_MAX", 64 << 20)
    insert(database, [("jobs", "x" * (2 << 20))] * 32)
    locks = "SELECT FROM pg_locks WHERE locktype = 'advisory'"
    async with table.Table.open(url, 2) as opened, opened.transaction() as has_lock:
        assert has_lock
        # The result does not fit into the sockets' buffers, and nothing reads it while `wait_for` blocks the loop.
        reading = asyncio.create_task(opened.read([]))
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
