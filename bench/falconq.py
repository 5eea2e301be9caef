"""Nodes of FalconQ Cluster, from this tree or an earlier one, and the loads that they are measured under."""

import json
import re
import subprocess
import sys
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from uuid import uuid4

from bench.load import HttpWire, celery_works, post, request, wrk
from bench.servers import (
    BATCH,
    BATCH_CONNECTIONS,
    BATCHES,
    CONNECTIONS,
    MEMBERS,
    PUBLISH,
    PULL,
    SEQUENTIAL,
    TAKEN,
    TIMED_BATCHES,
    TRACED_BATCHES,
    WORKERS,
    Load,
    Servers,
    texts,
)
from bench.sqs import SQS_RECEIVE, SqsLoads
from bench.wires import dial, fail_over
from tests.cluster.support.processes import free_ports, node_environment

ROOT = Path(__file__).parents[1]
MESSAGES = "/v1/topics/bench/messages"
WORKERS_RATE_MAX = 10_000
TRACEPARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00"
PLAIN, PULL_ONE = "everyday publish: plain", "pull one and acknowledge, 32 workers"
PULL_THEN_ACK = "pull one, then acknowledge in a second request, 32 workers"
SHAPES = {
    PLAIN: ("plain", 1),
    "behind a proxy": ("proxied", 1),
    "with message headers": ("headers", 1),
    "with `traceparent`": ("traced", 1),
    "with `Idempotency-Key`": ("keyed", 1),
    "with all four": ("all", 1),
    "delayed": ("delayed", 1),
    "to 50 topics in turn": ("plain", 50),
}
"""Title -> the shape of wrk/shapes.lua, and the number of topics."""


def export(revision: str, tree: Path) -> Path:
    """Writes the product's code of a revision into this directory, and returns the directory."""
    archive = subprocess.check_output(["git", "archive", revision, "falconq_cluster"], cwd=ROOT)
    subprocess.run(["tar", "-xC", tree], input=archive, check=True)
    return tree


