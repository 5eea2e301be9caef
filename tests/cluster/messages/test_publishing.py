"""Batches and delayed messages keep their promises while leaders die."""

import asyncio
import json
import random
from base64 import b64decode
from collections.abc import Callable
from typing import Any

import aiohttp
from cloudevents.core.bindings.http import HTTPMessage, from_binary_event, to_binary_event, to_structured_event
from cloudevents.core.v1.event import CloudEvent

from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.processes import Node
from tests.cluster.support.waiting import DEADLINE_SECONDS, until

EVENTS: list[tuple[str, Any]] = [
    ("application/json", {"order": 17}),
    ("text/plain", "hello"),
    ("application/octet-stream", b"\x00\xff"),
]


async def read_partitions(cluster: Cluster, node: Node, count: int) -> list[dict[str, Any]]:
    """All messages of topic t."""
    messages: list[dict[str, Any]] = []
    for partition in range(count):
        offset = 0
        while True:
            page = await cluster.http.get(node, "/topic/t/peek", offset=offset, batch=1000, partitionID=partition)
            assert page.status == 200, page
            if not page.body["messages"]:
                break
            messages += page.body["messages"]
            offset = page.body["nextOffset"]
    return messages


async def test_events_of_the_official_sdk_are_taken_once_in_every_mode_and_made_again_by_it(
    cluster: Cluster, http: Http
) -> None:
    nodes = list(cluster.nodes.values())
    made = [
        CloudEvent({"id": f"{n}", "source": "/sdk", "type": "test", "datacontenttype": kind, "n": f"{n}"}, data)
        for n, (kind, data) in enumerate(EVENTS)
    ]
    for event in made:
        for node, message in zip(nodes, (to_binary_event(event), to_structured_event(event)), strict=False):
            url = f"{node.url}/v1/topics/events/messages"
            answer = await http.call("POST", url, data=message.body, headers=message.headers)
            is_repeat = message.headers["content-type"] == "application/cloudevents+json"
            assert (answer.status, answer.body["duplicate"]) == (200 if is_repeat else 201, is_repeat), answer
    await cluster.converge()
    for node in nodes:
        messages = await cluster.read_all(node, "events")
        assert len(messages) == len(made)
        for stored, event in zip(messages, made, strict=True):
            headers = stored["headers"]
            if headers.get("encoding") == "base64":
                body = b64decode(stored["message"])
            elif headers["contentType"].startswith("text/"):
                body = stored["message"].encode()
            else:
                body = json.dumps(stored["message"]).encode()
            sent = {name: value for name, value in headers.items() if name.startswith("ce-")}
            again = from_binary_event(HTTPMessage(sent | {"content-type": headers["contentType"]}, body))
            assert again.get_data() == event.get_data()
            assert again.get_attributes() == event.get_attributes()


async def test_events_of_the_sdk_are_delayed_bounded_and_appended_as_a_whole(cluster: Cluster, http: Http) -> None:
    nodes = list(cluster.nodes.values())
    made = [
        CloudEvent(
            {"id": f"{n}", "source": "/sdk", "type": "test", "falconqdelayms": 1_000, "falconqttlms": "1"}, {"n": n}
        )
        for n in range(3)
    ]
    sent = to_binary_event(CloudEvent({"id": "9", "source": "/sdk", "type": "test", "falconqdelayms": "500"}, b"late"))
    answer = await http.call("POST", f"{nodes[0].url}/v1/topics/late/messages", data=sent.body, headers=sent.headers)
    assert (answer.status, answer.body["offset"]) == (201, None), answer
    batch = b"[" + b",".join(to_structured_event(event).body for event in made) + b"]"
    headers = {"Content-Type": "application/cloudevents-batch+json"}
    results = []
    for node in nodes:
        url = f"{node.url}/v1/topics/late/messages:batch?atomic=true"
        answer = await http.call("POST", url, data=batch, headers=headers)
        assert answer.status == 200, answer
        results.append(answer.body["results"])
    first = results[0]
    assert all(result["offset"] is None and result["dueAt"] > result["timestamp"] for result in first)
    assert results[1:] == [[result | {"duplicate": True} for result in first]] * 2
    changed = batch.replace(b"falconqttlms", b"falconqotherms")
    answer = await http.call(
        "POST", f"{nodes[1].url}/v1/topics/late/messages:batch?atomic=true", data=changed, headers=headers
    )
    assert (answer.status, answer.body["code"]) == (422, "key_reused"), answer

    async def all_due() -> list[dict[str, Any]] | None:
        found = await cluster.read_all(nodes[2], "late")
        return found if len(found) == len(made) + 1 else None

    stored = await until("all events are due", all_due)
    assert [message["headers"]["ce-id"] for message in stored] == ["9", "0", "1", "2"]
    poll = await cluster.http.get(nodes[1], "/topic/late/consume", consumerID="c", batch=10, waitMs=1_000)
    assert [message["headers"]["ce-id"] for message in poll.body["messages"]] == ["9"], "the others were given too late"


