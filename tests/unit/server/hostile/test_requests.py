"""Valid HTTP with hostile paths, hosts, methods and bodies. What is merely wrong is in test_bad_input.py."""

import msgspec
import pytest

from tests.unit.server.gateway.rig import Rig
from tests.unit.server.hostile.attacks import Attack, request, result_of

MESSAGES = "/v1/topics/t/messages"
NO_ROUTE, NO_FILE, NO_NAME = "there is no route", "the dashboard has no file", "a name has 1 to 200"
UNKNOWN, NOT_UTF_8, NOT_HTTP = "the node is not known as", "not UTF-8", "not valid HTTP"
DEEP, NO_ARRAY, RANGE = "nested deeper than 64", "is not a JSON array of messages", "out of range"


def path(sent: str, stopped_by: str, status: int) -> Attack:
    return Attack(f"GET {sent[:60]}", request("GET", sent), stopped_by, (status, 200) if status else (400,))


def host(sent: bytes) -> Attack:
    return Attack(f"Host: {sent!r}", request("GET", "/topics", host=sent), UNKNOWN, (403, 200))


def body(what: str, sent: bytes, stopped_by: str, *, to: str = MESSAGES, method: str = "POST") -> Attack:
    return Attack(what, request(method, to, body=sent), stopped_by, (400, 200))


def deep_batch() -> Attack:
    """Newer Pythons can read this deep; then the limit on depth refuses the message."""
    what, sent = "5000 arrays in a batch", b'[{"message":' + b"[" * 5000 + b"]" * 5000 + b"}]"
    try:
        msgspec.json.decode(sent, type=list[msgspec.Raw])
    except RecursionError:
        return body(what, sent, NO_ARRAY, to=f"{MESSAGES}:batch")
    return Attack(what, request("POST", f"{MESSAGES}:batch", body=sent), DEEP, (400, 200))


def header(name: str, value: bytes, stopped_by: str, *, to: str = "/topics", status: int = 400) -> Attack:
    return Attack(
        f"{name}: {value[:20]!r}", request("GET", to, name.encode() + b": " + value), stopped_by, (status, 200)
    )


