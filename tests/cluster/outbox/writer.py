"""An application that writes to the outbox until it is killed. Its arguments are the database and its name.

Each transaction adds one row to `facts`, and a job with the same values. Some roll back, and some commit late, after
rows with higher ids. The numbers of one writer rise in the order of its commits, also across its restarts.
"""

import random
import sys
import time

import psycopg

from falconq_cluster import outbox

url, name = sys.argv[1:]
with psycopg.connect(url, autocommit=True, prepare_threshold=None) as database:
    while True:
        with database.transaction(force_rollback=random.random() < 0.2):
            database.execute("SELECT pg_advisory_xact_lock(hashtext(%s))", [name])  # Its predecessor may still commit.
            topic = random.choice(("open", "open", "full"))
            [(number,)] = database.execute("INSERT INTO facts VALUES (%s, %s) RETURNING number", [topic, name])
            database.execute(outbox.INSERT, outbox.row(topic, [name, number], partition_key=name))
            time.sleep(0.4 if random.random() < 0.03 else 0.01)
