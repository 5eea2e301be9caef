"""One real node for all tests of a module."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from falconq_cluster.client import Client
from tests.cluster.support.processes import Node, free_ports
from tests.cluster.support.waiting import DEADLINE_SECONDS


@contextmanager
def single_node(directory: Path, *, token: str | None = None, **settings: object) -> Iterator[Node]:
    """Yields a ready node, and kills it on exit. `token` is needed if the settings turn access control on."""
    (port,) = free_ports(1)
    node = Node("n1", directory, port, 0, settings=settings)
    node.start()
    try:
        with Client(node.url, token=token, timeout_s=DEADLINE_SECONDS) as waiting:
            waiting.topics(fresh=True)
        yield node
    finally:
        node.kill()
