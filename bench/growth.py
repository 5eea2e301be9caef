"""Measures CPU per message with the usual backlog, topics and connections, and with ten times as many of each."""

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from bench.compare import in_turns, running, table
from bench.falconq import FalconQ
from bench.servers import CONNECTIONS, TAKEN, Figures, Load

BACKLOG, TOPICS, FACTOR = 100_000, 50, 10

Work = Callable[[FalconQ, int, float], Load]
"""It gets the nodes, the factor of their size, and the seconds."""
FRESH: dict[str, Work] = {
    f"publish to {TOPICS} topics": lambda nodes, scale, s: nodes.shaped("plain", TOPICS * scale, CONNECTIONS, s),
    f"publish on {CONNECTIONS} connections": lambda nodes, scale, s: nodes.shaped("plain", 1, CONNECTIONS * scale, s),
}
BEHIND: dict[str, Work] = {
    "publish behind a backlog": lambda nodes, _, seconds: nodes.singles(seconds),
    "pull behind a backlog": lambda nodes, _, seconds: nodes.pull(TAKEN, 8, seconds),
}


def fill(nodes: FalconQ, count: int) -> int:
    """Publishes until the backlog has at least this many messages, and returns its size."""
    nodes.batches(1)
    while nodes.backlog() < count:
        nodes.batches(1)
    return nodes.backlog()


def measure(trees: Mapping[str, Path], rounds: int, seconds: float, only: str) -> Iterator[str]:
    """Yields a table for each tree. All of them take their turns in the same rounds."""
    with ExitStack() as stack:
        clusters = {
            (name, scale): stack.enter_context(running(partial(FalconQ, tree=tree)))
            for name, tree in trees.items()
            for scale in (FACTOR, 1)
        }
        results: dict[tuple[str, int], dict[str, list[Figures]]] = {side: {} for side in clusters}
        works = {title: work for title, work in (FRESH | BEHIND).items() if re.search(only, title)}
        for title, work in works.items():
            if title == next(filter(BEHIND.__contains__, works), None):
                count = max(fill(clusters[name, 1], BACKLOG) for name in trees)
                for name in trees:
                    yield f"The large backlog of {name} has {fill(clusters[name, FACTOR], FACTOR * count):,} messages."
            turns = {}
            for (name, scale), nodes in clusters.items():
                work(nodes, scale, 1)  # This creates the topics.
                turns[name, scale] = partial(nodes.measure, partial(work, nodes, scale), seconds)
            for side, figures in in_turns(turns, rounds).items():
                results[side][title] = figures
    for name in trees:
        sizes = {"ten times": results[name, FACTOR], "usual": results[name, 1]}
        yield "\n" + table(f"CPU per message of {name}, µs", sizes, [(title, title, "cost") for title in works])
