"""Three nodes of which one is configured otherwise: each says why there is no cluster, and none floods its log."""

import json
from collections.abc import Iterator
from pathlib import Path

import aiohttp
import pytest

from tests.cluster.support.processes import Node, free_ports
from tests.cluster.support.waiting import until

NAMES = ("n1", "n2", "n3")
WARNINGS_MAX = 25
"""Of one node: a few for each peer, however long it goes on."""
MISTAKES = {
    "another secret": "n3 refuses this node: the shared secret differs: give all nodes the same",
    "one name twice": "n3 refuses this node: 'n3' was dialled, this is 'n2': check the members' addresses",
    "other members": "n1 lists n1, n2, n3; n3 lists n1, n2, n3, n4, n5: give all nodes the same (FALCONQ_PEERS)",
}


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[list[Node]]:
    ports = free_ports(8)
    peers = dict(zip(NAMES, ports, strict=False))
    made = [Node(name, tmp_path / name, ports[3 + n], ports[n], peers) for n, name in enumerate(NAMES)]
    for node in made:
        node.directory.mkdir()
    yield made
    for node in made:
        node.kill()


@pytest.mark.parametrize("mistake", MISTAKES)
async def test_a_node_that_is_configured_otherwise_is_named_with_the_mistake(nodes: list[Node], mistake: str) -> None:
    first, _, last = nodes
    match mistake:
        case "another secret":
            last.settings["cluster_secret"] = "another-secret-of-some-length"
        case "one name twice":
            last.name = "n2"
        case _:
            last.peers = {**last.peers, "n4": 1, "n5": 2}
    for node in nodes:
        node.start()
    said: list[str] = []

    async def is_told() -> bool:
        assert all(node.is_running for node in nodes), [node.log_tail() for node in nodes]
        try:
            async with session.get(f"{first.url}/readyz") as response:
                said[:] = (await response.json())["reasons"]
        except aiohttp.ClientError:
            return False
        return any(MISTAKES[mistake] in reason for reason in said)

    async with aiohttp.ClientSession() as session:
        try:
            await until(mistake, is_told)
        except TimeoutError:
            pytest.fail(f"{first.name} says {said}")
    for node in nodes:
        lines = [json.loads(line) for line in node.log.read_text().splitlines()]
        assert sum(line["level"] == "warning" for line in lines) <= WARNINGS_MAX
