"""Real shards as an operator handles them, with the `falconq` command. The links between them can be cut."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from typer.testing import CliRunner, Result

from falconq_cluster.cli.main import app
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.proxies import Proxies
from tests.cluster.support.shards import FIRST, Shards
from tests.cluster.support.waiting import DEADLINE_SECONDS, until


class Sharded(Shards):
    """With `is_proxied`, all links within and between shards go through proxies."""

    def __init__(self, directory: Path, http: Http, *, is_proxied: bool, **settings: object) -> None:
        super().__init__(directory, http, **settings)
        self.proxies = Proxies() if is_proxied else None

    def make(self, name: str, **arguments: Any) -> Cluster:
        shard = super().make(name, is_proxied=self.proxies is not None, **arguments)
        for node in shard.nodes.values() if self.proxies else ():
            port = int(node.settings["shard_address"].rpartition(":")[2])
            node.settings["shard_advertise"] = f"127.0.0.1:{self.proxies.add(name, f'{name}/{node.name}', port)}"
        for node in shard.nodes.values() if self.proxies else ():
            node.settings["directory"] = ",".join(
                each.settings["shard_advertise"] for each in self[FIRST].nodes.values()
            )
        return shard

    async def form(self, *counts: int) -> None:
        """Starts closed shards with these numbers of members. The family `fN` is placed in `shard-N`."""
        for number, count in enumerate(counts):
            self.make(f"shard-{number}", count=count).start()
        await self[FIRST].wait_ready()
        for name in list(self.clusters)[1:]:
            await self.until_ok("POST", "/v1/shards", {"name": name})
            await self[name].wait_ready()
        if len(counts) > 1:
            await self.wait_members()
        await self.place(**{f"f{number}": f"shard-{number}" for number in range(1, len(counts))})

    async def wait_pending(self, name: str) -> None:
        async def is_pending() -> bool:
            found = await self.http.ask(self.node(), "/v1/shards")
            return found is not None and name in [each["name"] for each in found.body.get("pending", ())]

        await until(f"{name} is pending", is_pending)

    async def restore(self, name: str, file: Path) -> None:
        """Replaces the data of the shard's first member with a backup, wipes the others, and starts all."""
        shard = self[name]
        shard.kill_all()
        for node in shard.nodes.values():
            node.wipe()
        await invoke(["node", "restore", str(file), "--data-dir", str(shard["n1"].data)], 0)
        shard.start()

    async def run(self, *words: str | Path, code: int = 0, at: str = FIRST) -> Result:
        """Runs a command against the members of one shard, and checks its exit code."""
        urls = ",".join(node.url for node in self[at].running)
        patience = [] if "--timeout" in words else ["--timeout", str(DEADLINE_SECONDS)]
        return await invoke([*map(str, words), "--url", urls, *patience], code)

    def cut_off(self, name: str) -> None:
        """Breaks and refuses the connections of other shards to this one, until `heal`."""
        self.proxies.isolate(name)

    def heal(self) -> None:
        for proxies in (self.proxies, *(shard.proxies for shard in self)):
            proxies.heal()


async def check_backup(file: str | Path, *options: str) -> str:
    return (await invoke(["backup", "check", str(file), *options], 0)).stdout


async def invoke(words: list[str], code: int, **environment: str) -> Result:
    result = await asyncio.to_thread(CliRunner().invoke, app, words, env=environment, catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result


@contextmanager
def sharded(directory: Path, http: Http, *, is_proxied: bool = False, **settings: object) -> Iterator[Sharded]:
    """Yields a cluster without shards yet. All processes end with it, and a failure shows their logs."""
    cluster = Sharded(directory, http, is_proxied=is_proxied, **settings)
    try:
        yield cluster
    except BaseException:
        print(cluster.logs())
        raise
    finally:
        cluster.close()
        if cluster.proxies is not None:
            cluster.proxies.close()
