"""Requests that a proxy and the node could read differently (smuggling), and heads made to fill memory.

Behind each stands a publish: if the node took it for a request of its own, it would reach the broker.
"""

import pytest

from tests.unit.server.gateway.rig import Rig, exchange
from tests.unit.server.hostile.attacks import Attack, request, result_of

PUBLISH = "/topic/t/publish"
MESSAGE = b'{"message":1}'
HIDDEN = request("POST", PUBLISH, body=MESSAGE)
LAST_CHUNK = b"0\r\n\r\n"
CHUNKED = b"Transfer-Encoding: chunked"
NOT_HTTP = "not valid HTTP"


def post(what: str, *headers: bytes, then: bytes = LAST_CHUNK + HIDDEN) -> Attack:
    return Attack(what, request("POST", PUBLISH, *headers) + then, NOT_HTTP)


def length(value: bytes) -> Attack:
    return post(f"Content-Length: {value!r}", b"Content-Length: " + value, then=MESSAGE)


def chunk(what: str, then: bytes) -> Attack:
    return post(f"a chunk {what}", CHUNKED, then=then)


LENGTHS = [
    post("a length and chunks", b"Content-Length: 6", CHUNKED),
    post("chunks and a length", CHUNKED, b"Content-Length: 4", then=b"5c\r\n" + HIDDEN + b"\r\n" + LAST_CHUNK),
    post("two equal lengths", b"Content-Length: 13", b"Content-Length: 13", then=MESSAGE),
    post("two lengths", b"Content-Length: 0", b"Content-Length: 13", then=MESSAGE),
    *map(length, (b"13, 13", b"+13", b"-13", b"1_3", b"0xd", b"1e1", b"13.0", b"", b"13\x00", b"\xd9\xa1\xd9\xa3")),
    length(b"18446744073709551629"),
]
ENCODINGS = [
    post("an unknown encoding", b"Transfer-Encoding: xchunked"),
    post("an encoding in quotes", b'Transfer-Encoding: "chunked"'),
    post("an encoding behind a vertical tab", b"Transfer-Encoding: \x0bchunked"),
    post("an encoding with a space in its name", b"Transfer-Encoding : chunked"),
    post("an encoding on the next line", b"Transfer-Encoding:", b" chunked"),
    post("no encoding", b"Transfer-Encoding: identity", then=HIDDEN),
    post("chunks, but not last", b"Transfer-Encoding: chunked, identity"),
    post("chunks twice", CHUNKED, CHUNKED),
    post("chunks and an unknown encoding", CHUNKED, b"Transfer-Encoding: cow"),
    Attack(
        "chunks in HTTP/1.0",
        request("POST", PUBLISH, CHUNKED, b"Connection: keep-alive").replace(b"/1.1", b"/1.0") + LAST_CHUNK + HIDDEN,
        "HTTP/1.0 has no Transfer-Encoding",
    ),
]
CHUNKS = [
    chunk("in C notation", b"0xd\r\n" + MESSAGE + b"\r\n" + LAST_CHUNK),
    chunk("with a sign", b"+d\r\n" + MESSAGE + b"\r\n" + LAST_CHUNK),
    chunk("of negative length", b"-d\r\n" + MESSAGE + b"\r\n" + LAST_CHUNK),
    chunk("with an underscore", b"0_d\r\n" + MESSAGE + b"\r\n" + LAST_CHUNK),
    chunk("beyond 64 bits", b"1000000000000000d\r\n" + MESSAGE + b"\r\n" + LAST_CHUNK),
    chunk("without CR", b"d\n" + MESSAGE + b"\n0\n\n"),
    chunk("without an end", b"d\r\n" + MESSAGE + b"XX" + LAST_CHUNK),
    chunk("with LF in its extension", b"d;a\nb\r\n" + MESSAGE + b"\r\n" + LAST_CHUNK),
    chunk("and 5000 trailers", b"0\r\n" + b"a: b\r\n" * 5000 + b"\r\n"),
]
LINES = [
    Attack("lines that end in LF", HIDDEN.replace(b"\r\n", b"\n"), NOT_HTTP),
    post("a header that ends in LF", b"A: b\nContent-Length: 0", b"Content-Length: 13", then=MESSAGE),
    post("a header that ends in CR", b"A: b\rContent-Length: 0", b"Content-Length: 13", then=MESSAGE),
    post("a header over two lines", b"A: b", b" Content-Length: 0", b"Content-Length: 13", then=MESSAGE),
    post("a header with NUL", b"A: b\x00c"),
    post("a header without a colon", b"Nonsense"),
    post("a header without a name", b": b"),
    post("a header with two names", b"A B: c"),
    Attack("a space before the first header", b"GET /topics HTTP/1.1\r\n Host: localhost\r\n\r\n" + HIDDEN, NOT_HTTP),
    Attack("the preface of HTTP/2", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + HIDDEN, NOT_HTTP),
    Attack("a method in lower case", request("get", "/topics") + HIDDEN, NOT_HTTP),
    Attack("a method with NUL", request("GE\0T", "/topics") + HIDDEN, NOT_HTTP),
    Attack("two hosts", request("GET", "/topics", b"Host: localhost") + HIDDEN, NOT_HTTP),
    Attack("no host", request("GET", "/topics", host=None) + HIDDEN, NOT_HTTP),
]
BOMBS = [
    Attack("1000 headers", request("GET", "/topics", *[b"a%d: b" % number for number in range(1000)]), "Too many"),
    Attack("a header of 1 MB", request("GET", "/topics", b"a: " + b"b" * 1_000_000), "more than 8190 bytes"),
    Attack("a name of 1 MB", request("GET", "/topics", b"a" * 1_000_000 + b": b"), "more than 8190 bytes"),
    Attack("a path of 1 MB", request("GET", "/" + "a" * 1_000_000), "more than 8190 bytes"),
    Attack("a method of 1 MB", b"G" * 1_000_000, NOT_HTTP),
    Attack("headers without an end", b"GET /topics HTTP/1.1\r\n" + b"a: b\r\n" * 200_000, "Too many"),
]


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize("attack", LENGTHS + ENCODINGS + CHUNKS + LINES + BOMBS, ids=lambda attack: attack.what)
async def test_a_request_without_one_clear_end_is_refused_and_nothing_behind_it_is_read(
    target: Rig, attack: Attack
) -> None:
    statuses, text = await result_of(target.address, attack.sent)
    assert statuses == attack.statuses
    assert attack.stopped_by in text
    assert "\r\nConnection: close\r\n" in text
    assert target.service.requests == []


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize(
    ("what", "sent"),
    [
        ("the body of a GET", request("GET", "/topics", b"Content-Length: %d" % len(HIDDEN)) + HIDDEN),
        ("the body of a refused request", request("POST", "/nowhere", body=HIDDEN)),
        (
            "a chunk of a refused request",
            request("POST", "/nowhere", CHUNKED) + b"7b\r\n" + HIDDEN.ljust(123) + b"\r\n0\r\n\r\n",
        ),
        ("a query", request("GET", f"/topics?a={HIDDEN[:40].hex()}")),
    ],
)
async def test_what_stands_in_a_body_is_no_request(target: Rig, what: str, sent: bytes) -> None:
    statuses, _ = await result_of(target.address, sent)
    assert (len(statuses), statuses[-1]) == (2, 200), what
    assert target.service.requests == []


@pytest.mark.asyncio(loop_scope="module")
async def test_http_without_a_version_is_not_spoken(target: Rig) -> None:
    assert b"HTTP/0.9 is not supported" in await exchange(target.address, b"GET /topics\r\n\r\n")
