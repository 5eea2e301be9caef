"""The compact form, spoken with the code of docs/reference/formats.md; and JSON that is joined from stored bytes."""

import asyncio
import json
from base64 import b64decode
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import Raw

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.common.times import rfc3339
from falconq_cluster.server.broker.api.deliveries import Deliveries
from falconq_cluster.server.broker.api.publish import PublishBatch
from falconq_cluster.server.gateway.declarations import COMPACT
from falconq_cluster.server.gateway.parsing.compact import read_compact
from falconq_cluster.server.gateway.parsing.publish import read_publish
from falconq_cluster.server.gateway.rendering.answers import encode
from falconq_cluster.server.gateway.rendering.shapes import MessageAnswer
from falconq_cluster.server.gateway.routes.consuming.pull import DeliveryAnswer, LeaseAnswer
from falconq_cluster.server.machine.format.records import LENGTHS, NO_HEADERS, as_json, iter_records, pack_record
from tests.unit.server.gateway.real_broker import PULL, Http, Sent

GUIDE: dict[str, Any] = {}
exec(
    (Path(__file__).parents[4] / "docs/reference/formats.md").read_text().split("```")[1].removeprefix("python"), GUIDE
)

BATCH, ACK, CONSUME = (
    "/v1/topics/t/messages:batch",
    "/v1/topics/t/consumers/c/ack",
    "/topic/t/consume?consumerID=d&max=400",
)
REPLAY = "/v1/topics/t/messages?max=400"
SENDS, ACCEPTS = {"Content-Type": COMPACT}, {"Accept": COMPACT}
PAYLOADS = [bytes(range(256)), b"", b"\0", b'"%d"']
MIXED = b"".join(
    [
        pack_record(b'"100 %d"'),
        pack_record('{"a":\n"é"}'.encode()),
        pack_record(b"1", 'k"%é'),
        pack_record(b"null", None, b'{"h": "%b"}'),
        pack_record(b"\0\xff", "k", b'{"contentType":"image/png"}'),
        pack_record(b"[]"),
    ]
)


async def with_batch(body: bytes, query: str = "") -> tuple[Http, list[Any]]:
    http = Http()
    return http, (await http.ask(Sent("POST", BATCH + query, body, SENDS)))["results"]


async def taken(http: Http, method: str, path: str, body: Any = None) -> list[Any]:
    answer = await http.whole_answer(Sent(method, path, body, ACCEPTS), node=1)
    assert answer.content_type == COMPACT
    return list(GUIDE["unpack"](answer.body))


@pytest.mark.parametrize("asked", [("POST", PULL, {"max": 400}), ("GET", CONSUME), ("GET", REPLAY)])
async def test_bytes_come_out_as_they_went_in(asked: Any) -> None:
    http, results = await with_batch(GUIDE["pack"](PAYLOADS * 80), "?priority=high")
    expected = [(result["id"], "high", payload) for result, payload in zip(results, PAYLOADS * 80, strict=True)]
    assert [(name, priority, message) for name, priority, _, message in await taken(http, *asked)] == expected


async def test_leases_are_settled_by_the_ids_of_the_guide_and_a_dead_letter_stays_binary() -> None:
    http, _ = await with_batch(GUIDE["pack"](PAYLOADS))
    first, *others = [lease for _, _, lease, _ in await taken(http, "POST", PULL, {"max": 9})]
    assert await http.ask(Sent("POST", ACK, {"ack": others})) == {"ok": 3, "failed": []}
    assert [each["id"] for each in (await http.ask(Sent("POST", PULL, {"ack": others})))["failed"]] == others
    await http.ask(Sent("POST", ACK, {"reject": [{"id": first}]}))
    assert [message for *_, message in await taken(http, "GET", "/v1/topics/t.dead/messages")] == PAYLOADS[:1]


