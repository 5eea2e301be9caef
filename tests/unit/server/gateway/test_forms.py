"""The forms of delivered messages: JSON lines, CloudEvents, and the raw bytes of one message."""

import json
from typing import Any

import pytest

from falconq_cluster.server.broker.api.publish import PublishBatch
from falconq_cluster.server.gateway.parsing.cloudevents import read_binary
from falconq_cluster.server.gateway.parsing.raw import raw_message
from falconq_cluster.server.gateway.rendering.formats import Form, form_of
from tests.publishing import messages_of
from tests.unit.server.gateway.observed_broker import BODY
from tests.unit.server.gateway.rig import Rig

RAW, LINES = "application/octet-stream", "application/x-ndjson"
EVENTS = "application/cloudevents-batch+json"
CONSUME = ("GET", "/topic/orders/consume?consumerID=c", "messages")
PULL = ("POST", "/v1/topics/orders/consumers/c/pull", "deliveries")
REPLAY = ("GET", "/v1/topics/orders/messages?max=1", "messages")
ROUTES = pytest.mark.parametrize("route", [CONSUME, PULL, REPLAY], ids=["consume", "pull", "replay"])


async def ask(rig: Rig, route: tuple[str, str, str], accept: str) -> tuple[int, bytes, Any]:
    async with rig.session.request(route[0], rig.url + route[1], headers={"Accept": accept}) as response:
        return response.status, await response.read(), response.headers


@pytest.mark.parametrize(
    ("accept", "form"),
    [
        (None, Form.JSON),
        ("*/*", Form.JSON),
        (f"application/json, {LINES}", Form.JSON),
        (f"text/html, {LINES};q=0.9, */*", Form.LINES),
        (f"{LINES};q=0, application/json", Form.JSON),
        (f"{LINES}; Q=0.000", Form.JSON),
        (f"application/json;q=0.5, {LINES};charset=utf-8;q=0.8, {RAW};q=.2", Form.LINES),
        (f"{LINES};q=high", Form.LINES),
        (EVENTS, Form.EVENTS),
        (RAW, Form.RAW),
    ],
)
def test_the_first_known_type_decides(accept: str | None, form: Form) -> None:
    assert form_of(accept) is form


@ROUTES
async def test_a_line_is_what_the_json_answer_has(rig: Rig, route: tuple[str, str, str]) -> None:
    rig.service.store()
    _, body, _ = await ask(rig, route, "*/*")
    await rig.session.delete(f"{rig.url}/v1/topics/orders/consumers/c")  # It then gets the message again.
    status, lines, headers = await ask(rig, route, LINES)
    assert (status, headers["Content-Type"]) == (200, LINES)
    assert [json.loads(line) for line in lines.splitlines()] == json.loads(body)[route[2]]


@ROUTES
@pytest.mark.parametrize(
    ("body", "content_type"),
    [
        ("größe\n".encode(), "text/plain; charset=utf-8"),
        (b"\x00\xff", "image/png"),
        (b"", "text/csv"),
        (b"--a", 'multipart/mixed; boundary="a"'),
        (b'{"a": 1}', "text/json"),
    ],
)
async def test_a_raw_message_comes_back_byte_for_byte(
    rig: Rig, route: tuple[str, str, str], body: bytes, content_type: str
) -> None:
    message, how = raw_message(body, content_type)
    stored = rig.service.store(message, json.dumps(how).encode())
    status, found, headers = await ask(rig, route, RAW)
    assert (status, found, headers["Content-Type"]) == (200, body, content_type)
    assert (headers["FalconQ-Id"], headers["FalconQ-Priority"], headers["FalconQ-Offset"]) == (stored, "high", "4")
    assert ("FalconQ-Lease" in headers) == (route is PULL)


@pytest.mark.parametrize(
    ("body", "content_type"),
    [(b"", "text/plain"), (b"", "image/png"), (b"", None), (b"null", "text/plain"), (b"null", "application/json")],
)
async def test_an_event_without_data_comes_back_raw_without_a_body(
    rig: Rig, body: bytes, content_type: str | None
) -> None:
    attributes = {"specversion": "1.0", "id": "1", "source": "/s", "type": "t"}
    attributes |= {} if content_type is None else {"datacontenttype": content_type}
    batch = PublishBatch("orders")
    read_binary(batch, attributes, body, 8)
    (event,) = messages_of(batch)
    rig.service.store(event.message, event.headers)
    status, found, headers = await ask(rig, PULL, RAW)
    assert (status, found, headers["Content-Type"], headers["ce-id"]) == (200, body, content_type or RAW, "1")