async def test_delayed_messages_outlive_their_leader_and_every_node_and_come_once(
    make_cluster: Callable[..., Cluster], http: Http
) -> None:
    cluster = make_cluster()
    cluster.start()
    await cluster.wait_ready()
    nodes = list(cluster.nodes.values())
    published: dict[str, dict[str, Any]] = {}
    for number in range(60):
        body = {"message": number, "delayMs": 3_000 + 50 * number, "priority": number % 2}
        url = f"{nodes[number % 3].url}/v1/topics/t/messages"
        answer = await http.call("POST", url, json=body, headers={"Idempotency-Key": f"{number}"})
        assert answer.status == 201, answer
        published[answer.body["id"]] = answer.body
    # The leader falls before anything is due, and then all nodes at once while some are.
    leader = await cluster.leader()
    leader.kill()
    await cluster.leader()
    leader.start()
    await cluster.wait_ready()
    for node in nodes:
        node.kill()
    for node in nodes:
        node.start()
    await cluster.wait_ready()
    found: dict[str, dict[str, Any]] = {}
    async with asyncio.timeout(DEADLINE_SECONDS):
        while len(found) < len(published):
            poll = await cluster.http.get(
                random.choice(nodes), "/topic/t/consume", consumerID="c", batch=10, waitMs=2_000
            )
            assert poll.status == 200, poll
            for message in poll.body["messages"]:
                assert message["id"] not in found, "a delayed message came twice"
                found[message["id"]] = message
                assert message["timestamp"] >= published[message["id"]]["dueAt"], "a message was early"
    in_order = sorted(found.values(), key=lambda message: message["offset"])
    assert [message["offset"] for message in in_order] == list(range(len(published)))
    assert [message["message"] for message in in_order] == sorted(message["message"] for message in in_order)
    await cluster.converge()
    await cluster.compare_stores()


BATCHES = 60
BATCH_SIZE = 20


async def test_an_atomic_batch_is_there_wholly_or_not_at_all_while_leaders_die(
    make_cluster: Callable[..., Cluster], http: Http
) -> None:
    cluster = make_cluster()
    cluster.start()
    await cluster.wait_ready()
    nodes = list(cluster.nodes.values())
    made = await http.call("PUT", f"{nodes[0].url}/v1/topics/t", json={"partitions": 3})
    assert made.status == 201
    is_over = asyncio.Event()
    answered: dict[int, list[dict[str, Any]]] = {}
    tries: set[int] = set()

    async def publish(first: int) -> None:
        number = first
        while number < BATCHES or not is_over.is_set():
            tries.add(number)
            body = [{"message": f"{number}.{place}", "priority": place % 2} for place in range(BATCH_SIZE)]
            # A third of them is never repeated: what it was is not known, but it is all or nothing.
            headers = {} if number % 3 == 0 else {"Idempotency-Key": f"batch-{number}"}
            for node in nodes * 20:
                url = f"{node.url}/v1/topics/t/messages:batch?atomic=true"
                try:
                    answer = await http.call("POST", url, json=body, headers=headers, timeout=1.0)
                except aiohttp.ClientError, TimeoutError:
                    answer = None
                if answer is not None and answer.status == 200:
                    answered[number] = answer.body["results"]
                if not headers or number in answered:
                    break
                await asyncio.sleep(0.02)
            number += 4

    tasks = [asyncio.create_task(publish(first)) for first in range(4)]
    for _ in range(2):
        leader = await cluster.leader()
        leader.kill()
        await cluster.leader()
        leader.start()
        await cluster.wait_ready()
    is_over.set()
    await asyncio.gather(*tasks)
    await cluster.converge()
    for node in nodes:
        stored: dict[str, dict[str, Any]] = {}
        for message in await read_partitions(cluster, node, 3):
            assert stored.setdefault(message["message"], message) is message, "a batch was appended twice"
        for number in tries:
            places = [f"{number}.{place}" in stored for place in range(BATCH_SIZE)]
            assert all(places) or not any(places), f"batch {number} is there in part"
        for number, results in answered.items():
            for place, result in enumerate(results):
                found = stored[f"{number}.{place}"]
                assert [found[name] for name in ("id", "offset", "partitionID", "priority")] == [
                    result[name] for name in ("id", "offset", "partitionID", "priority")
                ]
    await cluster.compare_stores()
    assert len(answered) > BATCHES / 2
