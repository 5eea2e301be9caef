"""What a publish and a pull cost as one thing grows.

Rules:
- Each case has a cluster of its own, and takes turns with a new one of the small case: a machine's speed drifts.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from itertools import cycle, islice
from statistics import median

from bench.costs.nodes import PATIENT, Nodes, batch, publishes, running
from bench.costs.waves import Waves
from bench.peers.servers import texts

ROUNDS, REQUESTS = 5, 384


@dataclass(frozen=True, slots=True)
class Case:
    """The defaults are the small case."""

    backlog: int = 1000
    topics: int = 1
    consumers: int = 1
    is_spread: bool = False
    """Whether the load goes to all topics and consumers in turn."""
    connections: int = 0
    busy: int = 64
    nodes: int = 3
    small_nodes: int = 3
    """Of the small case that it is compared with."""


CASES = {
    "the small case again": Case(),
    "backlog of 10⁵": Case(backlog=10**5),
    "backlog of 10⁷ (both with 1 node)": Case(backlog=10**7, nodes=1, small_nodes=1),
    "5,000 topics, one in use": Case(topics=5000),
    "5,000 topics, all in use": Case(topics=5000, is_spread=True),
    "5,000 consumers, one in use": Case(consumers=5000),
    "5,000 consumers, all in use": Case(consumers=5000, is_spread=True),
    "1 connection": Case(busy=1),
    "5,000 connections, 64 busy at a time": Case(connections=5000),
    "5,000 connections, all busy": Case(busy=5000),
    "1 node": Case(nodes=1),
    "5 nodes": Case(nodes=5),
}


class Side:
    """A cluster in the state of one case."""

    def __init__(self, case: Case, nodes: Nodes) -> None:
        self._nodes = nodes
        self._count = max(REQUESTS, case.busy)
        topics = [f"t{number}" for number in range(case.topics)]
        paths = [f"/v1/topics/{topic}/consumers/c{number}" for topic in topics for number in range(case.consumers)]
        with closing(Waves(nodes.by_role()[0], 64)) as waves:
            waves.send([("PUT", f"/v1/topics/{topic}", {}) for topic in topics])
            waves.send([("PUT", path, {"maxInFlight": self._count}) for path in paths])
        with closing(Waves(nodes.by_role()[0], 4)) as waves:
            # A pull reads its whole record batch: those that are pulled are as small as single publishes make them.
            pulled = min(case.backlog, 3000)
            waves.send([batch(topics[0], texts(25))], pulled // 25)
            waves.fill(topics[0], case.backlog - pulled)
        self._publishes = cycle(publishes(topics if case.is_spread else topics[:1]))
        self._consumers = cycle(paths if case.is_spread else paths[:1])
        self.waves = Waves(nodes.by_role()[0], case.busy, case.connections)

    def round(self) -> tuple[float, float]:
        """The leader's µs for a publish, and for a pull with its acknowledgement."""
        requests, consumers = list(islice(self._publishes, self._count)), list(islice(self._consumers, self._count))
        publish = self._nodes.cost_us(lambda: len(self.waves.send(requests)))
        return publish[0], self._nodes.cost_us(lambda: self.waves.take(consumers, 1))[0]


@contextmanager
def prepared(case: Case) -> Iterator[Side]:
    with running(case.nodes, **PATIENT) as nodes:
        side = Side(case, nodes)
        with closing(side.waves):
            side.round()
            yield side


def row(title: str, case: Case, rounds: int = ROUNDS) -> str:
    with prepared(case) as large, prepared(Case(nodes=case.small_nodes)) as small:
        pairs = [(large.round(), small.round()) for _ in range(rounds)]
    cells = [
        f"{median(one[work] for one, _ in pairs):,.0f} | {median(one[work] / other[work] for one, other in pairs):.2f}"
        for work in (0, 1)
    ]
    return f"| {title} | {' | '.join(cells)} |"


def measure() -> Iterator[str]:
    yield "| case | publish: µs | to the small case | pull and acknowledgement: µs | to the small case |"
    yield "|---|---:|---:|---:|---:|"
    for title, case in CASES.items():
        yield row(title, case)