async def test_a_json_message_is_raw_too_and_its_headers_can_forge_nothing(rig: Rig) -> None:
    own = {"Set-Cookie": "a=b\r\nX: y", "trace": "ä 1", "a\r\nb": "", "ce-id": "7 8", "contentType": "a/b\r\nZ: 1"}
    rig.service.store(headers=json.dumps(own).encode())
    status, body, headers = await ask(rig, PULL, RAW)
    assert (status, body, headers["Content-Type"]) == (200, BODY, "application/json")
    assert headers["FalconQ-Header-Set-Cookie"] == "a=b%0D%0AX: y"
    assert (headers["FalconQ-Header-trace"], headers["ce-id"]) == ("%C3%A4 1", "7%208")
    assert "FalconQ-Header-a%0D%0Ab" in headers
    assert not {"Set-Cookie", "X", "Z"} & set(headers)


@ROUTES
async def test_without_a_message_a_raw_answer_is_204(rig: Rig, route: tuple[str, str, str]) -> None:
    status, body, headers = await ask(rig, route, RAW)
    assert (status, body, headers["FalconQ-Reason"]) == (204, b"", "empty")


async def test_a_raw_answer_has_one_message(rig: Rig) -> None:
    status, body, _ = await ask(rig, ("GET", "/topic/orders/consume?consumerID=c&max=2", ""), RAW)
    assert (status, json.loads(body)["details"]) == (400, {"field": "max"})
    assert rig.service.requests == []


@ROUTES
async def test_a_message_is_an_event_of_its_topic(rig: Rig, route: tuple[str, str, str]) -> None:
    stored = rig.service.store()
    status, body, headers = await ask(rig, route, EVENTS)
    assert (status, headers["Content-Type"]) == (200, EVENTS)
    (event,) = json.loads(body)
    assert (event["specversion"], event["id"], event["source"]) == ("1.0", stored, "/v1/topics/orders")
    assert event["data"] == json.loads(BODY)
    assert ("falconqlease" in event) == ("falconqleaseexpires" in event) == (route is PULL)
    assert max(map(len, event)) <= 20, "CloudEvents recommends this, and some of its libraries demand it"


async def test_an_event_comes_back_as_the_event_it_was(rig: Rig) -> None:
    told = {"specversion": "1.0", "id": "17", "source": "/till", "type": "sold", "colour": "red"}
    own = {f"ce-{name}": value for name, value in told.items()} | {"contentType": "image/png", "encoding": "base64"}
    rig.service.store(b'"AAE="', json.dumps(own).encode())
    _, body, _ = await ask(rig, CONSUME, EVENTS)
    (event,) = json.loads(body)
    assert {name: event[name] for name in told} == told
    assert (event["data_base64"], event["datacontenttype"], "data" in event) == ("AAE=", "image/png", False)


@pytest.mark.parametrize("text", ["a", "ä", "----AAAA"])
async def test_a_message_that_only_claims_to_be_base64_is_delivered_as_it_is(rig: Rig, text: str) -> None:
    message = json.dumps(text).encode()
    rig.service.store(message, b'{"encoding": "base64"}', count=2)
    assert (await ask(rig, CONSUME, RAW))[:2] == (200, message)
    [event] = json.loads((await ask(rig, CONSUME, EVENTS))[1])
    assert event["data"] == text


@pytest.mark.parametrize("name", ["specversion", "time", "data_base64", "falconqlease"])
async def test_headers_of_a_message_neither_spoil_nor_forge_its_event(rig: Rig, name: str) -> None:
    headers = {"ce-id": "1", "ce-source": "s", "ce-type": "t", "ce-specversion": "1.0", f"ce-{name}": "forged"}
    rig.service.store(headers=json.dumps(headers).encode())
    status, body, _ = await ask(rig, CONSUME, EVENTS)
    assert (status, b"forged" in body) == (200, False)
