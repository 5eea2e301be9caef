"""Publish bodies as people save and write them, and the forms of response that they ask for."""

import codecs
import json
from pathlib import Path
from typing import Any

import pytest

from falconq_cluster.server.gateway.declarations import COMPACT
from falconq_cluster.server.machine.format.records import pack_record
from tests.publishing import LENIENT, SentMessage
from tests.unit.server.gateway.rig import Rig

PATH = "/v1/topics/t/messages"
BATCH = f"{PATH}:batch"
JSON, NDJSON = "application/json", "application/x-ndjson"
ALARM = '{"message": "Zoë", "priority": "high"}'
EVENT = '{"specversion": "1.0", "id": "1", "source": "/a", "type": "b", "data": "Zoë", "falconqpriority": "high"}'
TRACE = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


async def post(rig: Rig, path: str, body: Any, headers: Any = ()) -> tuple[int, Any]:
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    sent = (
        [*({"Content-Type": JSON} | headers).items()]
        if isinstance(headers, dict)
        else [("Content-Type", JSON), *headers]
    )
    async with rig.session.post(rig.url + path, data=data, headers=sent) as response:
        return response.status, await response.json()


def stored(rig: Rig) -> list[Any]:
    return rig.service.cluster.lead.engine.views().peek("t", partition=0, offset=0, count=100)


@pytest.mark.parametrize(
    ("path", "content_type", "text"),
    [
        ("/topic/t/publish", JSON, ALARM),
        (PATH, JSON, ALARM),
        (PATH, "application/cloudevents+json", EVENT),
        (BATCH, JSON, f"[{ALARM}]"),
        (BATCH, NDJSON, f"{ALARM}\r\n"),
        (BATCH, "application/jsonl", f"{ALARM}\r\n"),
        (BATCH, "application/cloudevents-batch+json", f"[{EVENT}]"),
    ],
)
async def test_a_body_is_utf_8_with_or_without_a_byte_order_mark(rig: Rig, path: str, content_type: str, text: str):
    status, problem = await post(rig, path, text.encode("utf-16"), {"Content-Type": content_type})
    assert (status, "save it as UTF-8" in problem["detail"]) == (400, True)
    await post(rig, path, text.encode("utf-8-sig"), {"Content-Type": content_type})
    assert [(each.message.decode(), each.level) for each in stored(rig)] == [('"Zoë"', 1)]


async def test_marked_json_that_curl_sends_as_a_form_is_refused(rig: Rig):
    status, _ = await post(rig, PATH, ALARM.encode("utf-8-sig"), {"Content-Type": "application/x-www-form-urlencoded"})
    assert status == 415


async def test_the_saved_example_files_are_stored_whole(rig: Rig):
    message, lines, spellings = (
        (Path(__file__).parents[3] / "inputs" / name).read_bytes()
        for name in ("message-bom.json", "batch-bom.ndjson", "batch-spellings.json")
    )
    assert (await post(rig, PATH, message, {"Content-Type": "application/x-www-form-urlencoded"}))[0] == 415
    status, published = await post(rig, PATH, message)
    assert (status, published["priority"], published["level"]) == (201, "high", 1)
    await post(rig, BATCH, lines, {"Content-Type": NDJSON})
    assert [json.loads(each.message) for each in stored(rig)] == ["alarm", "first", "second"]
    # The rig's clock is in 2023, and a delay can be at most a year.
    results = (await post(rig, BATCH, spellings.replace(b"2026", b"2024")))[1]["results"]
    assert [each["priority"] for each in results] == ["low", "low", "low", "high"]


async def test_a_raw_body_keeps_its_byte_order_mark(rig: Rig):
    await post(rig, PATH, codecs.BOM_UTF8 + b"a", {"Content-Type": "text/plain"})
    assert json.loads(stored(rig)[0].message) == "\ufeffa"


async def test_common_spellings_of_numbers_times_and_priorities_are_accepted(rig: Rig):
    body = b"""[{"message": [1.0, 6e5], "ttlMs": 600000.0, "partitionID": 0.0},
     {"message": 2, "dueAt": "2024-01-31 12:00:00+00:00"},
     {"message": 3, "dueAt": "2024-01-31T12:00:00+0100"},
     {"message": 4, "priority": "HIGH", "producer": {"id": "p", "sequence": 1.0}},
     {"message": 5, "ttlMs": 1.5}, {"message": 6, "ttlMs": 1e400}]"""
    results = (await post(rig, BATCH, body, LENIENT))[1]["results"]
    assert [(each.get("priority"), each.get("dueAt")) for each in results[:4]] == [
        ("low", None),
        ("low", "2024-01-31T12:00:00.000Z"),
        ("low", "2024-01-31T11:00:00.000Z"),
        ("high", None),
    ]
    assert [each["details"] for each in results[4:]] == [{"field": "ttlMs"}] * 2
    assert rig.service.requests[0] == SentMessage(topic="t", message=b"[1.0, 6e5]", ttl_ms=600_000, partition=0)


