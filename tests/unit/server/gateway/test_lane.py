"""The lane answers byte for byte as aiohttp's way does, whatever is sent, and loses no request beside others."""

import asyncio
import re
import socket
import struct

import pytest

from falconq_cluster.common import min_release
from falconq_cluster.common.errors import FalconQError
from tests.unit.server.gateway.bad_input import CASES, Case
from tests.unit.server.gateway.rig import Rig, exchange, request, running_gateway, until

DATE = re.compile(rb"Date: [^\r]+\r\n")
PUBLISH = b'{"message": {"a": 1}, "priority": "high", "partitionKey": "k"}'


def of_case(case: Case) -> bytes:
    headers = dict(case.headers)
    if case.body is not None and case.content_type is not None:
        headers["Content-Type"] = case.content_type
    return request(case.method, case.path, case.body, **headers)


async def ask(rig: Rig, *parts: bytes) -> bytes:
    """All answers, to the end of the connection that a last request closes."""
    reader, writer = await asyncio.open_connection(rig.address.host, rig.address.port)
    for part in parts:
        writer.write(part)
        await writer.drain()
        await asyncio.sleep(0)
    writer.write(b"GET /livez HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
    async with asyncio.timeout(60):
        answers = await reader.read()
    writer.close()
    return DATE.sub(b"", answers)


JSON = {"Content_Type": "application/json"}
TRACE = "00-" + "ab" * 16 + "-" + "cd" * 8 + "-01"
SENT = {
    "basic": request("POST", "/topic/t/publish", PUBLISH, **JSON),
    "v1": request("POST", "/v1/topics/t/messages", PUBLISH, **JSON),
    "without a type": request("POST", "/topic/t/publish", PUBLISH),
    "of another type": request("POST", "/v1/topics/t/messages", b"hello", Content_Type="text/plain"),
    "with a key": request("POST", "/topic/t/publish", PUBLISH, Idempotency_Key="a", **JSON),
    "with a trace": request("POST", "/topic/t/publish", PUBLISH, traceparent=TRACE),
    "with headers": request("POST", "/topic/t/publish", b'{"message": 1, "headers": {"a": "b"}}', **JSON),
    "a name twice": request("POST", "/topic/t/publish", b'{"message": 1, "message": 2}', **JSON),
    "a query": request("POST", "/topic/t/publish?x=1", PUBLISH, **JSON),
    "an unknown topic's name": request("POST", "/topic/-t/publish", PUBLISH, **JSON),
    "of a page": request("POST", "/topic/t/publish", PUBLISH, Origin="http://evil.example", **JSON),
    "of a foreign host": request("POST", "/topic/t/publish", PUBLISH, Host="evil.example", **JSON),
    "in chunks": b"POST /topic/t/publish HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n"
    b'd\r\n{"message":1}\r\n0\r\n\r\n',
    "a batch in chunks that is not plain": b"POST /v1/topics/t/messages:batch HTTP/1.1\r\nHost: localhost\r\n"
    b"Transfer-Encoding: chunked\r\n\r\n1d\r\n" + b'[{"message": 1, "ttlMs": 500}]'[:29] + b"\r\n1\r\n]\r\n0\r\n\r\n",
    "a batch": request("POST", "/v1/topics/t/messages:batch", b'[{"message": 1}, {"message": 2}]', **JSON),
    "large": request("POST", "/topic/t/publish", b'{"message": "' + b"x" * 200_000 + b'"}', **JSON),
    "behind a proxy": request("POST", "/v1/topics/t/messages", PUBLISH, X_Request_Id="1", Via="", Cookie=" a ", **JSON),
    "a misspelt header": request("POST", "/v1/topics/t/messages", PUBLISH, FalconQ_Priorty="high", **JSON),
    "a type twice": request("POST", "/topic/t/publish", PUBLISH, content_type="text/plain", **JSON),
    "a long header": request("POST", "/topic/t/publish", PUBLISH, Cookie="a" * 9000),
    **{
        f"{count} headers": request("POST", "/topic/t/publish", PUBLISH, **{f"X{each}": "a" for each in range(count)})
        for count in (70, 96, 97, 98)
    },
    "two at once": request("POST", "/topic/t/publish", PUBLISH) + request("POST", "/topic/t/publish", PUBLISH),
    "another route between": request("POST", "/topic/t/publish", PUBLISH)
    + request("GET", "/topics")
    + request("POST", "/topic/t/publish", PUBLISH),
} | {f"{number}: {case.says}": of_case(case) for number, case in enumerate(CASES) if "\r" not in str(case.headers)}


@pytest.mark.parametrize("name", SENT)
async def test_both_ways_answer_the_same_bytes(name: str) -> None:
    answers = []
    for has_lane in (True, False):
        async with running_gateway(has_lane=has_lane) as rig:
            answers.append((await ask(rig, SENT[name]), rig.service.requests))
    assert answers[0][0] == answers[1][0]
    assert [type(seen) for seen in answers[0][1]] == [type(seen) for seen in answers[1][1]]


@pytest.mark.parametrize("cut", [1, 30, 90, 140])
async def test_a_request_in_pieces_is_answered_once(rig: Rig, cut: int) -> None:
    data = SENT["basic"]
    answers = await ask(rig, data[:cut], data[cut:])
    assert answers.count(b"HTTP/1.1 200 OK") == 2
    assert len(rig.service.requests) == 1


async def test_a_connection_returns_to_the_lane_after_another_route(rig: Rig) -> None:
    answers = await ask(rig, SENT["basic"], request("GET", "/topics"), SENT["basic"])
    assert answers.count(b"HTTP/1.1 200 OK") == 4


async def test_an_error_of_the_broker_is_a_problem(rig: Rig) -> None:
    rig.service.error = FalconQError("no_leader", "there is no leader")
    answers = await ask(rig, SENT["basic"])
    assert b"503 Service Unavailable" in answers
    assert b'"code":"no_leader"' in answers


async def test_a_client_that_goes_leaves_nothing_behind() -> None:
    async with running_gateway(requests_max=2) as rig:
        rig.service.hold = asyncio.Event().wait  # type: ignore[assignment]
        for _ in range(4):
            _, writer = await asyncio.open_connection(rig.address.host, rig.address.port)
            writer.write(SENT["basic"])
            await until(lambda: rig.gateway.inflight_count == 1)
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            writer.close()
            await until(lambda: rig.gateway.inflight_count == 0)


async def test_a_request_whose_body_still_arrives_is_answered_while_the_node_drains() -> None:
    async with running_gateway() as rig:
        reader, writer = await asyncio.open_connection(rig.address.host, rig.address.port)
        writer.write(SENT["basic"][:-5])
        await until(lambda: rig.gateway.connections_count == 1)
        await asyncio.sleep(0.05)
        drained = asyncio.create_task(rig.gateway.drain(30_000))
        await asyncio.sleep(0.5)
        writer.write(SENT["basic"][-5:])
        async with asyncio.timeout(60):
            answer = await reader.read()
        assert answer.startswith(b"HTTP/1.1 200 OK")
        assert b"\r\nConnection: close\r\n" in answer
        writer.close()
        await drained


async def test_an_answer_that_ends_the_connection_ends_it() -> None:
    async with running_gateway() as rig:
        release = asyncio.Event()
        rig.service.hold = release.wait  # type: ignore[assignment]
        reader, writer = await asyncio.open_connection(rig.address.host, rig.address.port)
        writer.write(SENT["basic"])
        await until(lambda: rig.gateway.inflight_count == 1)
        drained = asyncio.create_task(rig.gateway.drain(30_000))
        await asyncio.sleep(0)
        release.set()
        async with asyncio.timeout(60):
            assert b"\r\nConnection: close\r\n" in await reader.read()
        writer.close()
        await drained


async def test_headers_that_the_route_does_not_read_keep_a_head_plain(rig: Rig) -> None:
    def is_plain(**headers: str) -> bool:
        return rig.gateway._lane.heads.read(request("POST", "/v1/topics/t/messages", **headers)).is_plain

    assert is_plain(X_Request_Id="1", X_Forwarded_For="192.0.2.1", Authorization="Bearer " + "a" * 6000)
    assert is_plain(Use_Reserve="true")
    assert is_plain(FalconQ_Min_Release=min_release.RELEASE)
    assert not any(is_plain(**{name: "a"}) for name in ("Origin", "FalconQ_Other", "Content_Encoding", "ce_id"))


@pytest.mark.parametrize("has_lane", [True, False])
@pytest.mark.parametrize(("name", "count"), [("basic", 1), ("in chunks", 1), ("another route between", 3)])
async def test_a_client_that_closes_its_sending_side_gets_its_responses(name: str, count: int, has_lane: bool) -> None:
    async with running_gateway(has_lane=has_lane) as rig:
        rig.service.hold = lambda: until(lambda: any(each.is_half_closed for each in rig.gateway._server.connections))
        reader, writer = await asyncio.open_connection(rig.address.host, rig.address.port)
        writer.write(SENT[name])
        writer.write_eof()
        async with asyncio.timeout(60):
            assert (await reader.read()).count(b"HTTP/1.1 200 OK") == count
        writer.close()


@pytest.mark.parametrize("has_lane", [True, False])
async def test_a_client_that_may_be_gone_is_given_no_messages(has_lane: bool) -> None:
    async with running_gateway(has_lane=has_lane) as rig:
        rig.service.hold = lambda: until(lambda: any(each.is_half_closed for each in rig.gateway._server.connections))
        reader, writer = await asyncio.open_connection(rig.address.host, rig.address.port)
        writer.write(SENT["basic"] + request("POST", "/topic/t/consume?consumerID=c"))
        writer.write_eof()
        async with asyncio.timeout(60):
            assert b"keep the connection open" in await reader.read()
        assert len(rig.service.requests) == 1
        writer.close()


async def test_a_compressed_transfer_coding_is_not_implemented(rig: Rig) -> None:
    assert (await ask(rig, SENT["in chunks"].replace(b"chunked", b"gzip, chunked"))).startswith(b"HTTP/1.1 501")
    assert rig.service.requests == []


async def test_a_refusal_before_the_expected_body_closes_the_connection(rig: Rig) -> None:
    reader, writer = await asyncio.open_connection(rig.address.host, rig.address.port)
    writer.write(request("POST", "/nowhere", Expect="100-continue", Content_Length="100"))
    assert b"\r\nConnection: close\r\n" in await reader.readuntil(b"\r\n\r\n")
    writer.close()


async def test_the_refusal_of_a_long_header_names_the_setting(rig: Rig) -> None:
    assert b"header_bytes_max" in await exchange(rig.address, SENT["a long header"])


async def test_a_connection_stays_fast_after_a_request_whose_body_aiohttp_has_read() -> None:
    async with running_gateway(has_lane=True) as rig:
        for method, path, body in ("PUT", "", {}), ("POST", "/messages", {"message": 1}):
            async with rig.session.request(method, f"{rig.url}/v1/topics/t{path}", json=body) as response:
                assert response.ok, await response.text()
                await response.read()
        async with rig.session.get(f"{rig.url}/metrics") as response:
            assert 'lane="fast",method="POST",route="/v1/topics/{topic}/messages"' in await response.text()
