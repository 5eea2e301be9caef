"""Loads real shards with the clients of the chaos experiments, and judges their histories."""

import asyncio
import os
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from functools import partial

from rich.console import Console

from chaos.clients.leasing import Queue
from chaos.clients.workloads import Clients
from chaos.judge.coverage import Requirements
from chaos.judge.history import HistoryWriter, read_history
from chaos.judge.judge import judge
from chaos.shutdown import Ending
from tests.cluster.support.operated_shards import Sharded
from tests.cluster.support.waiting import DEADLINE_SECONDS, until

ROUNDS = int(os.environ.get("ROUNDS", "1"))
IS_LONG = ROUNDS > 1
PAUSE_SECONDS = 0.01 if IS_LONG else 0.08
SETTINGS = {"request_timeout_ms": 2000}


class Judged:
    """The clients of all families."""

    def __init__(self, families: dict[str, Clients]) -> None:
        self.families = families

    async def progress(self, *names: str) -> None:
        """Waits until these families, or all, have had more publishes acknowledged."""
        for clients in [self.families[name] for name in names] or self.families.values():
            more = partial(clients.have_more_than, len(clients.acknowledged) + (500 if IS_LONG else 10))
            await until(f"publishes to {clients.topic} are acknowledged", more)

    @contextmanager
    def fault(self, name: str) -> Iterator[None]:
        for clients in self.families.values():
            clients.note("info", "fault begins", detail=name, mode="any")
        yield
        for clients in self.families.values():
            clients.note("info", "fault ends", detail=name)


@asynccontextmanager
async def judged(cluster: Sharded, homes: dict[str, str], *, has_sessions: bool = True) -> AsyncIterator[Judged]:
    """Loads the families. In the end they must be in these `homes`, and the judge must find every history valid."""
    urls = {
        f"{name}/{node.name}": node.url for name, shard in cluster.clusters.items() for node in shard.nodes.values()
    }
    families, endings = {}, []
    with ExitStack() as stack:
        try:
            for seed, (family, home) in enumerate(homes.items()):
                writer = stack.enter_context(HistoryWriter(cluster.directory / f"{family}.jsonl"))
                members = {name: url for name, url in urls.items() if name.startswith(f"{home}/")}
                clients = families[family] = Clients(
                    members, writer, seed, services=urls, prefix=f"{family}.", pause_seconds=PAUSE_SECONDS
                )
                queue = Queue(clients, seed)
                clients.open()
                clients.start(publishers=1, keyed=1, batches=int(IS_LONG), consumers=1, readers=int(has_sessions))
                queue.start(publishers=1, workers=1)
                endings.append(partial(Ending(list(members), DEADLINE_SECONDS, Console()).end, clients, queue))
            yield Judged(families)
            await asyncio.wait_for(asyncio.gather(*(end() for end in endings)), 2 * DEADLINE_SECONDS)
        finally:
            for clients in families.values():
                await clients.close()
    for family in homes:
        verdict = judge(read_history(cluster.directory / f"{family}.jsonl"), Requirements(acknowledged_min=30))
        print(family, *verdict.describe(), sep="\n")
        assert verdict.kind == "valid", "\n".join(verdict.describe())


async def kill_leader(cluster: Sharded, name: str) -> None:
    leader = await cluster[name].leader()
    leader.kill()
    leader.start()