async def test_a_priority_in_another_case_is_refused_if_it_is_ambiguous(rig: Rig):
    rig.service.add_topic("t", levels=("ab", "AB"))
    assert (await post(rig, PATH, {"message": 1, "priority": "AB"}))[1]["priority"] == "AB"
    assert (await post(rig, PATH, {"message": 1, "priority": "Ab"}))[1]["code"] == "unknown_priority"


LONG_STATE = ",".join(f"v{number}={'x' * 97}" for number in range(9))


@pytest.mark.parametrize("path", [PATH, BATCH])
@pytest.mark.parametrize(
    ("parent", "states", "own", "expected"),
    [
        (TRACE, ["a=1", 'b="2"'], None, {"traceparent": TRACE, "tracestate": 'a=1,b="2"'}),
        (TRACE, ["a=1"], {"x": "y"}, {"traceparent": TRACE, "tracestate": "a=1", "x": "y"}),
        (TRACE, ["a=1"], {"tracestate": "own"}, {"traceparent": TRACE, "tracestate": "own"}),
        (TRACE, ["a=1"], {"traceparent": "own"}, {"traceparent": "own"}),
        (TRACE, [LONG_STATE], None, {"traceparent": TRACE, "tracestate": LONG_STATE[:504]}),
        ("invalid", ["a=1"], None, {}),
    ],
)
async def test_the_trace_state_is_stored_with_its_parent(rig: Rig, path, parent, states, own, expected):
    message = {"message": 1, "headers": own}
    headers = [("Idempotency-Key", "k"), ("traceparent", parent)]
    await post(rig, path, message if path == PATH else [message], headers + [("tracestate", each) for each in states])
    assert (await post(rig, path, message if path == PATH else [message], headers))[0] == 200
    assert [json.loads(each.headers or b"{}") for each in stored(rig)] == [expected]


@pytest.mark.parametrize("query", ["", "?atomic=true"])
@pytest.mark.parametrize(
    ("fields", "headers"),
    [
        ({}, {"Prefer": "respond-async, return=minimal"}),
        ({}, {"Idempotency-Key": "k"}),
        ({}, {"traceparent": TRACE}),
        ({"partitionID": 0}, {}),
        ({"ttlMs": 9000}, {"Idempotency-Key": "k"}),
        ({"priority": None}, {}),
    ],
)
async def test_a_minimal_response_has_ranges_for_every_kind_of_batch(rig: Rig, query, fields, headers):
    body = [{"message": 1}, {"message": 2}, {"message": 3} | fields]
    _, response = await post(rig, BATCH + query, body, {"Prefer": "return=minimal"} | headers)
    offsets = [each["offset"] + number for each in response["ranges"] for number in range(each["count"])]
    assert (response["count"], offsets) == (3, [0, 1, 2])


async def test_refused_delayed_and_duplicate_messages_get_full_results(rig: Rig):
    headers = {"Prefer": "return=minimal", "Idempotency-Key": "k"}
    await post(rig, BATCH, [{"message": 1}], headers)
    assert (await post(rig, BATCH, [{"message": 1}], headers))[1]["results"][0]["duplicate"]
    for fields in ({"delayMs": 5}, {"priority": "none"}):
        preferences = {"Prefer": "return=minimal, handling=lenient"}
        _, response = await post(rig, BATCH, [{"message": 1}, {"message": 2} | fields], preferences)
        assert len(response["results"]) == 2


async def test_json_publishes_of_every_shape_need_no_handler(rig: Rig, monkeypatch: pytest.MonkeyPatch):
    if rig.gateway._has_lane:
        monkeypatch.setattr(rig.service, "publish", None)
    headers = {"Idempotency-Key": "k", "traceparent": TRACE, "tracestate": "a=1", "X-Request-Id": "1"}
    assert (await post(rig, PATH, {"message": 1, "headers": {"a": "b"}, "delayMs": 5}, headers))[0] == 201


async def test_compact_records_are_stored_without_the_trace_context(rig: Rig):
    await post(rig, BATCH, pack_record(b"1"), {"Content-Type": COMPACT, "traceparent": TRACE})
    assert [each.headers for each in stored(rig)] == [None]
