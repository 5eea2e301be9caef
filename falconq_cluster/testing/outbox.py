"""Runs the outbox's relay within a test."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

from falconq_cluster.client import AsyncClient, Client
from falconq_cluster.client.connections.exchange import TIMEOUT_S, Call
from falconq_cluster.common import environment
from falconq_cluster.outbox.command import CONCURRENCY, DATABASE_URL, POLL_MS, run_loop


def drain_outbox(client: Client | AsyncClient, database_url: str | None = None, *, timeout_s: float = TIMEOUT_S) -> int:
    """Runs the relay until no committed row waits in the outbox, and returns how many rows it has published.

    The default of `database_url` is the variable `DATABASE_URL`. This blocks, so an `async` test does not await it.
    Raises: AssertionError if a row is refused or can't be published, or if rows still wait after `timeout_s`.
    psycopg's errors if the table can't be used.
    """
    draining = _drain(client, database_url or environment.variable(DATABASE_URL), timeout_s)
    with ThreadPoolExecutor(1) as thread:  # The test's own thread may have a running loop.
        return thread.submit(run_loop, draining).result()


async def _drain(client: Client | AsyncClient, database_url: str | None, timeout_s: float) -> int:
    from falconq_cluster.outbox import address, relay, table  # noqa: PLC0415 (psycopg is an extra)

    database, client = address.connection_string(database_url), client.within(timeout_s)

    async def ask(call: Call[None]) -> None:
        await (client.ask(call) if isinstance(client, AsyncClient) else asyncio.to_thread(client.ask, call))

    running = relay.OutboxRelay(database, ask, poll_s=POLL_MS / 1000, concurrency=CONCURRENCY, timeout_s=timeout_s)
    published_count, deadline = 0, time.monotonic() + timeout_s
    async with table.Table.open(database, timeout_s + table.WAIT_S) as opened:
        while time.monotonic() < deadline:
            done = await running.run_round(opened)
            published_count += len(done.published)
            complaints = [
                *(f"the row with the key {key} was refused with {error}" for key, error in done.refused.items()),
                *(
                    f"topic {name!r} failed with {each.code.code}: {each.message}"
                    for name, each in done.failures.items()
                ),
                running.unseen,
            ]
            if complaint := next(filter(None, complaints), None):
                raise AssertionError(f"The outbox can't be emptied: {complaint}")
            if not done.has_lock:
                await asyncio.sleep(relay.GATHER_S)
            elif not done.has_rows:
                return published_count
    raise AssertionError(f"The outbox is not empty after {timeout_s:g} s. Does a writer or another relay still run?")