async def test_other_forms_show_a_binary_message_like_one_with_a_raw_body() -> None:
    http, results = await with_batch(GUIDE["pack"](PAYLOADS))
    delayed = f"/v1/topics/t/messages/{results[3]['id']}"
    await http.ask(Sent("PATCH", delayed, {"delayMs": 60_000}))
    for path in (REPLAY, CONSUME):
        shown = [*(await http.ask(Sent("GET", path)))["messages"], await http.ask(Sent("GET", delayed))]
        assert [b64decode(each["message"]) for each in shown] == PAYLOADS
        assert shown[0]["headers"] == {"contentType": "application/octet-stream", "encoding": "base64"}
    assert (await http.whole_answer(Sent("POST", PULL, {}, {"Accept": "application/octet-stream"}))).body == PAYLOADS[0]


def declared(each: Any, *, shows_lease: bool) -> MessageAnswer:
    """Builds the struct that the OpenAPI document declares for a message."""
    fields: Any = each.id, Raw(each.message), each.priority, int(each.priority == "high"), each.offset, each.partition
    fields += rfc3339(each.timestamp_ms), Raw(each.headers or b"null"), each.partition_key, each.delivery_count
    lease = each.lease_id and LeaseAnswer(each.lease_id, rfc3339(each.expires_ms))
    return DeliveryAnswer(*fields, lease) if shows_lease else MessageAnswer(*fields)


@pytest.mark.parametrize(
    "sent", [Sent("POST", PULL, {"max": 9}), Sent("POST", PULL, {"max": 9, "autoCommit": True}), Sent("GET", CONSUME)]
)
async def test_json_that_is_joined_from_stored_bytes_is_that_of_its_declared_shape(sent: Sent) -> None:
    http, _ = await with_batch(MIXED)
    await http.ask(Sent("POST", f"{BATCH}?priority=1", MIXED, SENDS))
    answer = await http.whole_answer(sent)
    about = answer.about
    assert isinstance(about, Deliveries)
    is_pull = sent.method == "POST"
    shown = [declared(message, shows_lease=is_pull) for message in about.messages]
    assert len(shown) == len(json.loads(answer.body)["deliveries" if is_pull else "messages"]) >= 9
    assert encode(shown).rstrip() in answer.body


async def test_a_repeat_with_its_key_stores_nothing_and_keys_choose_partitions_as_in_json() -> None:
    http = Http()
    await http.ask(Sent("PUT", "/v1/topics/t", {"partitions": 5}))
    sent = Sent("POST", BATCH, b"".join(pack_record(b"\0", key) for key in "abcdef"), SENDS | {"Idempotency-Key": "k"})
    first, again = (await http.ask(sent))["results"], (await http.ask(sent, node=1))["results"]
    assert again == [each | {"duplicate": True} for each in first]
    in_json = await http.ask(Sent("POST", BATCH, [{"message": 1, "partitionKey": key} for key in "abcdef"]))
    assert [each["partitionID"] for each in first] == [each["partitionID"] for each in in_json["results"]]


@pytest.mark.parametrize("query", ["", "?atomic=true"])
@pytest.mark.parametrize("is_vector_first", [False, True])
async def test_a_batch_is_the_same_whether_it_is_read_at_once_or_one_by_one(query: str, is_vector_first: bool) -> None:
    http = Http()
    await http.ask(Sent("PUT", "/v1/topics/t", {"partitions": 3}))
    beside: list[dict[str, Any]] = [{}, {"headers": {}}, {"headers": {"a": "b"}}]
    plain = [{"message": n, "priority": n % 2, "partitionKey": f"k{n % 5}", **beside[n % 3]} for n in range(20)]
    bodies = [plain, [each | {"ttlMs": None} for each in plain]][:: 1 if is_vector_first else -1]
    first, again = [await http.whole_answer(Sent("POST", BATCH + query, b, {"Idempotency-Key": "k"})) for b in bodies]
    results = json.loads(first.body)["results"]
    assert json.loads(again.body)["results"] == [each | {"duplicate": True} for each in results]
    assert again.headers["Idempotency-Replayed"] == "true"
    short = await http.ask(Sent("POST", BATCH + query, plain, {"Prefer": "return=minimal"}))
    stored = {each["id"]: each for each in (await http.ask(Sent("GET", CONSUME)))["messages"]}
    assert ([stored[each["id"]]["message"] for each in results], short["count"]) == (list(range(20)), 20)
    for each in results + short["ranges"]:
        assert all(stored[each["id"]][name] == each[name] for name in ("partitionID", "offset", "priority"))


