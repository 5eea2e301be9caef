"""An outbox for PostgreSQL, which makes a publish a part of the application's own transaction.

The application inserts a row, and `falconq outbox` publishes and deletes it after the commit. This module is the
application's side. It opens no connection, and so needs no driver.
"""

from falconq_cluster.client.outbox.rows import SCHEMA, TABLE, insert, row

__all__ = ("CREATE_SCHEMA", "CREATE_TABLE", "INSERT", "insert", "row")

# Applications have created this table in their own migrations, so every later relay must work with it as it is.
_COLUMNS = """(
    id bigint GENERATED ALWAYS AS IDENTITY,
    key uuid PRIMARY KEY DEFAULT gen_random_uuid(),
    topic text NOT NULL,
    body text NOT NULL,
    created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    error text
)"""


def _create_table(name: str) -> str:
    index = f"CREATE INDEX IF NOT EXISTS falconq_outbox_waiting ON {name} (topic, id) WHERE error IS NULL"
    return f"CREATE TABLE IF NOT EXISTS {name} {_COLUMNS};\n{index};\n"


CREATE_SCHEMA = f"DO $$ BEGIN\nCREATE SCHEMA IF NOT EXISTS {SCHEMA};\n{_create_table(f'{SCHEMA}.{TABLE}')}END $$;\n"
"""The SQL that creates the schema `falconq` and its table if they are missing, in one statement for every driver."""

CREATE_TABLE = _create_table(TABLE)
"""The SQL that creates the table among the application's own, where `INSERT` and `insert(schema=None)` find it."""

INSERT = "INSERT INTO falconq_outbox (topic, body) VALUES (%s, %s)"
"""The statement that adds a message to the table of `CREATE_TABLE`. `row` returns its parameters."""