class FalconQ(Servers):
    """The nodes of one tree of this repository."""

    def __init__(self, directory: Path, tree: Path = ROOT, node_count: int = len(MEMBERS)) -> None:
        super().__init__(directory)
        self._tree, self._members = tree, MEMBERS[:node_count]

    def release(self) -> str:
        return re.findall(r'__version__ = "(.*)"', (self._tree / "falconq_cluster/__init__.py").read_text())[0]

    def serve(self, name: str, settings: Mapping[str, object]) -> None:
        """Starts one node of this tree."""
        environment = node_environment(settings) | {"PYTHONPATH": str(self._tree)}
        self.spawn(name, sys.executable, "-m", "falconq_cluster", "serve", **environment)

    def start(self) -> None:
        ports = free_ports(3 * len(MEMBERS))
        sqs_addresses = [f"127.0.0.1:{port}" for port in ports[2 * len(MEMBERS) :]]
        has_sqs = any(self._tree.glob("falconq_cluster/**/sqs/endpoint.py"))
        self._ports = ports[: len(self._members)]
        peers = ",".join(f"n{each}=127.0.0.1:{ports[len(MEMBERS) + each]}" for each in self._members)
        for member in self._members:
            settings = {
                "node_id": f"n{member}",
                "data_dir": self.directory / str(member),
                "http_address": f"127.0.0.1:{self._ports[member]}",
                "peers": peers,
            }
            if has_sqs:
                settings["sqs_address"] = sqs_addresses[member]
            self.serve(str(member), settings)
        for port in self._ports:
            self.until("each node", partial(request, port, "/readyz"))
        self.leader = self.until("the leader", lambda: int(request(self._ports[0], "/v1/cluster")["leader"][1:]))
        self._port = self._ports[self.leader]
        self._url = f"http://127.0.0.1:{self._port}"
        self._sqs: SqsLoads | None = None
        if has_sqs:
            loads = partial(SqsLoads, f"http://{sqs_addresses[self.leader]}", self.directory)
            self._sqs = self.until("the SQS queue", loads)

    def works(self) -> Mapping[str, Callable[[float], Load]]:
        follower = self._ports[(self.leader + 1) % len(MEMBERS)]
        address = "falconq://" + ",".join(f"127.0.0.1:{port}" for port in self._ports) + "//"
        return {
            PUBLISH: self.singles,
            "the same through a follower": partial(self._publish, follower, CONNECTIONS),
            SEQUENTIAL: partial(self._publish, self._port, 1),
            **{title: partial(self.shaped, shape, topics, CONNECTIONS) for title, (shape, topics) in SHAPES.items()},
            PULL_ONE: partial(self.pull, 1, 32),
            PULL_THEN_ACK: self.pull_then_ack,
            **(self._sqs.works() if self._sqs else {}),
            **celery_works(address, self._tree),
            BATCHES: self.batches,
            TIMED_BATCHES: partial(self.batches, first={"ttlMs": 3_600_000}),
            TRACED_BATCHES: partial(self.batches, headers={"traceparent": TRACEPARENT}),
            PULL: partial(self.pull, TAKEN, 8),
        }

    def prepare(self, title: str, seconds: float) -> None:
        """Makes sure that a turn of workers does not run out of messages."""
        if title == SQS_RECEIVE and self._sqs is not None:
            self._sqs.fill(WORKERS_RATE_MAX * seconds)
        while title in (PULL_ONE, PULL_THEN_ACK) and self.backlog() < WORKERS_RATE_MAX * seconds:
            self.singles(seconds)

    def fail_over(self) -> float:
        return fail_over(self, self.leader, lambda member: HttpWire(dial(self._ports[member]), MESSAGES))

    def singles(self, seconds: float) -> Load:
        return self._publish(self._port, CONNECTIONS, seconds)

    def _publish(self, port: int, connections: int, seconds: float) -> Load:
        bodies = [json.dumps({"message": text}) for text in texts(CONNECTIONS)]
        return post(f"http://127.0.0.1:{port}{MESSAGES}", bodies, {}, self.directory, seconds, connections=connections)

    def shaped(self, shape: str, topics: int, connections: int, seconds: float) -> Load:
        arguments = (shape, str(topics), uuid4().hex, *texts(1))
        return wrk(self._url, seconds, "shapes.lua", *arguments, connections=connections)

    def batches(
        self, seconds: float, *, first: Mapping[str, int] | None = None, headers: Mapping[str, str] | None = None
    ) -> Load:
        """Publishes batches whose first message has the fields of `first`."""
        messages = [{"message": text} for text in texts(BATCH)]
        body = json.dumps([{**messages[0], **(first or {})}, *messages[1:]])
        headers = {"Prefer": "return=minimal", **(headers or {})}
        url = f"{self._url}{MESSAGES}:batch"
        done = post(url, [body], headers, self.directory, seconds, connections=BATCH_CONNECTIONS)
        return replace(done, count=BATCH * done.count)

    @property
    def url(self) -> str:
        """The leader's address."""
        return self._url

    @property
    def urls(self) -> str:
        """The addresses of all nodes, as a client takes them."""
        return ",".join(f"http://127.0.0.1:{port}" for port in self._ports)

    def pull(self, count: int, connections: int, seconds: float, *, consumer: str = "") -> Load:
        """Counts the messages that the leader delivers, to new consumers or to the one named `<consumer>-0`."""
        arguments = (consumer or uuid4().hex, str(self.backlog() // count), str(count))
        return wrk(self._url, seconds, "pull.lua", *arguments, connections=connections)

    def pull_then_ack(self, seconds: float) -> Load:
        """Does natively what an SQS worker does."""
        consumer = f"/v1/topics/bench/consumers/{uuid4().hex}"
        arguments = (r'"leases": ?%["([^"]+)"', f"{consumer}/pull", "", "{}", f"{consumer}/ack", "", '{"ack":["%s"]}')
        return wrk(self._url, seconds, "settle.lua", *arguments, connections=WORKERS)

    def backlog(self) -> int:
        [partition] = request(self._port, "/topics/bench/partitions?consistency=linearizable")["partitions"]
        return int(partition["nextOffset"])
