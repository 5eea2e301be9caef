"""Whatever is wrong with a request is refused with its status, a code and a sentence, and the broker hears nothing."""

import io

import pytest
from yarl import URL

from falconq_cluster.common.errors import ERROR_CODES
from tests.unit.server.gateway.bad_input import CASES, CONSUME, PUBLISH, Case
from tests.unit.server.gateway.rig import Rig, exchange, running_gateway


def name_of(case: Case) -> str:
    body = "" if case.body is None else f" {case.body[:50]!r}"
    return f"{case.method} {case.path[:60]}{body} {case.content_type} {case.headers}"


@pytest.mark.parametrize("case", CASES, ids=name_of)
async def test_bad_input_gets_its_status_and_a_sentence_and_reaches_no_broker(rig: Rig, case: Case) -> None:
    headers = dict(case.headers)
    if case.body is not None and case.content_type is not None:
        headers["Content-Type"] = case.content_type
    url = URL(rig.url + case.path, encoded=True)
    data = None if case.body is None else io.BytesIO(case.body)
    async with rig.session.request(case.method, url, data=data, headers=headers) as response:
        assert response.status == case.status
        assert response.content_type == "application/problem+json"
        assert response.headers["FalconQ-Node"] == "n1"
        if case.method != "HEAD":
            problem = await response.json(content_type=None)
            assert problem["code"] == case.code
            assert case.says in problem["detail"]
            assert problem["message"] == problem["detail"]
            assert problem["status"] == case.status
            assert problem["retryable"] is ERROR_CODES[case.code].is_retryable
            assert problem["title"]
            assert problem["type"] == f"urn:falconq:problem:{case.code}"
            assert isinstance(problem["details"], dict)
            assert len(problem["detail"]) < 600
    assert rig.service.requests == []


async def test_a_method_that_a_route_does_not_answer_is_told_which_ones_it_does(rig: Rig) -> None:
    async with rig.session.put(f"{rig.url}{CONSUME}") as response:
        assert response.status == 405
        assert response.headers["Allow"] == "GET, POST"


async def test_a_refused_field_is_named_in_the_details(rig: Rig) -> None:
    async with rig.session.post(f"{rig.url}{PUBLISH}", json={"message": 1, "colour": "red"}) as response:
        assert (await response.json(content_type=None))["details"] == {"field": "colour"}


@pytest.mark.parametrize(
    "head",
    [
        b"NOT HTTP\r\n\r\n",
        b"GET /topics HTTP/9.9\r\n\r\n",
        b"GET /" + b"x" * 9000 + b" HTTP/1.1\r\nHost: h\r\n\r\n",
        b"GET /topics HTTP/1.1\r\nHost: h\r\nX: " + b"x" * 9000 + b"\r\n\r\n",
        b"POST /topic/t/publish HTTP/1.1\r\nHost: h\r\nContent-Length: -5\r\n\r\n",
        b"POST /topic/t/publish HTTP/1.1\r\nHost: h\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nx",
    ],
    ids=["words", "version", "long line", "long header", "negative length", "two lengths"],
)
async def test_bytes_that_are_not_http_get_a_problem_and_the_connection_closes(rig: Rig, head: bytes) -> None:
    answer = await exchange(rig.address, head)
    assert answer.startswith(b"HTTP/1.1 400 Bad Request\r\n")
    assert b"application/problem+json" in answer
    assert b"\r\nConnection: close" in answer
    assert rig.service.requests == []


async def test_a_body_without_a_length_is_refused_as_soon_as_it_is_too_large() -> None:
    async with running_gateway(body_bytes_max=2048) as rig:
        head = b"POST /topic/t/publish HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\nConnection: close\r\n\r\n"
        answer = await exchange(rig.address, head + (b"400\r\n" + b"x" * 1024 + b"\r\n") * 3 + b"0\r\n\r\n")
        assert answer.startswith(b"HTTP/1.1 413 ")
        assert rig.service.requests == []


async def test_a_body_that_does_not_come_is_given_up() -> None:
    async with running_gateway(request_timeout_ms=100) as rig:
        head = b"POST /topic/t/publish HTTP/1.1\r\nHost: h\r\nContent-Length: 10\r\nConnection: close\r\n\r\n"
        answer = await exchange(rig.address, head + b"{")
        assert answer.startswith(b"HTTP/1.1 408 ")
        assert b"request_timeout" in answer
