"""A POST to a topic's stream takes JSON as other programs send it."""

import gzip
import json
import tracemalloc
from base64 import b64encode
from typing import Any, NamedTuple

import pytest

from falconq_cluster.server.gateway.declarations import NDJSON
from falconq_cluster.server.gateway.parsing.stream_offsets import read_offset
from falconq_cluster.server.gateway.routes.stream.appending import MESSAGES_MAX
from tests.unit.server.gateway.real_broker import Http, Sent
from tests.unit.server.gateway.rig import Rig, running_gateway
from tests.unit.server.gateway.token_requests import SECRET, asked

PATH = "/v1/topics/orders/stream"
JSON, FORM = "application/json", "application/x-www-form-urlencoded"
GZIP = {"Content-Encoding": "gzip"}


class Reply(NamedTuple):
    status: int
    headers: Any
    detail: str


async def post(rig: Rig, body: bytes, headers: dict[str, str] | None = None, query: str = "") -> Reply:
    sent = {"Content-Type": JSON} | (headers or {})
    async with rig.session.post(rig.url + PATH + query, data=body, headers=sent) as response:
        text = await response.read()
        return Reply(response.status, response.headers, json.loads(text)["detail"] if text else "")


def basic(credentials: str) -> dict[str, str]:
    return {"Authorization": f"Basic {b64encode(credentials.encode()).decode()}"}


@pytest.mark.parametrize("is_compressed", [False, True])
@pytest.mark.parametrize(
    ("content_type", "body", "messages"),
    [
        (JSON, b' {\n "message": 1.50,\r\n "\\u00e4": "\xc3\xa4"}\n', None),
        ("application/vnd.api+json", b'{"a":1}', None),
        ("text/plain;charset=UTF-8", b'{"a":1}', None),
        (FORM, b'{"a":1}', None),
        (JSON, b' "text"\n', [b'"text"']),
        (JSON, b'\xef\xbb\xbf[{"a": 1}, [2, 3], null]', [b'{"a": 1}', b"[2, 3]", b"null"]),
        (NDJSON, b'[1, 2]\r\n\n {"a": 1}\n', [b"[1, 2]", b'{"a": 1}']),
        (JSON, b'{"a":1}\n{"a":2}', [b'{"a":1}', b'{"a":2}']),
        ("application/octet-stream", b'{"a":1}\n{"a":2}\n', [b'{"a":1}', b'{"a":2}']),
    ],
)
async def test_an_object_is_kept_exactly_and_arrays_and_lines_are_split(content_type, body, messages, is_compressed):
    headers = {"Content-Type": content_type} | (GZIP if is_compressed else {})
    async with running_gateway() as rig:
        reply = await post(rig, gzip.compress(body) if is_compressed else body, headers)
    assert (reply.status, [each.message for each in rig.service.requests]) == (204, messages or [body])
    assert read_offset(reply.headers["Stream-Next-Offset"], "offset").offsets == (len(rig.service.requests),)


REFUSED = {
    "empty": (b"", {}, 400, "not valid JSON"),
    "empty array": (b"[]", {}, 400, "no messages"),
    "no lines": (b"\n", {"Content-Type": NDJSON}, 400, "no messages"),
    "cut array": (b"[1, 2", {}, 400, "one value on each line"),
    "bad line": (b'{"a":1}\n{"a":\n{"a":3}', {}, 400, "message 1: its line is not valid JSON"),
    "forged field": (b'{"a":1},"offset":7', {}, 400, "not valid JSON"),
    "binary marker": (b"\0abc", {}, 400, "not valid JSON"),
    "not UTF-8": (b'{"a":"\xff"}', {}, 400, "not UTF-8"),
    "deep": (b'{"a":' * 64 + b"1" + b"}" * 64, {}, 400, "nested deeper"),
    "very deep": (b"[" * 200_000, {}, 400, "nested deeper"),
    "too many": (b"1\n" * (MESSAGES_MAX + 1), {}, 400, f"more than {MESSAGES_MAX}"),
    "text": (b"17", {"Content-Type": "text/plain"}, 415, "application/json"),
    "form": (b"payload=%7B%7D", {"Content-Type": FORM}, 415, "application/json"),
    "other type": (b"{}", {"Content-Type": "application/xml"}, 415, "application/json"),
    "other compression": (b"{}", {"Content-Encoding": "br"}, 415, "with gzip"),
    "no gzip": (b"{}", GZIP, 400, "does not begin like gzip"),
    "two members": (gzip.compress(b"1\n") * 2, GZIP, 400, "several members"),
    "damaged gzip": (gzip.compress(b"{}")[:-8] + b"\0\0\0\0\2\0\0\0", GZIP, 400, "incorrect data check"),
    "producer": (b"{}", {"Producer-Id": "p", "Producer-Epoch": "0", "Producer-Seq": "0"}, 400, "Idempotency-Key"),
    "sequence": (b"{}", {"Stream-Seq": "1"}, 400, "Idempotency-Key"),
    "close": (b"", {"Stream-Closed": "true"}, 400, "can't be closed"),
    "event": (b"{}", {"ce-specversion": "1.0", "ce-id": "1"}, 400, "/sink"),
    "option": (b"{}", {"FalconQ-Delay-Ms": "5"}, 400, "not known"),
    "copied headers": (b"1\n" * 2000, {"FalconQ-Header-a": "x" * 4000}, 413, "2000 copies"),
    "other site": (b"{}", {"Origin": "https://example.org", "Content-Type": "text/plain"}, 403, "page of"),
    "other site without origin": (b"{}", {"Sec-Fetch-Site": "cross-site"}, 403, "another site"),
}


