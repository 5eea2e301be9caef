"""A cluster changes its secret one node after the other, and its clients don't notice.

The tests follow the three steps of docs/operate/cluster.md on real nodes, while publishers retry what fails.
Rules: every publish is acknowledged in the end and stored once.
"""

import asyncio
import itertools
from collections.abc import Callable
from pathlib import Path

import aiohttp

from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.processes import Node
from tests.cluster.support.waiting import until

OLD, NEW = "the-old-secret-of-this-test", "the-new-secret-of-this-test"
STEPS = (f"{OLD}\n{NEW}\n", f"{NEW}\n{OLD}\n", f"{NEW}\n")
PUBLISHERS = 6
RETRY_SECONDS = 0.05
GIVE_UP_SECONDS = 60.0
OVER_AGAIN = frozenset({429, 503, 504})


async def publish_until_acknowledged(http: Http, nodes: list[Node], text: str) -> None:
    """One keyed publish, repeated at the next node. Raises: TimeoutError."""
    async with asyncio.timeout(GIVE_UP_SECONDS):
        for node in itertools.cycle(nodes):
            url = f"{node.url}/topic/t/publish"
            try:
                answer = await http.call("POST", url, json={"message": text}, headers={"Idempotency-Key": text})
            except aiohttp.ClientError, OSError:
                answer = None
            if answer is not None and answer.status not in OVER_AGAIN:
                assert answer.status == 200, answer
                return
            await asyncio.sleep(RETRY_SECONDS)


async def test_the_secret_is_changed_in_three_rounds_of_restarts_without_a_publish_that_fails(
    make_cluster: Callable[..., Cluster], http: Http, tmp_path: Path
) -> None:
    file = tmp_path / "secret"
    file.write_text(OLD)
    cluster = make_cluster(cluster_secret="", cluster_secret_file=file)
    cluster.start()
    await cluster.wait_ready()
    nodes = list(cluster.nodes.values())
    acknowledged: list[str] = []
    is_over = False

    async def publisher(name: int) -> None:
        for number in itertools.count():
            if is_over:
                return
            await publish_until_acknowledged(http, nodes[name % 3 :] + nodes[: name % 3], f"{name}-{number}")
            acknowledged.append(f"{name}-{number}")

    publishing = [asyncio.create_task(publisher(name)) for name in range(PUBLISHERS)]
    for step in STEPS:
        file.write_text(step)
        for node in nodes:
            assert await asyncio.to_thread(node.terminate) == 0
            node.start()
            await cluster.wait_ready()
            count = len(acknowledged)

            async def has_grown(count: int = count) -> bool:
                return len(acknowledged) > count + PUBLISHERS

            await until("more is acknowledged", has_grown)
    is_over = True
    await asyncio.gather(*publishing)
    await cluster.converge()
    for node in nodes:
        texts = [message["message"] for message in await cluster.read_all(node, "t")]
        assert sorted(texts) == sorted(acknowledged), node.name
    print(f"{len(acknowledged)} publishes, all acknowledged and stored once")
