"""Compares the CPU time of three nodes for a plain and a fair topic, with the same messages of 100 keys."""

import json
import statistics
from collections.abc import Callable, Iterator

from bench.compare import running
from bench.falconq import MESSAGES, FalconQ
from bench.load import post
from bench.servers import BATCH, BATCH_CONNECTIONS, CONNECTIONS, TAKEN, Load, texts
from bench.tables import markdown
from falconq_cluster.client import Client

KEY_COUNT = 100
WORKERS = "workers"


def _singles(nodes: FalconQ, seconds: float) -> Load:
    bodies = [json.dumps({"message": text, "partitionKey": f"tenant-{n}"}) for n, text in enumerate(texts(KEY_COUNT))]
    return post(nodes.url + MESSAGES, bodies, {}, nodes.directory, seconds, connections=CONNECTIONS)


def _batches(nodes: FalconQ, seconds: float, *, is_mixed: bool) -> Load:
    def body(first: int) -> str:
        keys = [(first + n * is_mixed) % KEY_COUNT for n in range(BATCH)]
        messages = zip(keys, texts(BATCH), strict=True)
        return json.dumps([{"message": text, "partitionKey": f"tenant-{key}"} for key, text in messages])

    bodies, headers = [body(first) for first in range(1 if is_mixed else KEY_COUNT)], {"Prefer": "return=minimal"}
    url = f"{nodes.url}{MESSAGES}:batch"
    done = post(url, bodies, headers, nodes.directory, seconds, connections=BATCH_CONNECTIONS)
    return Load(BATCH * done.count, done.seconds, done.p50_ms, done.p99_ms)


WORKS: dict[str, Callable[[FalconQ, float], Load]] = {
    "single publishes": _singles,
    f"batches of {BATCH}, each of one key": lambda nodes, seconds: _batches(nodes, seconds, is_mixed=False),
    f"batches of {BATCH}, each of all keys": lambda nodes, seconds: _batches(nodes, seconds, is_mixed=True),
    "pull one and acknowledge": lambda nodes, seconds: nodes.pull(1, 32, seconds, consumer=WORKERS),
    "pull 10 and acknowledge": lambda nodes, seconds: nodes.pull(10, 8, seconds, consumer=WORKERS),
    f"pull {TAKEN} and acknowledge": lambda nodes, seconds: nodes.pull(TAKEN, 8, seconds, consumer=WORKERS),
}


def _cost_us(nodes: FalconQ, work: Callable[[FalconQ, float], Load], seconds: float) -> float:
    """Includes the sorting that the leader still does after the load has ended."""

    def until_sorted(seconds: float) -> Load:
        load = work(nodes, seconds)
        with Client(nodes.url) as client:
            nodes.until("the index", lambda: not client.keys("bench", f"{WORKERS}-0", count=1).unsorted)
        return load

    return nodes.measure(until_sorted, seconds)["cost"]


def measure(rounds: int, seconds: float) -> Iterator[str]:
    rows = []
    with running(FalconQ) as plain, running(FalconQ) as fair:
        for nodes, fairness in ((plain, "none"), (fair, "key")):
            with Client(nodes.url) as client:
                client.put_topic("bench", {"fairness": fairness, "maxInFlight": 50_000})
                client.put_consumer("bench", f"{WORKERS}-0")
        for title, work in WORKS.items():
            turns = [[_cost_us(nodes, work, seconds) for nodes in (plain, fair)] for _ in range(rounds)]
            usual, with_turns = (statistics.median(side) for side in zip(*turns, strict=True))
            rows.append((title, f"{usual:.1f}", f"{with_turns:.1f}", f"{with_turns / usual:.2f}"))
    yield markdown(("CPU of three nodes per message, µs", "plain", "fair", "ratio"), rows)