WRONG = {
    "lengths cut": (b"\1\0", "body"),
    "message cut": (pack_record(b"12")[:-1], "body"),
    "headers cut": (pack_record(b"1", None, b"{}")[:-1], "body"),
    "too many": (pack_record(b"1") * 10_000, "body"),
    "empty": (pack_record(b""), "message"),
    "forges a field": (pack_record(b'1,"offset":7'), "message"),
    "JSON only together": (pack_record(b"[1") + pack_record(b"2]"), "message"),
    "space before": (pack_record(b' "a"'), "message"),
    "space after": (pack_record(b"1 "), "message"),
    "not UTF-8": (pack_record(b'"\xff"'), "message"),
    "deep": (pack_record(b"[" * 200 + b"]" * 200), "message"),
    "deeper than the stack": (pack_record(b"[" * 90_000 + b"]" * 90_000), "message"),
    "empty key": (pack_record(b"1", ""), "partitionKey"),
    "key not UTF-8": (LENGTHS.pack(1, 1, NO_HEADERS) + b"1\xff", "partitionKey"),
    "null headers": (pack_record(b"1", None, b"null"), "headers"),
    "two objects": (pack_record(b"1", None, b"{},{}"), "headers"),
    "number in headers": (pack_record(b"1", None, b'{"a":1}'), "headers"),
    "headers not UTF-8": (pack_record(b"1", None, b'{"a":"\xff"}'), "headers"),
}


@pytest.mark.parametrize("name", WRONG)
async def test_one_wrong_record_refuses_the_batch(name: str) -> None:
    http, (record, field) = Http(), WRONG[name]
    error = await http.refusal(Sent("POST", BATCH, pack_record(b"1") + record, SENDS))
    assert (error.code.code, error.details["field"]) == ("bad_request", field)
    assert await http.ask(Sent("GET", REPLAY)) == "topic_not_found"


async def test_too_many_headers_are_refused_before_they_are_decoded() -> None:
    unreadable = b"{" + b'"a":"b",' * 100 + b"}"
    error = await Http().refusal(Sent("POST", BATCH, pack_record(b"1", None, unreadable), SENDS))
    assert "100 names" in error.message


async def test_what_does_not_go_with_the_form_is_refused() -> None:
    http, one = Http(), pack_record(b"1")
    assert await http.ask(Sent("POST", BATCH, b"", SENDS)) == "bad_request"
    assert await http.ask(Sent("POST", f"{BATCH}?atomic=true", one * 1001, SENDS)) == "bad_request"
    assert await http.ask(Sent("POST", f"{BATCH}?priority=none", one, SENDS)) == "unknown_priority"
    assert await http.ask(Sent("POST", f"{BATCH}?priority=high", [{"message": 1}])) == "bad_request"


@given(st.dictionaries(st.integers(0, len(MIXED) - 1), st.integers(0, 255), max_size=2))
def test_damaged_records_are_refused_or_could_have_been_published_as_json(damage: dict[int, int]) -> None:
    body = bytes(damage.get(place, byte) for place, byte in enumerate(MIXED))
    try:
        messages = PublishBatch("t")
        asyncio.run(read_compact(messages, body, None, count_max=9, depth_max=8))
    except FalconQError:
        return
    assert b"".join(messages.records) == body
    for record in map(as_json, iter_records(body)):
        read_publish(b'{"message":%b,"headers":%b}' % (record.message, record.headers or b"null"), depth_max=8)
