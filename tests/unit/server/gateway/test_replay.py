"""Replay over HTTP: what is asked of the broker, in which form pages come, what is refused."""

import json
from typing import Any

import pytest

from falconq_cluster.server.broker.api.reading import ReplayRequest
from falconq_cluster.server.gateway.routes.replay import read_from
from tests.unit.server.gateway.observed_broker import BODY
from tests.unit.server.gateway.rig import Rig

PATH = "/v1/topics/orders/messages"


async def ask(rig: Rig, query: str = "", method: str = "GET", **headers: str) -> tuple[int, bytes, Any]:
    sent = {name.replace("_", "-"): value for name, value in headers.items()}
    async with rig.session.request(method, f"{rig.url}{PATH}{query}", headers=sent) as response:
        return response.status, await response.read(), response.headers


async def test_a_page_is_asked_for_and_shown(rig: Rig) -> None:
    rig.service.add_topic("orders", partitions=2)
    for _ in range(5):
        await rig.session.post(rig.url + PATH, json={"message": 1, "partitionID": 1})
    rig.service.requests.clear()
    query = "?from=offset:3&max=7&partitionID=1&consistency=linearizable"
    status, body, headers = await ask(rig, query, FalconQ_Min_Index="5")
    assert status == 200
    shown = json.loads(body)
    assert (shown["topic"], shown["partitionID"], shown["count"], shown["nextOffset"]) == ("orders", 1, 2, 5)
    assert shown["messages"][0]["offset"] == 3
    assert (headers["FalconQ-Index"], "Link" in headers) == (str(rig.service.index), False)
    assert rig.service.requests == [ReplayRequest(topic="orders", partition=1, offset=3, at_ms=None, limit=7)]
    assert (rig.service.waited_for, rig.service.confirmed_count) == ([5], 1)


async def test_without_parameters_it_begins_at_the_oldest_of_the_only_partition(rig: Rig) -> None:
    assert (await ask(rig))[0] == 200
    assert rig.service.requests == [ReplayRequest(topic="orders", partition=None, offset=None, at_ms=None, limit=100)]
    status, body, _ = await ask(rig, method="HEAD")
    assert (status, body) == (200, b"")


async def test_a_page_with_more_behind_it_names_the_next_one(rig: Rig) -> None:
    rig.service.add_topic("orders", partitions=3)
    for _ in range(2):
        await rig.session.post(rig.url + PATH, json={"message": 1, "partitionID": 2})
    _, _, headers = await ask(rig, "?max=1&partitionID=2&consistency=linearizable")
    following = "/v1/topics/orders/messages?from=retained:1&max=1&partitionID=2&consistency=linearizable"
    assert headers["Link"] == f'<{following}>; rel="next"'
    status, _, _ = await ask(rig, following.partition("messages")[2])
    assert status == 200


async def test_lines_are_the_same_messages_one_a_line(rig: Rig) -> None:
    # A message is kept byte for byte, and may have line breaks between its tokens.
    for message in (BODY, b'{\r\n "a":\n"b\\n"}', BODY, BODY):
        rig.service.store(message)
    _, body, _ = await ask(rig, "?max=3")
    status, lines, headers = await ask(rig, "?max=3", Accept="application/x-ndjson")
    assert (status, headers["Content-Type"]) == (200, "application/x-ndjson")
    assert [json.loads(line) for line in lines.splitlines()] == json.loads(body)["messages"]
    assert lines.endswith(b"\n")
    assert lines.count(b"\n") == 3
    assert headers["Link"].startswith("</v1/topics/orders/messages?from=retained:7&max=3>")


async def test_a_removed_offset_is_410_with_the_lowest_offset(rig: Rig) -> None:
    rig.service.store()
    status, body, _ = await ask(rig, "?from=offset:3")
    problem = json.loads(body)
    assert (status, problem["code"], problem["details"]["firstOffset"]) == (410, "offset_gone", 4)


@pytest.mark.parametrize(
    ("query", "field"),
    [
        ("?from=3", "from"),
        ("?from=offset:", "from"),
        ("?from=offset:-1", "from"),
        ("?from=offset:99999999999999999999", "from"),
        ("?from=time:yesterday", "from"),
        ("?from=time:2026-13-01T00:00:00Z", "from"),
        ("?max=0", "max"),
        ("?max=1001", "max"),
        ("?partitionID=x", "partitionID"),
        ("?offset=3", "offset"),
        ("?from=offset:1&from=offset:2", "from"),
        ("?consistency=strong", "consistency"),
    ],
)
async def test_a_wrong_parameter_is_refused_with_its_name(rig: Rig, query: str, field: str) -> None:
    status, body, _ = await ask(rig, query)
    assert (status, json.loads(body)["details"]["field"]) == (400, field)
    assert rig.service.requests == []


def test_from_is_an_offset_or_a_time() -> None:
    assert read_from(None) == (None, None)
    assert read_from("offset:12") == (12, None)
    assert read_from("time:1970-01-01T00:00:01.5Z") == (None, 1500)
    assert read_from("time:1970-01-01T01:00:00 01:00") == (None, 0)
