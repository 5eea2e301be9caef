"""Local, minimum-index and linearizable reads on real nodes."""

import asyncio
from collections.abc import Callable
from typing import Any

from tests.cluster.support.clients import Answer, Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.processes import Node
from tests.cluster.support.waiting import until

LINEARIZABLE = "linearizable"
SHORT_WAIT = {"request_timeout_ms": 1500, "no_leader_wait_ms": 500}


async def peek(http: Http, node: Node, consistency: str | None = None) -> Answer:
    return await http.get(node, "/topic/t/peek", batch=1000, consistency=consistency)


def messages(answer: Answer) -> list[Any]:
    assert answer.status == 200, answer
    return [message["message"] for message in answer.body["messages"]]


async def test_a_leader_without_a_majority_refuses_linearizable_reads_and_the_majority_answers_them(
    make_cluster: Callable[..., Cluster], http: Http
) -> None:
    cluster = make_cluster(is_proxied=True, **SHORT_WAIT)
    cluster.start()
    await cluster.wait_ready()
    assert cluster.proxies is not None
    old = await cluster.leader()
    others = await cluster.followers()
    assert (await http.publish(old, "t", "before")).kind == "acknowledged"
    for node in cluster.nodes.values():
        assert messages(await peek(http, node, LINEARIZABLE)) == ["before"]

    cluster.proxies.hold_all(old.name)
    numbers = iter(range(1000))
    acknowledged = ["before"]

    async def is_acknowledged() -> bool:
        payload = f"after {next(numbers)}"
        outcome = await http.publish(others[0], "t", payload)
        if outcome.kind == "acknowledged":
            acknowledged.append(payload)
        return outcome.kind == "acknowledged"

    await until("the majority acknowledges", is_acknowledged)
    # The old leader may still believe in itself; the others answer while it looks for a majority.
    reads = asyncio.gather(*(peek(http, old, LINEARIZABLE) for _ in range(5)))
    for node in others:
        assert messages(await peek(http, node, LINEARIZABLE))[-1] == acknowledged[-1]
    for answer in await reads:
        assert (answer.status, answer.body["code"], answer.body["retryable"]) == (503, "no_leader", True)
        assert "Retry-After" in answer.headers
    assert messages(await peek(http, old)) == ["before"], "a local read shows what the node has"
    view = await cluster.view(others[0])
    assert view is not None
    index = str(view["appliedIndex"])
    late = await http.call("GET", f"{old.url}/topic/t/peek", headers={"FalconQ-Min-Index": index})
    assert (late.status, late.body["code"]) == (503, "index_not_reached")

    cluster.proxies.heal()
    await cluster.wait_ready()
    assert messages(await peek(http, old, LINEARIZABLE))[-1] == acknowledged[-1]
