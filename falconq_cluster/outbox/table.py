"""The relay's side of the table: its connections and its SQL.

Rules:
- The relay keeps no cursor, because a row with a low id may commit after one with a higher id. It deletes rows instead.
- Nothing outlives a transaction, so the relay also works through PgBouncer. It uses no `LISTEN`, no prepared statement,
  and no lock or setting of a session.
- A statement is judged by its effect, because row-level security and triggers skip rows without an error.
"""

import asyncio
import socket
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, NamedTuple

import psycopg

from falconq_cluster.client.outbox.rows import SCHEMA, TABLE

DatabaseError = psycopg.Error

ROWS_MAX, BYTES_MAX = 1_000, 8 << 20
"""One read returns at most this many rows, and ends with the row at which their bodies reach this size."""
BODY_BYTES_MAX = 3 << 20
"""The highest value that a node's `body_bytes_max` can have. A larger body is never fetched."""
ERROR_CHARS_MAX = 1_000
WAIT_S = 10
"""The timeout for one statement."""

# Unlike `to_regclass`, the catalogue also shows a table whose schema this user may not use.
_IN_OWN_SCHEMA = f"""(
    SELECT pg_class.oid FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE nspname = '{SCHEMA}' AND relname = '{TABLE}'
)"""  # noqa: S608 (both are constants)  # nosec B608
_FIND = f"SELECT to_regclass('{TABLE}') IS NULL AND {_IN_OWN_SCHEMA} IS NOT NULL"
_CHECK = f"SELECT row_security_active('{{table}}'), to_regclass('{TABLE}')::oid <> {_IN_OWN_SCHEMA}"
# No query can count the rows that a policy hides, but its plan tells how many were filtered out.
_EXPLAIN = "EXPLAIN (ANALYZE, TIMING OFF, FORMAT JSON) SELECT FROM {table} LIMIT %(rows)s"
_LOCK = """
SELECT pg_try_advisory_xact_lock('{table}'::regclass::oid::int, hashtext('falconq outbox')),
    set_config('idle_in_transaction_session_timeout', %(lock)s, true),
    set_config('statement_timeout', %(wait)s, true), set_config('jit', 'off', true)
"""
# The recursion jumps through the index from one topic to the next, so the backlog of a paused topic is never read.
# With `min`, it would scan the whole index while the statistics say that the table is empty.
# The topics then take turns, each with its oldest rows.
_OF_ALL_TOPICS = """
WITH RECURSIVE topics (name) AS (
    (SELECT topic FROM {table} WHERE error IS NULL ORDER BY topic LIMIT 1)
    UNION ALL
    SELECT (SELECT topic FROM {table} WHERE error IS NULL AND topic > name ORDER BY topic LIMIT 1)
    FROM topics WHERE name IS NOT NULL
), oldest AS (
    SELECT own.* FROM topics, LATERAL (
        SELECT id, key, topic, CASE WHEN octet_length(body) <= %(body)s THEN body END AS body, created_at,
            row_number() OVER (ORDER BY id ROWS UNBOUNDED PRECEDING) AS turn
        FROM {table} WHERE error IS NULL AND topic = name ORDER BY id LIMIT %(rows)s
    ) own
    WHERE name <> ALL (%(paused)s::text[]) ORDER BY turn, id LIMIT %(rows)s
)"""
_OF_IDS = """
WITH oldest AS (
    SELECT id, key, topic, CASE WHEN octet_length(body) <= %(body)s THEN body END AS body, created_at, 0 AS turn
    FROM {table} WHERE error IS NULL AND topic = %(topic)s AND id BETWEEN %(first)s AND %(last)s
        AND id = ANY (%(ids)s::bigint[])
)"""
# Only the TCP timeout ends a session that is blocked in sending rows to a frozen relay. A server that lacks the option
# logs each attempt to set it, so it is set only on Linux, and only if there is a row to send.
_TCP_TIMEOUT = "(SELECT set_config('tcp_user_timeout', %(lock)s, true) WHERE strpos(version(), 'linux') > 0)"
_WAITING_IDS = f"""
SELECT ARRAY(SELECT id FROM {{table}} WHERE error IS NULL AND topic = %(topic)s ORDER BY id LIMIT %(rows)s),
    {_TCP_TIMEOUT}
"""  # noqa: S608 (it is a constant)  # nosec B608
_READ_OLDEST = f"""
SELECT id, key::text, topic, body, extract(epoch FROM created_at)::float8,
    {_TCP_TIMEOUT}
FROM (SELECT *, sum(octet_length(body)) OVER (ORDER BY turn, id) - octet_length(body) AS bytes FROM oldest) sized
WHERE bytes < %(bytes)s OR body IS NULL ORDER BY turn, id
"""  # noqa: S608 (it is a constant)  # nosec B608
_DELETE = "DELETE FROM {table} WHERE key = ANY (%(keys)s::uuid[])"
_REFUSE = """
UPDATE {table} AS outbox SET error = refused.error
FROM unnest(%(keys)s::uuid[], %(errors)s::text[]) refused (key, error) WHERE outbox.key = refused.key
"""
_STILL_WAITING = "SELECT FROM {table} WHERE key = ANY (%(keys)s::uuid[]) AND error IS NULL LIMIT 1"
_BACKLOG = """
SELECT count(*) - count(error), count(error),
    coalesce(extract(epoch FROM clock_timestamp() - min(created_at) FILTER (WHERE error IS NULL)), 0)::float8
FROM {table}
"""
ADVICE = "give the relay's database user a policy for all rows and commands, or BYPASSRLS"


