"""Measures what paused keys cost the other keys and a node's memory."""

import statistics
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

from bench.fairness.scale import BATCH, TURNS, machine_node, private_mb, pull_us
from bench.tables import markdown
from falconq_cluster.client import Client, Job, NewMessage, Postpone
from falconq_cluster.server.machine.commands.consumers import PauseFor
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster

HOUR_MS = 3_600_000
CUSTOMERS, JOBS_EACH, CONCURRENCY = 100, 100, 8
CALL_S, RETRY_AFTER_S, TURN_S = 0.04, 30, 5


def many_keys() -> Iterator[str]:
    rows = []
    for count in (0, 100_000):
        with machine_node() as node:
            node.configure("key")
            node.publish(f"paused-{number}" for number in range(count))
            node.publish(f"tenant-{number % 100}" for number in range(200_000))
            node.catch_up()
            before = private_mb(), sys.getallocatedblocks()
            for first in range(0, count, BATCH):
                node.apply(*(PauseFor(0, "t", "c", f"paused-{n}", HOUR_MS, "429") for n in range(first, first + BATCH)))
            while not node.work(10):
                pass
            node.entry_ms.clear()
            added = f"{private_mb() - before[0]:.0f}", f"{sys.getallocatedblocks() - before[1]:,}"
            rows.append((f"{count:,}", *added, f"{statistics.median(pull_us(node, 10) for _ in range(TURNS)):.0f}"))
    pulls = "pull 10 of other keys, µs per message"
    yield markdown(("paused keys with a job each", "added memory, MB", "added objects", pulls), rows, texts=0)


class Api(ThreadingHTTPServer):
    """Refuses every call of the customers with odd numbers, as if they had used up their limits."""

    request_queue_size = 64

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Call)
        self.accepted_count = 0
        self.until: dict[int, float] = {}
        self.early: Counter[tuple[int, float]] = Counter()
        """The calls that have come before the end of a `Retry-After`, by the customer and that end."""

    def status_for(self, customer: int) -> int:
        time.sleep(CALL_S)
        if not customer % 2:
            self.accepted_count += 1
            return 204
        if time.monotonic() < self.until.get(customer, 0):
            self.early[customer, self.until[customer]] += 1
        else:
            self.until[customer] = time.monotonic() + RETRY_AFTER_S
        return 429


class _Call(BaseHTTPRequestHandler):
    server: Api

    def do_GET(self) -> None:
        self.send_response(self.server.status_for(int(self.path[1:])))
        self.send_header("Retry-After", str(RETRY_AFTER_S))
        self.end_headers()

    def log_message(self, *_: object) -> None:
        """Keeps the report free of access lines."""


def _turn(client: Client, topic: str, customers: range, nodes: Cluster | None = None) -> tuple[float, int]:
    """Returns the calls a second of each accepted customer, and the most calls within one pause.

    The leader of `nodes` is killed.
    """

    def call(job: Job) -> None:
        try:
            urlopen(f"http://127.0.0.1:{api.server_port}/{job.partition_key}").close()
        except HTTPError as error:
            with error:
                raise Postpone(error.headers["Retry-After"], pause="key") from None

    client.put_topic(topic, {"fairness": "key"})
    client.publish_batch(topic, [NewMessage(0, partition_key=key) for _ in range(JOBS_EACH) for key in customers])
    worker = client.worker(topic, "c", concurrency=CONCURRENCY)
    worker.handler(call)
    with Api() as api:
        threading.Thread(target=api.serve_forever, daemon=True).start()
        (running := threading.Thread(target=worker.run)).start()
        time.sleep(1)
        before = api.accepted_count
        if nodes is not None:
            nodes[client.cluster().leader].kill()
        time.sleep(TURN_S)
        rate = (api.accepted_count - before) / TURN_S / (CUSTOMERS // 2)
        worker.stop()
        running.join()
        api.shutdown()
    return rate, max(api.early.values(), default=0)


def limited_api(rounds: int) -> Iterator[str]:
    rows = []
    cases = {"have no jobs": range(0, CUSTOMERS, 2), "get 429": range(CUSTOMERS)}
    with tempfile.TemporaryDirectory() as directory, closing(Cluster(Path(directory), Http())) as nodes:
        nodes.start()
        with Client([node.url for node in nodes.nodes.values()]) as client:
            turns = [[_turn(client, f"t{n}-{len(each)}", each) for each in cases.values()] for n in range(rounds)]
            for title, found in zip(cases, zip(*turns, strict=True), strict=True):
                rows.append((title, f"{statistics.median(rate for rate, _ in found):.2f}", max(n for _, n in found)))
            rate, count = _turn(client, "killed", range(CUSTOMERS), nodes)
            rows.append(("get 429, and the leader is killed", f"{rate:.2f}", count))
    heading = ("50 of 100 customers", "calls a second of each other customer", "most calls within one pause")
    yield markdown(heading, rows)
