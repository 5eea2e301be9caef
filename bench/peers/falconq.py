"""FalconQ Cluster: three nodes, asked through the leader and through a follower."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path
from urllib.request import urlopen

from bench.peers.http import HttpWire, ask, post, wrk
from bench.peers.servers import (
    BATCH,
    BATCH_CONNECTIONS,
    BATCHES,
    CONNECTIONS,
    MEMBERS,
    MESSAGE_BYTES,
    PUBLISH,
    PULL,
    TAKEN,
    Figures,
    Load,
    Servers,
    texts,
)
from bench.peers.wires import dial, fail_over
from falconq_cluster import __version__
from falconq_cluster.bench.load import Load as Plan
from falconq_cluster.bench.load import run
from falconq_cluster.bench.workloads import Plan as Workload
from falconq_cluster.client.connections.credentials import Credentials
from falconq_cluster.gateway.declarations import COMPACT, JSON
from falconq_cluster.machine.format.records import BINARY, pack_bare
from tests.cluster.processes import free_ports, node_environment

CONSUME, STEADY, FOLLOWER = "consume", "steady", ", through a follower"
LARGE_BATCHES, PULL_ONE, COMMIT, IN_COMPACT = "batches of 1 KiB", "pull one", "autoCommit", ", compact"
WORKERS, SINGLE_WORKERS = 8, 32
LARGE_BYTES, COMMITTED = 1024, 400
STEADY_PER_SECOND = 50
ROOT = Path(__file__).parents[2]
MESSAGES = "/v1/topics/bench/messages"
DELIVERED = re.compile(r"^falconq_delivered_messages_total\S* (\S+)$", re.MULTILINE)


class FalconQ(Servers):
    """The nodes of a tree of this repository."""

    title, program = "FalconQ Cluster", sys.executable
    acknowledged = "synced on a majority"

    def __init__(self, directory: Path, tree: Path = ROOT) -> None:
        super().__init__(directory)
        self._tree = tree
        self._names = count()

    @classmethod
    def release(cls) -> str:
        return __version__

    @property
    def leader_url(self) -> str:
        return f"http://127.0.0.1:{self._ports[self.leader]}"

    def start(self) -> None:
        ports = free_ports(2 * len(MEMBERS))
        self._ports = ports[: len(MEMBERS)]
        peers = ",".join(f"n{each}=127.0.0.1:{ports[len(MEMBERS) + each]}" for each in MEMBERS)
        for member in MEMBERS:
            options = {
                "node-id": f"n{member}",
                "data-dir": str(self.directory / str(member)),
                "http-address": f"127.0.0.1:{self._ports[member]}",
                "raft-address": f"127.0.0.1:{ports[len(MEMBERS) + member]}",
                "peers": peers,
            }
            words = [word for name, value in options.items() for word in (f"--{name}", value)]
            command = (sys.executable, "-m", "falconq_cluster", "serve", *words)
            self.spawn(str(member), *command, **node_environment({}) | {"PYTHONPATH": str(self._tree)})
        for port in self._ports:
            self.until("each node", lambda port=port: ask(port, "/readyz"))
        self.leader = self.until("the leader", lambda: int(ask(self._ports[0], "/v1/cluster")["leader"][1:]))
        self.follower = next(member for member in MEMBERS if member != self.leader)

    def works(self) -> Mapping[str, Callable[[float], Load]]:
        found: dict[str, Callable[[float], Load]] = {}
        works: dict[str, Callable[[int, float], Load]] = {
            PUBLISH: self._publish,
            BATCHES: self._batches,
            PULL: partial(self._take, how="pull"),
            PULL + IN_COMPACT: partial(self._take, how="pull", form=COMPACT),
            PULL_ONE: partial(self._take, how="pull", most=1, connections=SINGLE_WORKERS),
            CONSUME: partial(self._take, how="consume"),
            COMMIT: partial(self._take, how="commit", most=COMMITTED),
            COMMIT + IN_COMPACT: partial(self._take, how="commit", most=COMMITTED, form=COMPACT),
            STEADY: self._steady,
            BATCHES + IN_COMPACT: partial(self._batches, form=COMPACT),
            LARGE_BATCHES: partial(self._batches, size=LARGE_BYTES),
            LARGE_BATCHES + IN_COMPACT: partial(self._batches, size=LARGE_BYTES, form=COMPACT),
        }
        for work, do in works.items():
            for member, through in ((self.leader, ""), (self.follower, FOLLOWER)):
                found[work + through] = lambda seconds, do=do, port=self._ports[member]: do(port, seconds)
        return found

    def measure(self, work: Callable[[float], Load], seconds: float) -> Figures:
        """Also `leader`: its part of `cost`."""
        before, before_all = self.busy_s(str(self.leader)), self.busy_s()
        found = super().measure(work, seconds)
        return found | {
            "leader": found["cost"] * (self.busy_s(str(self.leader)) - before) / (self.busy_s() - before_all)
        }

    def fail_over(self) -> float:
        def connect(member: int) -> HttpWire:
            return HttpWire(dial(self._ports[member]), MESSAGES, lambda text: {"message": text})

        return fail_over(self, self.leader, connect)

    def _publish(self, port: int, seconds: float) -> Load:
        bodies = [json.dumps({"message": text}) for text in texts(CONNECTIONS)]
        url = f"http://127.0.0.1:{port}{MESSAGES}"
        return post(url, bodies, self.directory, seconds, connections=CONNECTIONS, each=1)

    def _batches(self, port: int, seconds: float, *, size: int = MESSAGE_BYTES, form: str = JSON) -> Load:
        made = texts(BATCH_CONNECTIONS * BATCH, size)
        bodies: list[str | bytes] = [
            json.dumps([{"message": text} for text in batch])
            if form == JSON
            else b"".join(pack_bare(BINARY + text.encode() for text in batch))
            for batch in (made[first : first + BATCH] for first in range(0, len(made), BATCH))
        ]
        url, prefer = f"http://127.0.0.1:{port}{MESSAGES}:batch", "return=minimal"
        return post(url, bodies, self.directory, seconds, connections=BATCH_CONNECTIONS, each=BATCH, prefer=prefer)

    def _take(
        self, port: int, seconds: float, *, how: str, most: int = TAKEN, connections: int = WORKERS, form: str = JSON
    ) -> Load:
        """Counts what the node has delivered."""
        [partition] = ask(port, "/topics/bench/partitions?consistency=linearizable")["partitions"]
        backlog, before = str(partition["nextOffset"] // most), self._delivered(port)
        words = (how, f"{how}{next(self._names)}", backlog, str(most), form)
        done = wrk(f"http://127.0.0.1:{port}", seconds, "take.lua", *words, connections=connections)
        return replace(done, count=self._delivered(port) - before)

    @staticmethod
    def _delivered(port: int) -> int:
        with urlopen(f"http://127.0.0.1:{port}/metrics") as answer:
            return int(sum(float(value) for value in DELIVERED.findall(answer.read().decode())))

    def _steady(self, port: int, seconds: float) -> Load:
        """A rate that does not depend on the answers; each latency counts from when its request was due."""
        plan = Plan(
            plan=Workload(workload="publish", topic="steady", message_bytes=MESSAGE_BYTES, batch=1),
            urls=[f"http://127.0.0.1:{port}"],
            credentials=Credentials(),
            connections=WORKERS,
            rate=STEADY_PER_SECOND,
            warm_up_s=0,
            seconds=seconds,
        )
        figures = run(plan, lambda _: None)
        [publishes] = figures.operations()
        if figures.errors:
            raise RuntimeError(f"errors: {figures.errors}")
        return Load(publishes.requests, figures.seconds, publishes.p50_ms, publishes.p99_ms)