class Row(NamedTuple):
    id: int
    key: str
    """The idempotency key of the row's publish."""
    topic: str
    body: str | None
    """The JSON of an HTTP publish, unless the application has made a mistake. None if it exceeds `BODY_BYTES_MAX`."""
    created_s: float = 0.0
    """When it was inserted, in seconds since 1970."""


class Backlog(NamedTuple):
    waiting_count: int
    refused_count: int
    oldest_age_s: float
    """The age of the oldest waiting row, or 0 if there is none."""


async def read_backlog(database: str) -> Backlog | None:
    """Counts the rows, on a connection of its own. Returns None if it can't see all of them. Raises: DatabaseError."""
    async with Table.connect(database, WAIT_S) as table:
        return await table.backlog()


class Table:
    """One connection to the table. Each method raises DatabaseError."""

    def __init__(self, connection: psycopg.AsyncConnection, lock_s: float) -> None:
        self.name = TABLE
        self._connection = connection
        self._lock_s = lock_s
        self._has_deleted = False
        """Whether a `DELETE` on this connection has had its effect."""

    @classmethod
    @asynccontextmanager
    async def connect(cls, database: str, lock_s: float) -> AsyncIterator[Table]:
        """Connects to the table that is in the `search_path`, or else to the one in the outbox's own schema."""
        async with await psycopg.AsyncConnection.connect(database, autocommit=True, prepare_threshold=None) as opened:
            # At a stricter level, a read could see rows that the previous holder of the lock has deleted.
            await opened.set_isolation_level(psycopg.IsolationLevel.READ_COMMITTED)
            table = cls(opened, lock_s)
            async with table._watched_transaction():
                [(is_in_own_schema,)] = await table._fetch(_FIND)
            table.name = f"{SCHEMA}.{TABLE}" if is_in_own_schema else TABLE
            yield table

    @classmethod
    @asynccontextmanager
    async def open(cls, database: str, lock_s: float) -> AsyncIterator[Table]:
        """Connects a relay. PostgreSQL takes the lock away from one that holds it for `lock_s` without a statement."""
        async with cls.connect(database, lock_s) as table:
            await table.check_privileges()
            yield table

    async def check_privileges(self) -> None:
        """Raises if the table can't be changed, even while it has no row."""
        async with self.transaction():
            await self._execute(_DELETE, keys=[])
            await self._execute(_REFUSE, keys=[], errors=[])

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[bool]:
        """Begins a transaction, and yields whether it has the lock, which only one relay holds at a time."""
        async with self._watched_transaction():
            [(has_lock, *_)] = await self._fetch(_LOCK, lock=f"{self._lock_s}s", wait=f"{WAIT_S}s")
            yield has_lock

    @asynccontextmanager
    async def _watched_transaction(self) -> AsyncIterator[None]:
        watchdog = asyncio.get_running_loop().call_later(self._lock_s + WAIT_S, self._disconnect)
        try:
            async with self._connection.transaction():
                yield
        finally:
            watchdog.cancel()

    def _disconnect(self) -> None:
        """Ends the wait for a silent server. Cancelling the task would not, as psycopg then waits for that server."""
        with suppress(OSError, psycopg.Error), socket.socket(fileno=socket.dup(self._connection.fileno())) as own:
            own.shutdown(socket.SHUT_RDWR)

    async def why_rows_are_unseen(self) -> str | None:
        """Returns why committed rows may never reach this connection, or None if it sees them all."""
        [(has_policies, has_twin)] = await self._fetch(_CHECK)
        if has_twin:
            return f"the schema {SCHEMA} and the search_path each have a table {TABLE}; keep only one of them"
        if has_policies:
            [([explained],)] = await self._fetch(_EXPLAIN, rows=ROWS_MAX)
            if _hides_rows(explained["Plan"]):
                return f"row-level security hides rows; {ADVICE}"
        return None

    async def backlog(self) -> Backlog | None:
        """Counts the rows in a transaction of its own. Returns None if some are unseen, as any count would be wrong."""
        async with self._watched_transaction():
            await self._execute("SELECT set_config('statement_timeout', %(wait)s, true)", wait=f"{WAIT_S}s")
            return None if await self.why_rows_are_unseen() else Backlog(*(await self._fetch(_BACKLOG))[0])

    async def read(self, paused: Sequence[str]) -> list[Row]:
        """Returns the next rows of all topics except the paused ones. Those of one topic are in the order of `id`."""
        return await self._read(_OF_ALL_TOPICS, paused=list(paused), rows=ROWS_MAX)

    async def waiting_ids(self, topic: str, count_max: int) -> list[int]:
        """Returns the ids of the topic's oldest rows, in order."""
        found = await self._fetch(_WAITING_IDS, topic=topic, rows=count_max, lock=f"{self._lock_s}s")
        return list(found[0][0])

    async def read_ids(self, topic: str, ids: Sequence[int]) -> list[Row]:
        """Returns the topic's rows with these ascending ids, or as many of the first ones as `BYTES_MAX` allows."""
        return await self._read(_OF_IDS, topic=topic, ids=list(ids), first=ids[0], last=ids[-1])

    async def _read(self, selection: str, **parameters: object) -> list[Row]:
        limits = {"bytes": BYTES_MAX, "body": BODY_BYTES_MAX, "lock": f"{self._lock_s}s"}
        rows = [Row._make(each[:-1]) for each in await self._fetch(selection + _READ_OLDEST, **limits, **parameters)]
        if rows and not self._has_deleted:
            # A relay that can read rows but not delete them would publish them for ever, so it must fail before that.
            async with self._connection.transaction(force_rollback=True):
                await self.delete([rows[0].key])
            self._has_deleted = True
        return rows

    async def delete(self, keys: Collection[str]) -> None:
        """Deletes the rows with these keys, and raises if one of them stays."""
        if keys and not await self._settle(_DELETE, keys):
            raise psycopg.DatabaseError(f"a policy or a trigger keeps rows from being deleted; {ADVICE}")

    async def refuse(self, errors: Mapping[str, str]) -> bool:
        """Gives each row, which is named by its key, its error. Returns False if one of them still has none."""
        return not errors or await self._settle(_REFUSE, errors, errors=list(map(_storable, errors.values())))

    async def _settle(self, statement: str, keys: Collection[str], **more: object) -> bool:
        """Returns whether none of the rows waits any longer. Somebody else may have deleted some meanwhile."""
        changed = await self._execute(statement, keys=list(keys), **more)
        return changed.rowcount == len(keys) or not await self._fetch(_STILL_WAITING, keys=list(keys))

    async def _execute(self, statement: str, **parameters: object) -> psycopg.AsyncCursor[Any]:
        return await self._connection.execute(statement.format(table=self.name), parameters)

    async def _fetch(self, statement: str, **parameters: object) -> list[Any]:
        return await (await self._execute(statement, **parameters)).fetchall()


def _hides_rows(plan: Mapping[str, Any]) -> bool:
    """Whether the plan has filtered out a row, or was bound to return none. A policy's own subqueries don't count."""
    if plan.get("Rows Removed by Filter") or plan.get("One-Time Filter") == "false":
        return True
    parts = (each for each in plan.get("Plans", ()) if each["Parent Relationship"] not in ("InitPlan", "SubPlan"))
    return any(map(_hides_rows, parts))


def _storable(error: str) -> str:
    """An error may quote a NUL, which no database stores, or characters that this database's encoding lacks."""
    return error[:ERROR_CHARS_MAX].encode("ascii", "backslashreplace").decode().replace("\0", r"\x00")