@pytest.mark.parametrize(("body", "headers", "status", "says"), REFUSED.values(), ids=REFUSED)
async def test_a_request_that_can_not_be_stored_as_meant_stores_nothing(body, headers, status, says):
    async with running_gateway() as rig:
        reply = await post(rig, body, headers)
    assert (reply.status, says in reply.detail, rig.service.requests) == (status, True, []), reply.detail


@pytest.mark.parametrize(("stated_size", "status"), [(None, 413), (100, 400)])
async def test_a_body_that_expands_beyond_the_limit_is_refused_without_being_expanded(stated_size, status):
    bomb = gzip.compress(b" " * 20_000_000)
    if stated_size is not None:
        bomb = bomb[:-4] + stated_size.to_bytes(4, "little")
    async with running_gateway() as rig:
        await post(rig, b"{}", GZIP)  # The first response fills the caches of the rig's checks.
        tracemalloc.start()
        try:
            reply = await post(rig, bomb, GZIP)
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert (reply.status, rig.service.requests) == (status, [])
    assert peak_bytes < 2_000_000


async def test_a_compressed_body_may_expand_exactly_to_the_limit():
    async with running_gateway(batch_bytes_max=200_000) as rig:
        bodies = [gzip.compress(b"{}".ljust(size)) for size in (200_000, 200_001)]
        assert [(await post(rig, each, GZIP)).status for each in bodies] == [204, 413]


async def test_only_listed_headers_are_stored(guarded: Rig):
    listed = {"X-GitHub-Event": "push", "X-Hub-Signature-256": "sha256=ab", "FalconQ-Header-type": "paid"}
    others = {"X-Gitlab-Token": "secret", "Cookie": "a=b", "X-GitHub-Other": "c"} | basic(f"github:{SECRET}")
    assert (await post(guarded, b"{}", listed | others)).status == 204
    [stored] = guarded.service.requests
    assert json.loads(stored.headers) == {"x-github-event": "push", "x-hub-signature-256": "sha256=ab", "type": "paid"}


async def test_the_parameters_give_all_messages_their_priority_and_key(rig: Rig):
    assert (await post(rig, b"[1, 2]", query="?priority=high&partitionKey=%C3%A4")).status == 204
    assert [(each.priority, each.partition_key) for each in rig.service.requests] == [("high", "ä")] * 2
    for query in ("?priority=none", "?partitionKey=", "?partitionKey=" + "k" * 257, "?key=k"):
        assert (await post(rig, b"[1, 2]", query=query)).status == 400
    assert rig.service.partitions("orders")[0].next_offset == 2


async def test_an_idempotency_key_stores_a_request_once(rig: Rig):
    replies = [await post(rig, body, {"Idempotency-Key": "k"}) for body in (b"[1, 2]", b"[1, 2]", b"[1, 3]")]
    assert [(each.status, "Idempotency-Replayed" in each.headers) for each in replies] == [
        (204, False),
        (204, True),
        (422, False),
    ]
    assert rig.service.partitions("orders")[0].next_offset == 2


async def test_only_an_append_takes_the_token_as_a_password_and_no_response_asks_for_one(guarded: Rig):
    right = basic(f"anyone:{SECRET}")
    assert (await post(guarded, b"{}", right)).status == 204
    for wrong in ({}, basic("anyone:wrong"), basic(f"{SECRET}:"), {"Authorization": "Basic ?"}):
        reply = await post(guarded, b"{}", wrong)
        assert (reply.status, reply.headers.getall("WWW-Authenticate")) == (401, ["Bearer"])
    assert (await post(guarded, b"{}", right | {"Origin": "https://example.org"})).status == 403
    for method, path in (("GET", PATH), ("POST", "/v1/topics/orders/messages"), ("GET", "/v1/topics")):
        assert (await asked(guarded, method, path, right))[0] == 401


async def test_the_refusal_of_a_later_part_is_returned_so_that_the_relay_does_not_repeat_the_request():
    http = Http()
    await http.ask(Sent("PUT", "/v1/topics/orders", {"retention": {"messages": 700}}))
    response = await http.whole_answer(Sent("POST", PATH, list(range(1002)), headers={"Idempotency-Key": "k"}))
    assert (response.status, json.loads(response.body)["details"]["stored"]) == (429, [[0, 500]])
