"""Adds and counts rows, and reads the messages that they have become."""

from falconq_cluster import outbox
from tests.cluster.support.waiting import wait_for

ADD_JOB = "INSERT INTO falconq.falconq_outbox (topic, body) VALUES (%s, %s)"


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
