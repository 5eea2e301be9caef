"""Eight writers feed two relays behind PgBouncer, while relays, writers and the leader are killed."""

import subprocess
import sys
from pathlib import Path

import pytest

from falconq_cluster import outbox
from falconq_cluster.client import AsyncClient
from tests.cluster.support.postgres import database_url, pgbouncer
from tests.cluster.support.waiting import wait_for

WRITERS, RELAY_KILLS = 8, 6
HOLDS_ROWS = """
SELECT FROM pg_stat_activity
WHERE datname = current_database() AND state = 'idle in transaction' AND query LIKE '%WITH RECURSIVE%'
"""


@pytest.fixture
def pooled(postgres_port, database):
    with pgbouncer(postgres_port) as port:
        yield database_url(port, database.info.dbname)


@pytest.fixture
def start_writer(pooled):
    started = []

    def start(number):
        started.append(subprocess.Popen([sys.executable, Path(__file__).with_name("writer.py"), pooled, f"w{number}"]))
        return started[-1]

    yield start
    for writer in started:
        writer.kill()
        writer.wait()


async def test_every_sound_committed_row_arrives_once_and_in_the_order_of_its_key(
    cluster, database, pooled, start_relay, start_writer
):
    def count(rows):
        return database.execute(f"SELECT count(*) FROM {rows}").fetchone()[0]

    def wait_until_further_rows_have_arrived():
        wanted = count("facts") + 100
        wait_for("the writers go on", lambda: count("facts") >= wanted)
        [(last,)] = database.execute("SELECT max(id) FROM falconq_outbox")
        waiting = f"falconq_outbox WHERE topic = 'open' AND error IS NULL AND id <= {last or 0}"
        wait_for("the open topic goes on", lambda: count(waiting) == 0)

    urls = ",".join(node.url for node in cluster.nodes.values())
    async with AsyncClient(urls) as client:
        await client.put_topic("open", {"dedupeWindowMs": "1h"})
        await client.put_topic("full", {"dedupeWindowMs": "1h", "retention": {"messages": 20}, "overflow": "reject"})
    database.execute("CREATE TABLE facts (topic text, writer text, number serial)")
    writers = [start_writer(number) for number in range(WRITERS)]
    relays = [start_relay(urls, database=pooled) for _ in range(2)]
    wait_for("all writers commit", lambda: count("(SELECT DISTINCT writer FROM facts) names") == WRITERS)
    database.execute(outbox.INSERT, outbox.row("open", "bad", partition_key="w0", priority="nonsense"))

    for number in range(RELAY_KILLS):
        for relay in relays:
            relay.wait_ready()
        wait_until_further_rows_have_arrived()
        wait_for("a relay is within a round", lambda: any(database.execute(HOLDS_ROWS).rowcount for _ in range(100)))
        victims = (0, 1) if number % 2 else (number // 2 % 2,)
        for index in victims:
            relays[index].process.kill()
        for index in victims:
            relays[index] = start_relay(urls, database=pooled)
        writers[number].kill()
        writers[number] = start_writer(number)
        if number % 3 == 1:
            for relay in relays:
                relay.wait_ready()
            leader = await cluster.leader()
            leader.kill()
            wait_until_further_rows_have_arrived()
            leader.start()
            await cluster.wait_ready()

    assert [writer.poll() for writer in writers] == [None] * WRITERS
    for writer in writers:
        writer.kill()
        writer.wait()
    wait_for("the writers' transactions have ended", lambda: count("pg_locks WHERE locktype = 'advisory'") == 0)
    assert count("falconq_outbox WHERE topic = 'full'") == count("facts WHERE topic = 'full'") - 20 > 0
    async with AsyncClient(urls) as client:
        await client.put_topic("full", {"retention": {"messages": 1_000_000}})
    wait_for("only the bad row is left", lambda: count("falconq_outbox") == 1)

    assert count("falconq_outbox WHERE error LIKE 'unknown_priority: %'") == 1
    assert database.execute("SELECT max(number) > count(*) FROM facts").fetchone() == (True,)  # Some rolled back.
    await cluster.converge()
    for topic in ("open", "full"):
        arrived = [tuple(each["message"]) for each in await cluster.read_all(cluster["n1"], topic)]
        committed = database.execute("SELECT writer, number FROM facts WHERE topic = %s", [topic]).fetchall()
        assert sorted(arrived, key=lambda each: each[0]) == sorted(committed)
        print(f"{len(arrived)} rows have arrived in {topic}.")
