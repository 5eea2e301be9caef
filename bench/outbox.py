"""The outbox's rate beside PGQueuer's, its delay when idle, and its memory: `python -m bench outbox`.

PostgreSQL syncs its commits, and shares the machine with the writers, one relay and three nodes.
"""

import asyncio
import random
import re
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager
from functools import partial
from pathlib import Path

import asyncpg
import psycopg
from pgqueuer import AsyncpgDriver, Queries

from bench.falconq import FalconQ
from bench.servers import texts
from bench.tables import markdown
from falconq_cluster import outbox
from falconq_cluster.client import Client
from tests.cluster.support.outbox_relay import Relay
from tests.cluster.support.postgres import database_url, postgres
from tests.cluster.support.waiting import wait_for

WRITERS, KEYS = 8, 1000
BACKLOG, SMALL_BACKLOG = 1_000_000, 20_000
IDLE_JOBS = 100
[TEXT] = texts(1)

Enqueue = Callable[[], Awaitable[object]]


def to_pgqueuer(connection: asyncpg.Connection) -> Enqueue:
    return partial(Queries(AsyncpgDriver(connection)).enqueue, "bench", TEXT.encode())


def to_outbox(connection: asyncpg.Connection) -> Enqueue:
    insert = outbox.INSERT % ("$1", "$2")
    return lambda: connection.execute(insert, *outbox.row("bench", TEXT, partition_key=random.randrange(KEYS)))


async def write(url: str, to_queue: Callable[[asyncpg.Connection], Enqueue], seconds: float) -> int:
    """Lets each writer commit an order with its job, again and again, and returns the number of jobs."""

    async def writer(connection: asyncpg.Connection) -> int:
        enqueue, count = to_queue(connection), 0
        while time.monotonic() < deadline:
            async with connection.transaction():
                await connection.execute("INSERT INTO orders DEFAULT VALUES")
                await enqueue()
            count += 1
        return count

    async with AsyncExitStack() as stack:
        connections = [await asyncpg.connect(url) for _ in range(WRITERS)]
        for each in connections:
            stack.push_async_callback(each.close)
        deadline = time.monotonic() + seconds
        return sum(await asyncio.gather(*map(writer, connections)))


async def install_pgqueuer(url: str) -> None:
    connection = await asyncpg.connect(url)
    await Queries(AsyncpgDriver(connection)).install()
    await connection.close()


class Setup:
    """The database and the cluster."""

    def __init__(self, url: str, database: psycopg.Connection, nodes: FalconQ) -> None:
        self.url, self.database, self.nodes = url, database, nodes

    @contextmanager
    def relay(self) -> Iterator[Relay]:
        relay = Relay(self.url, self.nodes.url, self.nodes.directory / "relay.log")
        try:
            relay.wait_ready()
            yield relay
        finally:
            relay.kill()

    def wait_until_empty(self) -> None:
        """This query uses the index, so that it takes little from the relay."""
        query = "SELECT min(topic) IS NULL FROM falconq_outbox WHERE error IS NULL"
        wait_for("the outbox is empty", lambda: self.database.execute(query).fetchone()[0], timeout=3600)
        assert not self.database.execute("SELECT FROM falconq_outbox LIMIT 1").rowcount, "a row was refused"

    def pgqueuer_rate(self, seconds: float) -> float:
        self.database.execute("TRUNCATE pgqueuer, pgqueuer_log")
        return asyncio.run(write(self.url, to_pgqueuer, seconds)) / seconds

    def live_rate(self, seconds: float) -> float:
        self.database.execute("TRUNCATE falconq_outbox")
        with self.relay():
            began = time.monotonic()
            count = asyncio.run(write(self.url, to_outbox, seconds))
            self.wait_until_empty()
            return count / (time.monotonic() - began)

    def drain(self, count: int, keys: int = KEYS) -> tuple[float, float]:
        """Returns the rate at which a relay empties a backlog, and the most memory that it takes, in MiB."""
        self.database.execute("TRUNCATE falconq_outbox")
        self.database.execute(
            "INSERT INTO falconq_outbox (topic, body) SELECT 'bench', json_build_object('message', %s::text,"
            " 'partitionKey', mod(number, %s)::text) FROM generate_series(1, %s) number",
            [TEXT, keys, count],
        )
        with self.relay() as relay:
            began = time.monotonic()
            self.wait_until_empty()
            rate = count / (time.monotonic() - began)
            status = Path(f"/proc/{relay.process.pid}/status").read_text()  # psutil does not tell the peak.
        return rate, int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) / 1024

    def idle_delays_ms(self) -> list[float]:
        """Returns the time from each commit until a waiting consumer has the job."""
        delays = []
        with self.relay(), Client(self.nodes.url) as client:
            client.put_topic("idle", {})
            for _ in range(IDLE_JOBS):
                time.sleep(random.uniform(0.1, 0.2))
                self.database.execute(outbox.INSERT, outbox.row("idle", TEXT))
                began = time.monotonic()
                assert client.consume("idle", "bench", wait_ms="20s").messages
                delays.append(1000 * (time.monotonic() - began))
        return delays


def measure(rounds: int, seconds: float, scale: float) -> Iterator[str]:
    with ExitStack() as stack:
        url = database_url(stack.enter_context(postgres(is_durable=True)))
        database = stack.enter_context(psycopg.connect(url, autocommit=True, prepare_threshold=None))
        database.execute(f"{outbox.CREATE_TABLE} CREATE TABLE orders (id serial PRIMARY KEY)")
        asyncio.run(install_pgqueuer(url))
        nodes = FalconQ(Path(stack.enter_context(tempfile.TemporaryDirectory())))
        stack.callback(nodes.stop)
        nodes.start()
        setup = Setup(url, database, nodes)

        delays = setup.idle_delays_ms()
        works = {
            f"PGQueuer enqueues, with {WRITERS} writers": lambda: setup.pgqueuer_rate(seconds),
            "the same writers with a relay, until the cluster has all jobs": lambda: setup.live_rate(seconds),
            "a relay empties a backlog": lambda: setup.drain(SMALL_BACKLOG)[0],
            "the same with only one key": lambda: setup.drain(SMALL_BACKLOG // 20, keys=1)[0],
        }
        turns = [[work() for work in works.values()] for _ in range(rounds)]
        rows = [
            (title, *(f"{figure(rates):,.0f}" for figure in (statistics.median, min, max)))
            for title, rates in zip(works, zip(*turns, strict=True), strict=True)
        ]
        yield markdown(("work", "jobs/s, median", "lowest", "highest"), rows)
        yield ""
        yield f"When idle, a job reaches its consumer {statistics.median(delays):.0f} ms after its commit."
        yield f"The slowest of {IDLE_JOBS} takes {max(delays):.0f} ms."
        rows = []
        for count in (SMALL_BACKLOG, round(BACKLOG * scale)):
            rate, memory_mib = setup.drain(count)
            rows.append((f"{count:,}", f"{rate:,.0f}", f"{memory_mib:.0f}"))
        yield ""
        yield markdown(("backlog", "jobs/s", "the relay's peak memory, MiB"), rows, texts=0)
