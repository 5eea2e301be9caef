"""Publishers that retry with keys store each message once while leaders die."""

import asyncio
import random
from typing import Any

import aiohttp

from tests.cluster.support.clients import Answer, Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.processes import Node

PUBLISHERS = 8
MESSAGES = 40
LEADER_KILLS = 3
SEEN = {200, 429, 503, 504}
"""What a publisher with a right key may be answered with."""


async def test_an_attempt_is_repeated_at_another_node_however_busy_the_other_worker_is(
    cluster: Cluster, http: Http
) -> None:
    one, two, three = cluster.nodes.values()
    messages = [{"message": number} for number in range(60)]
    assert (await http.call("POST", f"{one.url}/v1/topics/t/messages:batch", json=messages)).status == 200

    async def take(node: Node, query: str) -> list[int]:
        answer = await http.call("GET", f"{node.url}/topic/t/consume?consumerID=c&{query}")
        assert answer.status == 200, answer.body
        return [message["message"] for message in answer.body["messages"]]

    async def pull(node: Node, attempt: int) -> list[int]:
        body = {"max": 3, "autoCommit": True, "worker": "puller", "attempt": f"{attempt}"}
        answer = await http.call("POST", f"{node.url}/v1/topics/t/consumers/c/pull", json=body)
        assert answer.status == 200, answer.body
        return [delivery["message"] for delivery in answer.body["deliveries"]]

    alone, named = await take(one, "batch=2&attempt=lost"), await take(one, "batch=2&worker=a&attempt=1")
    pulled = await pull(one, 1)
    busy = [await take(two, f"batch=1&worker=b&attempt={number}") for number in range(20)]
    busy += [await take(two, f"batch=1&attempt=other-{number}") for number in range(20)]
    assert await take(three, "batch=2&attempt=lost") == alone
    assert await take(two, "batch=2&worker=a&attempt=1") == named
    assert await pull(three, 1) == pulled
    following = await take(three, "batch=2&worker=a&attempt=2")
    late = await http.call("GET", f"{one.url}/topic/t/consume?consumerID=c&batch=9&worker=a&attempt=1")
    assert (late.status, late.body["code"]) == (409, "attempt_over")
    rest = await take(one, "batch=100")
    given = [*alone, *named, *pulled, *(number for batch in busy for number in batch), *following, *rest]
    assert sorted(given) == list(range(60))


class Repeating:
    """A publisher that repeats each message until it is answered, and one in five once more."""

    def __init__(self, http: Http, nodes: list[Node], name: str, *, counts: bool) -> None:
        self._http = http
        self._nodes = nodes
        self._name = name
        self._counts = counts
        self._rng = random.Random(name)
        self.offsets: dict[str, int] = {}
        self.replay_count = 0

    async def run(self, is_over: asyncio.Event) -> None:
        """Publish until it is over, and at least so many."""
        number = 0
        while number < MESSAGES or not is_over.is_set():
            number += 1
            payload = f"{self._name}-{number}"
            while True:
                answer = await self._try(payload, number)
                if answer is not None:
                    self._take(payload, answer)
                    if self._rng.random() > 0.2:
                        break
                await asyncio.sleep(0.02)

    async def _try(self, payload: str, number: int) -> Answer | None:
        body: dict[str, Any] = {"message": payload, "priority": "high"}
        headers = {}
        if self._counts:
            body["producer"] = {"id": self._name, "sequence": number}
        else:
            headers["Idempotency-Key"] = payload
        url = f"{self._rng.choice(self._nodes).url}/topic/t/publish"
        try:
            # A short patience, so that many an answer is lost.
            timeout = self._rng.choice((0.02, 2.0))
            answer = await self._http.call("POST", url, json=body, headers=headers, timeout=timeout)
        except aiohttp.ClientError, TimeoutError:
            return None
        assert answer.status in SEEN, answer
        return answer if answer.status == 200 else None

    def _take(self, payload: str, answer: Answer) -> None:
        offset = answer.body["offset"]
        assert self.offsets.setdefault(payload, offset) == offset
        self.replay_count += answer.body["duplicate"]


async def test_what_is_repeated_through_any_node_while_leaders_die_is_stored_once(cluster: Cluster, http: Http) -> None:
    nodes = list(cluster.nodes.values())
    publishers = [Repeating(http, nodes, f"p{n}", counts=n % 2 == 0) for n in range(PUBLISHERS)]
    is_over = asyncio.Event()
    tasks = [asyncio.create_task(publisher.run(is_over)) for publisher in publishers]
    for _ in range(LEADER_KILLS):
        leader = await cluster.leader()
        leader.kill()
        await cluster.leader()
        leader.start()
        await cluster.wait_ready()
    is_over.set()
    await asyncio.gather(*tasks)
    await cluster.converge()
    expected = {payload: offset for publisher in publishers for payload, offset in publisher.offsets.items()}
    for node in nodes:
        stored = await cluster.read_all(node, "t")
        assert len(stored) == len(expected), "a repeat was appended again"
        assert {message["message"]: message["offset"] for message in stored} == expected
    await cluster.compare_stores()
    replays = sum(publisher.replay_count for publisher in publishers)
    print(f"\n{len(expected)} messages, {replays} answers were repeats")
    assert replays > len(expected) / 10
