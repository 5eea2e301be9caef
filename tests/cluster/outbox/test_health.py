"""A relay is not ready while policies or proxies keep it from its work, and neither of them costs a row."""

import asyncio
from urllib.parse import urlsplit

import pytest

from falconq_cluster import outbox
from falconq_cluster.client import errors
from falconq_cluster.outbox import relay as relaying
from falconq_cluster.outbox.table import Table
from tests.cluster.outbox.rows import ADD_JOB, insert, messages, wait_until_relayed, waiting_count
from tests.cluster.support.relay import relay as proxy_to
from tests.cluster.support.relay import respond
from tests.cluster.support.waiting import DEADLINE_SECONDS, until, wait_for


@pytest.fixture
def secured(database, url):
    """The address for a user with the relay's privileges, to whom row-level security applies."""
    user = database.info.dbname
    database.execute(f"""
        CREATE USER {user};
        GRANT SELECT, UPDATE, DELETE ON falconq_outbox TO {user};
        ALTER TABLE falconq_outbox ENABLE ROW LEVEL SECURITY;
    """)
    return url.replace("://postgres@", f"://{user}@")


def statuses(relay):
    return [relay.get(path)[0] for path in ("/livez", "/readyz", "/metrics")]


def test_a_relay_is_ready_only_while_a_policy_shows_it_all_rows(
    database, secured, start_relay, falconq_url, falconq_client
):
    insert(database, [outbox.row("jobs", 1), outbox.row("other", 2)])
    relay = start_relay(falconq_url, database=secured)
    wait_for("the log says why", lambda: "row-level security hides rows" in relay.log)
    assert statuses(relay) == [200, 503, 503]

    database.execute("CREATE POLICY relays ON falconq_outbox USING (topic = 'jobs')")
    wait_for("the visible row is published", lambda: waiting_count(database) == 1)
    assert statuses(relay) == [200, 503, 503]

    database.execute("ALTER POLICY relays ON falconq_outbox USING (true)")
    relay.wait_ready()
    wait_until_relayed(database)
    assert messages(falconq_client, "jobs") + messages(falconq_client, "other") == [1, 2]

    database.execute("DROP POLICY relays ON falconq_outbox")
    relay.wait_ready(503)


@pytest.mark.parametrize(
    ("policy", "is_complete"),
    [
        ("USING (current_user = current_database())", True),
        ("USING (EXISTS (SELECT FROM pg_roles WHERE rolname = current_user))", True),
        ("USING (topic = current_setting('app.tenant', true))", False),
        ("USING ((SELECT current_user) = 'postgres')", False),
        ("TO postgres USING (true)", False),
        ("FOR INSERT WITH CHECK (true)", False),
    ],
)
async def test_a_policy_is_judged_by_its_effect(database, secured, policy, is_complete):
    database.execute(f"CREATE POLICY own ON falconq_outbox {policy}")
    insert(database, [outbox.row("jobs", 1)])
    async with Table.open(secured, 60) as table:
        assert (await table.why_rows_are_unseen() is None) == is_complete


def test_a_relay_publishes_no_row_that_it_can_not_delete_and_goes_on_if_it_can_not_mark_one(
    database, secured, start_relay, falconq_url, falconq_client
):
    database.execute("CREATE POLICY reads ON falconq_outbox FOR SELECT USING (true)")
    insert(database, [outbox.row("jobs", 1), ("jobs", "not JSON")])
    relay = start_relay(falconq_url, database=secured)
    wait_for("the log says why", lambda: "keeps rows from being deleted" in relay.log)
    assert (relay.get("/readyz")[0], falconq_client.topics()) == (503, [])

    database.execute("CREATE POLICY deletes ON falconq_outbox FOR DELETE USING (true)")
    wait_for("the log says why", lambda: "keeps refused rows from getting their error" in relay.log)
    assert (relay.get("/readyz")[0], waiting_count(database), messages(falconq_client, "jobs")) == (503, 1, [1])

    database.execute("CREATE POLICY marks ON falconq_outbox FOR UPDATE USING (true)")
    relay.wait_ready()
    wait_until_relayed(database)


def test_a_relay_is_not_ready_while_there_are_two_tables(empty_database, start_relay, falconq_url, falconq_client):
    empty_database.execute(outbox.CREATE_SCHEMA)
    relay = start_relay(falconq_url)
    relay.wait_ready()
    empty_database.execute(outbox.CREATE_TABLE)
    relay.wait_ready(503)
    assert ("keep only one of them" in relay.log, relay.get("/metrics")[0]) == (True, 503)
    empty_database.execute("DROP TABLE public.falconq_outbox")
    relay.wait_ready()
    empty_database.execute(ADD_JOB, outbox.row("jobs", 1))
    wait_for("it is published", lambda: not empty_database.execute("TABLE falconq.falconq_outbox").rowcount)
    assert messages(falconq_client, "jobs") == [1]


@pytest.mark.parametrize(
    ("status", "body"),
    [
        (502, b""),
        (404, b""),
        (429, b""),
        (400, b'{"code": "bad_request"}'),
        (403, b'{"code": "forbidden"}'),
    ],
)
def test_a_proxy_s_response_refuses_no_row_and_makes_the_relay_unready(
    status, body, database, start_relay, falconq_url, falconq_client
):
    with proxy_to(urlsplit(falconq_url).port) as proxy:
        proxy.actions = [respond(status, body=body)] * 10_000
        insert(database, [outbox.row("jobs", 1)])
        relay = start_relay(proxy.url)
        wait_for("a publish has failed", lambda: "The rows for topic 'jobs' wait" in relay.log)
        assert (relay.get("/readyz")[0], waiting_count(database)) == (503, 1)
        proxy.actions = []
        relay.wait_ready()
    assert (messages(falconq_client, "jobs"), waiting_count(database)) == ([1], 0)


def test_a_row_that_is_too_large_for_a_proxy_is_refused_and_delays_no_other(
    database, start_relay, falconq_url, falconq_client
):
    insert(database, [outbox.row("jobs", text, partition_key="a") for text in ("large", "behind it")])
    with proxy_to(urlsplit(falconq_url).port) as proxy:
        proxy.actions = [respond(413)]
        relay = start_relay(proxy.url)
        wait_until_relayed(database)
        relay.wait_ready()
    assert messages(falconq_client, "jobs") == ["behind it"]
    [(error,)] = database.execute("SELECT error FROM falconq_outbox")
    assert error.startswith("body_too_large: a proxy")


async def test_a_relay_that_is_cut_off_leaves_the_lock_to_another_before_it_tries_further_topics(
    database, url, falconq_async_client, monkeypatch
):
    tried = []

    async def lose(call):
        tried.append(call.target)
        await asyncio.sleep(relaying.ROUND_S * 1.1)  # This stands for a timeout, which outlasts the round.
        raise errors.UnknownOutcome("timed out")

    monkeypatch.setattr(relaying, "YIELDED_POLLS", 1_000_000)
    insert(database, [outbox.row(f"topic{number}", number) for number in range(5)])
    options = {"poll_s": 0.1, "concurrency": 1, "timeout_s": DEADLINE_SECONDS}
    cut_off, healthy = (relaying.OutboxRelay(url, ask, **options) for ask in (lose, falconq_async_client.ask))
    async with asyncio.TaskGroup() as relays:
        relays.create_task(cut_off.run())
        await until("it has the lock", lambda: asyncio.sleep(0, bool(tried)))
        relays.create_task(healthy.run())
        await until("no row waits", lambda: asyncio.sleep(0, waiting_count(database) == 0))
        cut_off.stop()
        healthy.stop()
    assert len(tried) == 1
