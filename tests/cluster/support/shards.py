"""Several shards of real processes. Each shard is a `Cluster` whose nodes have the settings of a shard."""

import asyncio
import re
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp

from falconq_cluster.server.raft.snapshots.backup import restore
from falconq_cluster.server.storage.files import RealFileSystem
from falconq_cluster.server.storage.leveldb import LevelStore
from tests.cluster.support.clients import Answer, Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.processes import Node, free_ports
from tests.cluster.support.waiting import until

FIRST = "shard-0"


class Shards:
    """The shards of one cluster. `http` may be replaced, so that several tests share the processes."""

    def __init__(self, directory: Path, http: Http, **settings: object) -> None:
        """All nodes get the settings. With `admin_token`, requests carry it unless they have headers of their own."""
        self.directory = directory
        self.clusters: dict[str, Cluster] = {}
        self._made: list[Cluster] = []
        self._has_sqs = settings.pop("has_sqs", False)
        self._settings = settings
        self._http = http
        self._first_ports = free_ports(3)
        """Every group that is made as shard-0 listens here, so the others find a restored one."""

    @property
    def http(self) -> Http:
        return self._http

    @http.setter
    def http(self, http: Http) -> None:
        self._http = http
        for cluster in self._made:
            cluster.http = http

    def __getitem__(self, name: str) -> Cluster:
        return self.clusters[name]

    def __iter__(self) -> Iterator[Cluster]:
        return iter(self.clusters.values())

    def node(self, shard: str = FIRST) -> Node:
        """Returns a running member of the shard."""
        return self.clusters[shard].running[0]

    def make(self, name: str, *, count: int = 1, backup: bytes | None = None, **arguments: Any) -> Cluster:
        """Prepares a group, in place of any earlier one of this name. It is neither started nor added."""
        folder = self.directory / f"{name}.{len(self._made)}"
        cluster = Cluster(folder, self._http, count=count, **self._settings | arguments)
        ports = self._first_ports if name == FIRST else free_ports(len(cluster.nodes))
        first_count = count if name == FIRST else len(self.clusters[FIRST].members)
        directory = ",".join(f"127.0.0.1:{port}" for port in self._first_ports[:first_count])
        for node, port in zip(cluster.nodes.values(), ports, strict=False):
            node.settings |= {"shard": name, "shard_address": f"127.0.0.1:{port}", "directory": directory}
            if self._has_sqs:
                node.settings["sqs_address"] = f"127.0.0.1:{free_ports(1)[0]}"
            if backup is not None:
                (folder / "backup").write_bytes(backup)
                with (folder / "backup").open("rb") as file:
                    restore(RealFileSystem(), str(node.data), LevelStore.open, lambda f=file: (f.seek(0), f)[1])
        self.clusters[name] = cluster
        self._made.append(cluster)
        return cluster

    async def start(self, *counts: int, is_open: bool = True) -> None:
        """Starts shard-0, shard-1 and so on with these numbers of members, adds them, and waits until all are ready."""
        for number, count in enumerate(counts):
            self.make(f"shard-{number}", count=count).start()
        await self[FIRST].wait_ready()
        for name in list(self.clusters)[1:]:
            await self.add(name, is_open=is_open)

    async def add(self, name: str, *, is_open: bool = True) -> None:
        """Adds a group that was started, and waits until the directory has all its members."""
        await self.until_ok("POST", "/v1/shards", {"name": name, "open": is_open})
        await self[name].wait_ready()
        await self.wait_members()

    async def wait_members(self) -> None:
        async def probe() -> bool:
            # A shard that is not added yet may still be starting, or electing its first leader.
            try:
                views = [await self.call(node, "GET", "/v1/shards") for cluster in self for node in cluster.running]
            except aiohttp.ClientConnectorError:
                return False
            assert all(view.status in (200, 503) for view in views), views
            if any(view.status == 503 for view in views):
                return False
            counts = [{each["name"]: len(each["members"]) for each in view.body["shards"]} for view in views]
            counts = [each for view, each in zip(views, counts, strict=True) if view.body["position"]]  # Added ones.
            return all(count == len(self[name].members) for each in counts for name, count in each.items())

        await until("every node knows the members of every shard", probe)

    async def call(self, node: Node, method: str, path: str, body: object = None, **arguments: Any) -> Answer:
        arguments.setdefault("headers", self._headers())
        return await self._http.call(method, node.url + path, json=body, **arguments)

    async def until_ok(self, method: str, path: str, body: object = None, *, shard: str = FIRST) -> Answer:
        """Retries a request while a shard is starting or electing, and returns its successful response."""

        async def probe() -> Answer | None:
            try:
                answer = await self.call(self.node(shard), method, path, body)
            except aiohttp.ClientError:
                return None
            is_early = answer.status in (501, 503, 504) or re.search(
                "is in contact|on record, but|start them and try again", answer.body.get("detail", "")
            )
            assert answer.status < 300 or is_early, answer
            return None if is_early else answer

        return await until(f"{method} {path} succeeds", probe)

    async def place(self, **homes: str) -> None:
        """Places each family in its shard."""
        for family, shard in homes.items():
            await self.until_ok("PUT", f"/v1/families/{family}", {"shard": shard})

    async def backup(self, shard: str, *, through: Node | None = None) -> bytes:
        url = f"{(through or self.node()).url}/v1/cluster/backup?shard={shard}&consistency=linearizable"
        async with aiohttp.ClientSession() as session, session.get(url, headers=self._headers()) as response:
            assert response.status == 200, await response.text()
            return await response.read()

    async def move_to_new(self, name: str, *families: str) -> None:
        """Starts and adds a closed shard of one member, and waits until the families have moved there."""
        self.make(name).start()
        await self.add(name, is_open=False)
        await self.until_ok("POST", f"/v1/shards/{name}/moves", {"families": families, "force": True})

        async def have_moved() -> bool:
            homes = [await self.until_ok("GET", f"/v1/families/{family}") for family in families]
            return all(home.body["shard"] == name for home in homes)

        await until(f"the families are in {name}", have_moved)

    def _headers(self) -> dict[str, str]:
        token = self._settings.get("admin_token")
        return {} if token is None else {"Authorization": f"Bearer {token}"}

    def close(self, *, is_kept: bool = False) -> None:
        for cluster in self._made:
            cluster.close(is_kept=is_kept)

    def logs(self) -> str:
        return "\n".join(f"--- {node.data}\n{node.log_tail()}" for each in self._made for node in each.nodes.values())


@asynccontextmanager
async def running_shards(
    directory: Path, http: Http, *counts: int, is_open: bool = True, **settings: object
) -> AsyncIterator[Shards]:
    """Provides shards with these numbers of members, and prints their logs if the block fails."""
    shards = Shards(directory, http, **settings)
    try:
        await shards.start(*counts, is_open=is_open)
        yield shards
    except BaseException:
        print(shards.logs())
        raise
    finally:
        shards.close()


def started_shards(directory: Path, *counts: int, is_open: bool = True, **settings: object) -> Shards:
    """Starts shards for a whole module. Each test sets `http`, and the caller closes them."""

    async def start() -> None:
        async with Http() as shards.http:
            await shards.start(*counts, is_open=is_open)

    shards = Shards(directory, Http(), **settings)
    try:
        asyncio.run(start())
    except BaseException:
        print(shards.logs())
        shards.close()
        raise
    return shards