PATHS = [
    *(
        path(sent, NO_ROUTE, 404)
        for sent in (
            "/v1/../metrics",
            "/topic/t/../../metrics",
            "/./metrics",
            "//metrics",
            "/%2e%2e/metrics",
            "/METRICS",
            "/metrics/",
            "/metrics;a=b",
            "/metrics%00",
            "/metrics%0d%0aSet-Cookie:%20a",
            "/dashboard/../../etc/passwd",
            "/dashboard/....//etc/passwd",
            "/topics/" + "a/" * 3000,
        )
    ),
    *(
        path(f"/dashboard/{sent}", NO_FILE, 404)
        for sent in (
            "%2e%2e%2f%2e%2e%2fetc%2fpasswd",
            "..%5c..%5cetc",
            "%2fetc%2fpasswd",
            "index.html%00.js",
            ".",
            "..",
        )
    ),
    *(
        path(f"/v1/topics/{sent}", NO_NAME, 400)
        for sent in (
            "..%2f..%2fmetrics",
            "%2e%2e",
            "%252e%252e",
            "%zz",
            "t%3fconsistency=linearizable",
            "t%0d%0aSet-Cookie:%20a",
            "%e2%80%8bt",
            "%f0%9f%92%a9",
        )
    ),
    path("/v1/topics/%c0%ae%c0%ae", NOT_UTF_8, 400),
    path("/v1/topics/%ed%a0%80", NOT_UTF_8, 400),
    path("/topics?a\0b", NOT_HTTP, 0),
    path("/topics/t\xff/partitions", NOT_HTTP, 0),
    path("\\metrics", NOT_HTTP, 0),
    path("metrics", NOT_HTTP, 0),
    path("", NOT_HTTP, 0),
]
HOSTS = [
    *map(
        host,
        (
            b"evil.example",
            b"localhost.evil.example",
            b"localhost@evil.example",
            b"localhost/evil.example",
            b"localhost, evil.example",
            b"localhost evil.example",
            b"evil.example:127.0.0.1",
            b"\xff.localhost.example",
        ),
    ),
    Attack(
        "an own name in the request line, another one as the host",
        request("GET", "http://localhost/topics", host=b"evil.example"),
        UNKNOWN,
        (403, 200),
    ),
]
METHODS = [
    Attack("TRACE, to read headers back", request("TRACE", "/topics", b"Cookie: secret"), "not TRACE", (405, 200)),
    Attack("CONNECT, to use the node as a proxy", request("CONNECT", "h:443", host=b"h:443"), NO_ROUTE, (404, 200)),
    Attack(
        "another method in a header",
        request("GET", "/v1/topics/t", b"X-HTTP-Method-Override: DELETE"),
        "there is no topic 't'",
        (404, 200),
    ),
]
BODIES = [
    body("5000 objects in each other", b'{"message":' + b'{"a":' * 5000 + b"1" + b"}" * 5001, DEEP),
    body("200,000 arrays without an end", b'{"message":' + b"[" * 200_000, DEEP),
    body("a batch of arrays without an end", b"[" * 200_000, NO_ARRAY, to=f"{MESSAGES}:batch"),
    deep_batch(),
    body(
        "100,000 messages", b"[" + b'{"message":1},' * 99_999 + b'{"message":1}]', "more than", to=f"{MESSAGES}:batch"
    ),
    body("deep settings", b'{"partitions":' + b"[" * 5000 + b"]" * 5000 + b"}", DEEP, to="/v1/topics/t", method="PUT"),
    body("50,000 fields", b'{"message":1' + b"".join(b',"k%d":1' % at for at in range(50_000)) + b"}", "not known"),
    body("a prototype", b'{"message":1,"__proto__":{"admin":true}}', "field '__proto__' is not known"),
    body("a delay of 5000 digits", b'{"message":1,"delayMs":' + b"9" * 5000 + b"}", RANGE),
    body("a delay of 1e400", b'{"message":1,"delayMs":1e400}', RANGE),
    body("a time to live of 2^63", b'{"message":1,"ttlMs":9223372036854775808}', "expected int <="),
    body(
        "5000 digits of partitions", b'{"partitions":' + b"9" * 5000 + b"}", "digits", to="/v1/topics/t", method="PUT"
    ),
    body("1e999999999 partitions", b'{"partitions":1e999999999}', "whole number", to="/v1/topics/t", method="PUT"),
    body("UTF-16 that is cut off", '{"message":1}'.encode("utf-16")[:-1], NOT_UTF_8),
    body("a slash in two bytes", b'{"message":"\xc0\xaf"}', NOT_UTF_8),
    body("half a pair of UTF-16", b'{"message":"\xed\xa0\x80"}', NOT_UTF_8),
    body("a character beyond Unicode", b'{"message":"\xf4\x90\x80\x80"}', NOT_UTF_8),
]
HEADERS = [
    header("FalconQ-Min-Index", b"9" * 5000, "a whole number"),
    header("FalconQ-Min-Index", b"\xd9\xa3", "a whole number"),
    header("Last-Event-ID", b"9" * 5000, "send the id of an event", to="/v1/topics/t/consumers/c/events"),
    header("Origin", b"null", "the request comes from a page of", to="/topic/t/consume?consumerID=c", status=403),
    header("Origin", b"http://localhost.evil.example", "the request comes from a page of", status=403),
    header("Sec-Fetch-Site", b"cross-site", "the request comes from a page of", status=403),
]


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize("attack", PATHS + HOSTS + METHODS + BODIES + HEADERS, ids=lambda attack: attack.what)
async def test_a_hostile_request_is_refused_with_a_sentence_and_reaches_no_broker(target: Rig, attack: Attack) -> None:
    statuses, text = await result_of(target.address, attack.sent)
    assert attack.stopped_by in text
    assert statuses == attack.statuses
    assert "\r\nSet-Cookie" not in text
    assert target.service.requests == []
