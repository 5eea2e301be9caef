"""The relay's side of the table: its connections and its SQL.

Rules:
- The relay keeps no cursor, because a row with a low id may commit after one with a higher id. It deletes rows instead.
- Nothing outlives a transaction, so the relay also works through PgBouncer. It uses no `LISTEN`, no prepared statement,
  and no lock or setting of a session.
"""

from __future__ import annotations

import asyncio
import re
import socket
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import NamedTuple

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo

DatabaseError = psycopg.Error

ROWS_MAX, BYTES_MAX = 1_000, 8 << 20
"""One read returns at most this many rows, and ends with the row at which their bodies reach this size."""
WAIT_S = 10
"""The timeout for connecting, and for one statement."""

# Only the TCP timeout ends a session that is blocked in sending rows to a frozen relay.
_LOCK = """
SELECT pg_try_advisory_xact_lock('falconq_outbox'::regclass::oid::int, hashtext('falconq outbox')),
    set_config('idle_in_transaction_session_timeout', %(lock)s, true), set_config('tcp_user_timeout', %(lock)s, true),
    set_config('statement_timeout', %(wait)s, true), set_config('jit', 'off', true)
"""
# The recursion jumps through the index from one topic to the next, so the backlog of a paused topic is never read.
# The topics then take turns, each with its oldest rows.
_READ = """
WITH RECURSIVE topics (name) AS (
    SELECT min(topic) FROM falconq_outbox WHERE error IS NULL
    UNION ALL
    SELECT (SELECT min(topic) FROM falconq_outbox WHERE error IS NULL AND topic > name)
    FROM topics WHERE name IS NOT NULL
), oldest AS (
    SELECT own.* FROM topics, LATERAL (
        SELECT id, key, topic, body, row_number() OVER (ORDER BY id ROWS UNBOUNDED PRECEDING) AS turn
        FROM falconq_outbox WHERE error IS NULL AND topic = name ORDER BY id LIMIT %(rows)s
    ) own
    WHERE name <> ALL (%(paused)s::text[]) ORDER BY turn, id LIMIT %(rows)s
)
SELECT id, key::text, topic, body
FROM (SELECT *, sum(octet_length(body)) OVER (ORDER BY turn, id) - octet_length(body) AS bytes FROM oldest) sized
WHERE bytes < %(bytes)s ORDER BY turn, id
"""
_DELETE = "DELETE FROM falconq_outbox WHERE key = ANY (%s::uuid[])"
_REFUSE = """
UPDATE falconq_outbox SET error = refused.error
FROM unnest(%s::uuid[], %s::text[]) refused (key, error) WHERE falconq_outbox.key = refused.key
"""
_BACKLOG = """
SELECT count(*) - count(error), count(error),
    coalesce(extract(epoch FROM clock_timestamp() - min(created_at) FILTER (WHERE error IS NULL)), 0)::float8
FROM falconq_outbox
"""


class Row(NamedTuple):
    id: int
    key: str
    """The idempotency key of the row's publish."""
    topic: str
    body: str
    """The JSON of an HTTP publish, unless the application has made a mistake."""


class Backlog(NamedTuple):
    waiting_count: int
    refused_count: int
    oldest_age_s: float
    """The age of the oldest waiting row, or 0 if there is none."""


def connection_string(url: str | None) -> str:
    """Returns libpq's settings for `DATABASE_URL`, which may name a driver as in SQLAlchemy. Raises: ValueError."""
    given, url = None, re.sub(r"^(postgres(?:ql)?)\+\w+://", r"\1://", url or "")
    # libpq ends a password at its first @ or /, and its errors would quote the rest as a host, a port or a database.
    if not re.match(r"\w+://[^@/]*[@/][^?]*@", url):
        with suppress(psycopg.Error):  # Its text may quote the password.
            given = conninfo_to_dict(url)
    if not given:
        raise ValueError(
            "DATABASE_URL must be set to an address such as postgresql://user:password@host/database, in which the "
            "user and the password are percent-encoded, and which has only parameters that psql accepts"
        )
    given.setdefault("connect_timeout", WAIT_S)
    given.setdefault("application_name", "falconq outbox")
    return make_conninfo("", **given | {"client_encoding": "UTF8"})


def read_backlog(database: str) -> Backlog:
    """Counts the rows, on a connection of its own. Raises: DatabaseError."""
    with psycopg.connect(database, prepare_threshold=None) as connection:
        connection.execute("SELECT set_config('statement_timeout', %s, true)", [f"{WAIT_S}s"])
        [figures] = connection.execute(_BACKLOG)
        return Backlog(*figures)


class Table:
    """One connection to the table. Each method raises DatabaseError."""

    def __init__(self, connection: psycopg.AsyncConnection, lock_s: float) -> None:
        self._connection, self._lock_s = connection, lock_s

    @classmethod
    @asynccontextmanager
    async def open(cls, database: str, lock_s: float) -> AsyncIterator[Table]:
        """Connects. PostgreSQL takes the lock away from a relay that holds it for `lock_s` without a statement."""
        async with await psycopg.AsyncConnection.connect(database, autocommit=True, prepare_threshold=None) as opened:
            # At a stricter level, a read could see rows that the previous holder of the lock has deleted.
            await opened.set_isolation_level(psycopg.IsolationLevel.READ_COMMITTED)
            table = cls(opened, lock_s)
            async with table.transaction():
                # A relay that may read but not write would publish the same rows for ever, so it must fail here.
                await opened.execute(_DELETE, [[]])
                await opened.execute(_REFUSE, [[], []])
            yield table

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[bool]:
        """Begins a transaction, and yields whether it has the lock, which only one relay holds at a time."""
        watchdog = asyncio.get_running_loop().call_later(self._lock_s + WAIT_S, self._disconnect)
        try:
            async with self._connection.transaction():
                cursor = await self._connection.execute(_LOCK, {"lock": f"{self._lock_s}s", "wait": f"{WAIT_S}s"})
                [(has_lock, *_)] = await cursor.fetchall()
                yield has_lock
        finally:
            watchdog.cancel()

    def _disconnect(self) -> None:
        """Ends the wait for a silent server. Cancelling the task would not, as psycopg then waits for that server."""
        with suppress(OSError, psycopg.Error), socket.socket(fileno=socket.dup(self._connection.fileno())) as own:
            own.shutdown(socket.SHUT_RDWR)

    async def read(self, paused: Sequence[str]) -> list[Row]:
        """Returns the next rows of all topics except the paused ones. Those of one topic are in the order of `id`."""
        cursor = await self._connection.execute(_READ, {"paused": list(paused), "rows": ROWS_MAX, "bytes": BYTES_MAX})
        return list(map(Row._make, await cursor.fetchall()))

    async def settle(self, published: Sequence[str], refused: Mapping[str, str]) -> None:
        """Deletes the published rows, and gives each refused one its error. Both are named by their keys."""
        if published:
            await self._connection.execute(_DELETE, [list(published)])
        if refused:
            # An error may quote characters that the database's encoding lacks.
            errors = [text.encode("ascii", "backslashreplace").decode() for text in refused.values()]
            await self._connection.execute(_REFUSE, [list(refused), errors])
