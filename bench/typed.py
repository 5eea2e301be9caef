"""What a typed `Queue` costs the client, beside a dict by name: `python -m bench typed`.

The message is an order of 20 kB with 200 lines. The forms take turns on one node, and the figures are the medians of
this process's CPU time. A ratio is the median of the ratios within each round.
"""

import gc
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import msgspec
from pydantic import BaseModel

from bench.tables import markdown
from falconq_cluster.client import Client, Handlers, Queue
from tests.cluster.support.single import single_node

MESSAGES_PER_TURN, LINE_COUNT = 300, 200
BY_NAME = "a dict by name"


@dataclass
class DataLine:
    sku: str
    title: str
    count: int
    price: float
    tags: list[str]


@dataclass
class DataOrder:
    number: int
    customer: str
    lines: list[DataLine]
    note: str | None = None


class ModelLine(BaseModel):
    sku: str
    title: str
    count: int
    price: float
    tags: list[str]


class ModelOrder(BaseModel):
    number: int
    customer: str
    lines: list[ModelLine]
    note: str | None = None


class SparseLine(ModelLine):
    note: str | None = None


class SparseOrder(BaseModel):
    number: int
    customer: str
    lines: list[SparseLine]
    note: str | None = None


class DefaultLine(ModelLine):
    currency: str = "EUR"


class DefaultOrder(BaseModel):
    number: int
    customer: str
    lines: list[DefaultLine]
    note: str | None = None


class StructLine(msgspec.Struct):
    sku: str
    title: str
    count: int
    price: float
    tags: list[str]


class StructOrder(msgspec.Struct):
    number: int
    customer: str
    lines: list[StructLine]
    note: str | None = None


LINES = [
    {"sku": f"SKU-{each:06}", "title": f"Article number {each}", "count": 2, "price": 19.9, "tags": ["gift", "sale"]}
    for each in range(LINE_COUNT)
]
ORDER = {"number": 17, "customer": "ada@example.com", "lines": LINES, "note": None}
TYPED = {
    "a dataclass": msgspec.convert(ORDER, DataOrder),
    "a Pydantic model": ModelOrder.model_validate(ORDER),
    "the same with an unset None in each line": SparseOrder.model_validate(ORDER),
    "the same with another default in each line": DefaultOrder.model_validate(ORDER),
    "a msgspec.Struct": msgspec.convert(ORDER, StructOrder),
}


def _turn(publish: Callable[[], Any], drain: Callable[[], Any]) -> tuple[float, float]:
    """Returns the microseconds of CPU time for each publish, and for each job of the worker."""
    began_s = time.process_time()
    for _ in range(MESSAGES_PER_TURN):
        publish()
    published_s = time.process_time()
    count = drain()
    drained_s = time.process_time()
    assert count == MESSAGES_PER_TURN, count
    return 1e6 * (published_s - began_s) / count, 1e6 * (drained_s - published_s) / count


def _turns(client: Client) -> dict[str, Callable[[], tuple[float, float]]]:
    client.put_topic("plain", {"workQueue": True})
    worker = client.worker("plain")
    worker.handler(lambda _: None)
    turns: dict[str, Callable[[], tuple[float, float]]] = {
        BY_NAME: partial(_turn, partial(client.publish, "plain", ORDER), worker.drain)
    }
    for title, order in TYPED.items():
        queue, handlers = Queue(type(order).__name__, type(order)), Handlers()
        handlers.on(queue)(lambda _: None)
        turns[title] = partial(_turn, partial(queue.publish, client, order), handlers.workers(client)[0].drain)
    return turns


def measure(rounds: int) -> str:
    with tempfile.TemporaryDirectory() as directory, single_node(Path(directory)) as node, Client(node.url) as client:
        turns = _turns(client)
        # A full collection of the benchmarks' own modules would cost as much as half a turn, and fall into only some.
        gc.freeze()
        _warm_up, *results = [{title: turn() for title, turn in turns.items()} for _ in range(rounds + 1)]
    rows = []
    for title in turns:
        cells = [title]
        for side in (0, 1):
            cells.append(f"{median(each[title][side] for each in results):.0f}")
            cells.append(f"{median(each[title][side] / each[BY_NAME][side] for each in results):.2f}")
        rows.append(cells)
    table = markdown(("message", "µs for a publish", "ratio", "µs for a job", "ratio"), rows)
    return f"{rounds} turns of {MESSAGES_PER_TURN} messages of {len(msgspec.json.encode(ORDER)):,} bytes.\n\n{table}"
