"""Dead letters and consumers on real nodes, while their leader is killed."""

import asyncio
import random
from typing import Any

import aiohttp

from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.lease_workers import Queue, Troubled
from tests.cluster.support.processes import Node
from tests.cluster.support.waiting import until

MESSAGES = 300
KILLS = 1
WORKERS = 6


async def stored(http: Http, node: Node, topic: str) -> list[dict[str, Any]]:
    """All messages of the topic, in the order of their offsets."""
    found: list[dict[str, Any]] = []
    while True:
        answer = await http.get(node, f"/topic/{topic}/peek", batch=1000, offset=len(found), consistency="linearizable")
        assert answer.status == 200, answer
        if not answer.body["messages"]:
            return found
        found += answer.body["messages"]


async def work(queue: Queue, nodes: list[Node], rng: random.Random, is_over: asyncio.Event, acked: set[int]) -> None:
    """Ack a third of the messages, reject a third, give back or forget the others, until it is over."""
    while not is_over.is_set():
        try:
            for delivery in await queue.pull(rng.choice(nodes), max=rng.randint(1, 8), waitMs=300):
                number, lease = delivery["message"], delivery["lease"]["id"]
                body: dict[str, Any] = {"ack": [lease]}
                if number % 3 == 0:
                    acked.add(number)
                elif number % 3 == 1:
                    body = {"reject": [{"id": lease, "reason": f"r{number}"}]}
                elif rng.random() < 0.7:
                    body = {"nack": [{"id": lease}]}
                else:
                    continue
                await queue.post(rng.choice(nodes), "ack", body)
        except aiohttp.ClientError, TimeoutError, Troubled:
            # A node that was killed, or said that it has no leader: what was leased comes again.
            await asyncio.sleep(0.05)


async def kill_leader(cluster: Cluster) -> None:
    leader = await cluster.leader()
    leader.kill()
    await cluster.leader()
    cluster.start(leader.name)
    await cluster.wait_ready()


async def left(cluster: Cluster, http: Http) -> int:
    """Messages that the consumer was not given, or has in hand."""
    shown = await http.get(await cluster.leader(), "/v1/topics/jobs/consumers/c")
    body = shown.body
    return sum(body["lag"].values()) + body["inFlight"] + body["returned"] if shown.status == 200 else MESSAGES


def check_dead(dead: list[dict[str, Any]], acked: set[int]) -> None:
    numbers = [letter["message"] for letter in dead]
    assert len(set(numbers)) == len(numbers)
    assert set(numbers) | acked == set(range(MESSAGES))
    assert {n for n in numbers if n % 3} == {n for n in range(MESSAGES) if n % 3}
    for letter in dead:
        number, reason = letter["message"], letter["headers"]["falconq-dead-reason"]
        assert (letter["priority"], letter["partitionKey"]) == (("low", "high")[number % 2], f"k{number}")
        assert reason == "maxDeliveries" or (number % 3, reason) == (1, f"r{number}")


async def test_what_is_rejected_or_fails_too_often_moves_once_while_leaders_die_and_comes_back(
    cluster: Cluster, http: Http
) -> None:
    nodes = list(cluster.nodes.values())
    made = await http.call("PUT", f"{nodes[0].url}/v1/topics/jobs", json={"maxDeliveries": 2})
    assert made.status == 201, made
    batch = [{"message": n, "priority": n % 2, "partitionKey": f"k{n}"} for n in range(MESSAGES)]
    published = await http.call("POST", f"{nodes[1].url}/v1/topics/jobs/messages:batch", json=batch)
    assert published.status == 200, published
    is_over, acked, queue = asyncio.Event(), set[int](), Queue(http)
    workers = [
        asyncio.create_task(work(queue, nodes, random.Random(number), is_over, acked)) for number in range(WORKERS)
    ]
    for kill in range(KILLS + 1):

        async def are_done(most: int = MESSAGES * (KILLS - kill) // (KILLS + 1)) -> bool:
            return await left(cluster, http) <= most

        await until("a part of the messages is done", are_done)
        await kill_leader(cluster)
    is_over.set()
    await asyncio.gather(*workers)
    dead = await stored(http, nodes[0], "jobs.dead")
    check_dead(dead, acked)

    answer = await http.call("POST", f"{nodes[1].url}/v1/topics/jobs/dead-letters:redrive")
    assert (answer.status, answer.body["count"]) == (200, len(dead))
    await kill_leader(cluster)

    async def all_are_back() -> bool:
        return await left(cluster, http) == len(dead)

    await until("all dead letters are back", all_are_back)
    again = await http.call("POST", f"{nodes[1].url}/v1/topics/jobs/dead-letters:redrive")
    assert (again.status, again.body["count"]) == (200, 0)
    assert await stored(http, nodes[1], "jobs.dead") == []
    everything = await stored(http, nodes[0], "jobs")
    assert len(everything) == MESSAGES
    job_ids = {each["message"]: each["id"] for each in everything}
    back = await queue.pull(nodes[2], max=400)
    assert sorted(message["message"] for message in back) == sorted(letter["message"] for letter in dead)
    for message in back:
        assert message["priority"] == ("low", "high")[message["message"] % 2]
        assert message["headers"] == {"falconq-dead-consumer": "c", "falconq-job-id": job_ids[message["message"]]}
