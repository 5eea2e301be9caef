"""A cluster of real processes.

Everything is on loopback and in one directory, and every wait has a deadline. `close` ends every process by its pid,
whatever happened before.
"""

import asyncio
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import plyvel_next as plyvel

from falconq_cluster.server.machine.format.cluster_rows import MetaRow
from falconq_cluster.server.machine.format.keys import META
from falconq_cluster.server.machine.format.row_codec import decode_row
from tests.cluster.support.clients import Answer, Http
from tests.cluster.support.ledger import Ledger
from tests.cluster.support.processes import Node, free_ports, node_environment
from tests.cluster.support.proxies import Proxies
from tests.cluster.support.waiting import until, wait_for

PAGE = 1000
CLI_SECONDS = 120.0


class Cluster:
    """A cluster with the members n1 to nN, or a standalone node if there is only one."""

    def __init__(
        self,
        directory: Path,
        http: Http,
        *,
        count: int = 3,
        spare: int = 0,
        is_proxied: bool = False,
        preload: Path | None = None,
        **settings: object,
    ) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory
        self.http = http
        self.proxies = Proxies() if is_proxied else None
        total = count + spare
        ports = free_ports(2 * total)
        names = [f"n{number + 1}" for number in range(total)]
        self.nodes = {
            name: Node(name, directory, http_port, raft_port, settings=dict(settings), preload=preload)
            for name, http_port, raft_port in zip(names, ports[:total], ports[total:], strict=True)
        }
        if total > 1:
            self.set_members(names[:count])
        self.members = names[:count]

    def set_members(self, names: list[str]) -> None:
        """From their next start on, these nodes are each other's peers."""
        self.members = names
        for node in self.nodes.values():
            node.peers = {name: self._port(node.name, name) for name in names}

    def _port(self, source: str, target: str) -> int:
        port = self.nodes[target].raft_port
        if self.proxies is None or source == target:
            return port
        return self.proxies.add(source, target, port)

    def __getitem__(self, name: str) -> Node:
        return self.nodes[name]

    # Processes.

    def start(self, *names: str) -> None:
        """Starts these members, or all of them."""
        for name in names or self.members:
            self.nodes[name].start()

    def kill_all(self) -> None:
        """Sends SIGKILL to all members before waiting for any of them."""
        for node in self.running:
            assert node.process is not None
            node.process.kill()
        for name in self.members:
            self.nodes[name].kill()

    async def terminate_all(self) -> dict[str, int]:
        """Sends SIGTERM to all members at once, and returns their exit codes."""
        running = self.running
        codes = await asyncio.gather(*(asyncio.to_thread(node.terminate) for node in running))
        return {node.name: code for node, code in zip(running, codes, strict=True)}

    def close(self, *, is_kept: bool = False) -> None:
        """Ends all processes, and removes the data unless it is kept for inspection."""
        for node in self.nodes.values():
            node.kill()
        if self.proxies is not None:
            self.proxies.close()
        if not is_kept:
            shutil.rmtree(self.directory, ignore_errors=True)

    @property
    def running(self) -> list[Node]:
        """Returns the members that are running and not paused."""
        return [node for node in self.nodes.values() if node.is_running and not node.is_paused]

    @staticmethod
    def cli(*arguments: str, typed: str = "", token: str = "") -> subprocess.CompletedProcess[str]:
        """Runs `falconq` with these arguments, and with `typed` as its input."""
        return subprocess.run(
            [sys.executable, "-m", "falconq_cluster", *arguments],
            input=typed,
            capture_output=True,
            text=True,
            check=False,
            timeout=CLI_SECONDS,
            env=node_environment({"token": token} if token else {}),
        )

    # The members' status.

    async def view(self, node: Node) -> dict[str, Any] | None:
        """Returns one node's /v1/cluster, or None if it does not respond."""
        answer = await self.http.ask(node, "/v1/cluster")
        return answer.body if answer is not None and answer.status == 200 else None

    async def views(self, nodes: Iterable[Node] | None = None) -> list[dict[str, Any]] | None:
        """Returns /v1/cluster of all running members, or None if one does not respond."""
        views = await asyncio.gather(*(self.view(node) for node in (nodes or self.running)))
        answered = [view for view in views if view is not None]
        return answered if len(answered) == len(views) else None

    async def readiness(self, node: Node) -> Answer:
        """Returns the response of /readyz, as soon as the node listens."""
        return await until(f"{node.name} listens", lambda: self.http.ask(node, "/readyz"))

    async def is_ready(self, node: Node) -> bool:
        answer = await self.http.ask(node, "/readyz")
        return answer is not None and answer.status == 200

    async def wait_ready(self, *names: str) -> None:
        """Waits until these members, or all running ones, are ready."""
        nodes = [self.nodes[name] for name in names] or self.running

        async def probe() -> bool:
            for node in nodes:
                assert node.is_running, f"{node.name} ended:\n{node.log_tail()}"
            return all(await asyncio.gather(*(self.is_ready(node) for node in nodes)))

        await until(f"{[node.name for node in nodes]} are ready", probe)

    async def leader(self, nodes: Iterable[Node] | None = None) -> Node:
        """Returns the leader on which these members, or all running ones, agree in one term."""

        async def probe() -> Node | None:
            views = await self.views(nodes)
            seen = {(view["leader"], view["term"]) for view in views or []}
            name = next(iter(seen))[0] if len(seen) == 1 else None
            return self.nodes[name] if name is not None else None

        return await until("the members agree on a leader", probe)

    async def followers(self) -> list[Node]:
        leader = await self.leader()
        return [node for node in self.running if node is not leader]

    async def converge(self) -> int:
        """Waits until all running members have applied the whole log, and returns the applied index."""

        async def probe() -> int | None:
            views = await self.views()
            indexes = {view[name] for view in views or [] for name in ("commitIndex", "appliedIndex")}
            return int(indexes.pop()) if len(indexes) == 1 else None

        return await until("the members converge", probe)

    async def metric(self, node: Node, name: str) -> float:
        """Returns the sum of a node's metric across all labels."""
        answer = await self.http.get(node, "/metrics")
        lines = answer.body["text"].splitlines()
        return sum(float(line.rpartition(" ")[2]) for line in lines if re.match(rf"{name}(?:{{| )", line))

    # The members' stored data.

    async def read_all(self, node: Node, topic: str) -> list[dict[str, Any]]:
        """Returns all messages of the topic's only partition, as this node serves them."""
        messages: list[dict[str, Any]] = []
        offset = 0
        while True:
            page = await self.http.get(node, f"/topic/{topic}/peek", offset=offset, batch=PAGE)
            assert page.status == 200, page
            if not page.body["messages"]:
                return messages
            messages += page.body["messages"]
            offset = page.body["nextOffset"]

    async def verify(self, ledger: Ledger, topic: str) -> int:
        """Compares the running members' messages and stores with each other and the ledger, and returns the count."""
        await self.converge()
        count = 0
        for node in self.running:
            messages = await self.read_all(node, topic)
            ledger.check(topic, messages, reader=node.name)
            count = len(messages)
        await self.compare_stores()
        return count

    async def compare_stores(self) -> None:
        """Asserts that the stores of all running members are equal byte for byte, at one applied index."""

        async def probe() -> bool:
            await self.converge()
            running = self.running
            with paused(running):
                dumps = await asyncio.to_thread(lambda: [store_dump(node) for node in running])
            if len({applied_index(dump) for dump in dumps}) > 1:
                return False
            for node, dump in zip(running[1:], dumps[1:], strict=True):
                different = [key for key in dumps[0].keys() | dump.keys() if dumps[0].get(key) != dump.get(key)]
                assert not different, f"{running[0].name} and {node.name} differ in {sorted(different)[:5]}"
            return True

        await until("the members have applied the same entry", probe)


@contextmanager
def paused(nodes: list[Node]) -> Iterator[None]:
    """Keeps the nodes from changing their files, and lets those that were running go on afterwards."""
    active = [node for node in nodes if node.is_running and not node.is_paused]
    for node in active:
        node.pause()
    try:
        wait_for("every thread of the nodes has stopped", lambda: all(node.has_stopped() for node in active))
        yield
    finally:
        for node in active:
            node.resume()


def applied_index(dump: dict[bytes, bytes]) -> int:
    """Returns the index of the last log entry that a store has applied."""
    return decode_row(dump[META], MetaRow).applied_index


def store_dump(node: Node) -> dict[bytes, bytes]:
    """Returns all key-value pairs of a node, from a copy with LevelDB's own log replayed."""
    with tempfile.TemporaryDirectory(dir=node.directory) as directory:
        copy = Path(directory) / "store"
        with paused([node]):
            shutil.copytree(node.store, copy)
        (copy / "LOCK").unlink(missing_ok=True)
        database = plyvel.DB(str(copy))
        try:
            return dict(database.iterator())
        finally:
            database.close()
