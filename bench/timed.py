"""Measures delivery rates and schedules at scale, on three nodes whose leader is killed: `python -m bench timed`."""

import asyncio
import re
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from tests.cluster.support import timed_scenarios as scenarios
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster

PER_SECOND, BURST, WAITING, WORKERS, KILLS = 200, 20, 1_000_000, 32, 2
SCHEDULES = 10_000


@asynccontextmanager
async def _cluster() -> AsyncIterator[Cluster]:
    async with Http(is_checked=False) as http:
        with tempfile.TemporaryDirectory() as directory:
            cluster = Cluster(Path(directory), http)
            try:
                cluster.start()
                await cluster.wait_ready()
                yield cluster
            finally:
                cluster.close()


async def _rates() -> str:
    async with _cluster() as cluster:
        times_ms = await scenarios.limited_deliveries(
            cluster,
            rate={"messages": PER_SECOND, "perMs": 1000, "burst": BURST},
            waiting=WAITING,
            workers=WORKERS,
            per_leader=20 * PER_SECOND,
            kills=KILLS,
        )
    seconds = (times_ms[-1] - times_ms[0]) / 1000
    return (
        f"At {PER_SECOND}/s with a burst of {BURST}, {WORKERS} workers got {len(times_ms) / seconds / PER_SECOND:.1%} "
        f"of the rate in {seconds:.0f} s with {KILLS} killed leaders, and at most "
        f"{scenarios.most_within(times_ms, 1000)} messages in a second."
    )


async def _schedules() -> str:
    async with _cluster() as cluster, scenarios.client_of(*cluster.nodes.values()) as client:
        waits: list[float] = []

        async def publish_elsewhere() -> None:
            while True:
                began = time.monotonic()
                await client.publish("other", 0)
                waits.append(time.monotonic() - began)
                await asyncio.sleep(0.05)

        other = asyncio.create_task(publish_elsewhere())
        timing = {"cron": scenarios.cron_of_a_minute_after(30)}
        runs = await scenarios.runs_across_a_killed_leader(client, cluster, SCHEDULES, timing)
        other.cancel()
        [last] = (await client.peek("timers", offset=SCHEDULES - 1)).messages
    [due_ms] = {at_ms for _, at_ms in runs}
    return (
        f"{len(runs):,} schedules published {runs.total():,} messages within "
        f"{(scenarios.ms_of(last.timestamp) - due_ms) / 1000:.1f} s of their time, across a killed leader. "
        f"The slowest publish to another topic took {max(waits):.1f} s."
    )


async def measure(only: str) -> str:
    parts = {"rates": _rates, "schedules": _schedules}
    return "\n".join([await part() for name, part in parts.items() if re.search(only, name)])
