"""An outbox for PostgreSQL, which makes a publish a part of the application's own transaction.

The application inserts a row, and `falconq outbox` publishes and deletes it after the commit. This module is the
application's side. It opens no connection, and so needs no driver.
"""

from __future__ import annotations

from typing import Any, Unpack

from falconq_cluster.client.calls.messages import Beside, encode_message, in_trace, new_message
from falconq_cluster.client.tracing import trace_headers

__all__ = ("CREATE_TABLE", "INSERT", "row")

# Applications have created this table in their own migrations, so every later relay must work with it as it is.
CREATE_TABLE = """\
CREATE TABLE IF NOT EXISTS falconq_outbox (
    id bigint GENERATED ALWAYS AS IDENTITY,
    key uuid PRIMARY KEY DEFAULT gen_random_uuid(),
    topic text NOT NULL,
    body text NOT NULL,
    created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    error text
);
CREATE INDEX IF NOT EXISTS falconq_outbox_waiting ON falconq_outbox (topic, id) WHERE error IS NULL;
"""
"""The SQL that creates the table, for the application's migration."""

INSERT = "INSERT INTO falconq_outbox (topic, body) VALUES (%s, %s)"
"""The statement that adds a message. `row` returns its parameters."""


def row(topic: str, message: Any, **options: Unpack[Beside]) -> tuple[str, str]:
    """Returns the parameters of `INSERT` for a message, with the options of `Client.publish`.

    The message continues the current trace. Raises: TypeError or ValueError if JSON can't hold the message.
    """
    return topic, encode_message(in_trace(new_message(message, **options), trace_headers())).decode()
