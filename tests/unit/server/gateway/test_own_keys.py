"""A message's own `idempotencyKey` and trace context, which mean the same as the headers of a single publish."""

from typing import Any

import pytest

from tests.publishing import LENIENT
from tests.unit.server.gateway.rig import Rig, running_gateway

ONE, BATCH = "/v1/topics/t/messages", "/v1/topics/t/messages:batch"
FIRST, SECOND, THIRD = (f"00-{digit * 32}-{digit * 16}-01" for digit in "123")


async def post(rig: Rig, path: str, body: object, headers: dict[str, str] | None = None) -> Any:
    async with rig.session.post(rig.url + path, json=body, headers=LENIENT | (headers or {})) as response:
        answer = await response.json(content_type=None)
    return answer.get("results", answer)


async def stored(rig: Rig) -> list[dict[str, Any]]:
    async with rig.session.get(rig.url + ONE) as response:
        return (await response.json())["messages"]


@pytest.mark.parametrize("key", ["a", '"a"', "k" * 256])
@pytest.mark.parametrize("options", [{}, {"keepOutcomeMs": 5_000, "partitionKey": "p"}, {"delayMs": 60_000}])
@pytest.mark.parametrize("is_batch_first", [True, False])
async def test_a_message_is_stored_once_whether_it_is_retried_alone_or_in_a_batch(
    key: str, options: dict, is_batch_first: bool
):
    message = {"message": 1, "headers": {"a": "b"}, **options}
    batch = [message | {"idempotencyKey": key, "traceparent": FIRST}, message | {"idempotencyKey": "other"}]
    async with running_gateway() as rig:
        if is_batch_first:
            first, _ = await post(rig, BATCH, batch)
        alone = await post(rig, ONE, message, {"Idempotency-Key": key, "traceparent": SECOND})
        again, _ = await post(rig, BATCH, batch)
    assert (alone["duplicate"], again["duplicate"]) == (is_batch_first, True)
    assert again["id"] == alone["id"] == (first if is_batch_first else alone)["id"]


async def test_a_key_that_recurs_in_a_batch_is_a_retry_or_is_refused():
    async with running_gateway() as rig:
        results = await post(rig, BATCH, [{"message": number, "idempotencyKey": "a"} for number in (1, 1, 2)])
        assert [each.get("code", each.get("duplicate")) for each in results] == [False, True, "key_reused"]
        assert len(await stored(rig)) == 1


async def test_a_messages_own_key_takes_the_place_of_the_batchs():
    batch = [{"message": 1, "idempotencyKey": "a"}, {"message": 2}]
    async with running_gateway() as rig:
        for key, duplicates in ("x", [False, False]), ("x", [True, True]), ("y", [True, False]):
            results = await post(rig, BATCH, batch, {"Idempotency-Key": key})
            assert [each["duplicate"] for each in results] == duplicates


@pytest.mark.parametrize("key", ["", "a b", "é", "a\n", "k" * 257, 5])
async def test_an_invalid_key_refuses_only_its_message(key: object):
    async with running_gateway() as rig:
        bad, good = await post(rig, BATCH, [{"message": 1, "idempotencyKey": each} for each in (key, "a")])
    assert (bad["code"], bad["details"]["field"], good["offset"]) == ("bad_request", "idempotencyKey", 0)


async def test_a_key_is_refused_where_something_else_recognises_a_retry():
    message = {"message": 1, "idempotencyKey": "a"}
    async with running_gateway() as rig:
        refusals = [
            await post(rig, BATCH + "?atomic=true", [message]),
            await post(rig, ONE, message, {"Idempotency-Key": "b"}),
            *await post(rig, BATCH, [message | {"producer": {"id": "p", "sequence": 1}}]),
        ]
        assert [each["code"] for each in refusals] == ["bad_request"] * 3
        assert not (await post(rig, ONE, message))["duplicate"]
        assert (await post(rig, ONE, message, {"Idempotency-Key": "a"}))["duplicate"]


async def test_each_message_is_stored_with_its_own_trace_or_else_with_the_requests():
    batch = [
        {"message": 1, "traceparent": FIRST, "tracestate": "a=b"},
        {"message": 2, "traceparent": SECOND},
        {"message": 3, "traceparent": "invalid"},
    ]
    async with running_gateway() as rig:
        await post(rig, BATCH, batch, {"traceparent": THIRD, "tracestate": "c=d"})
        assert [each["headers"] for each in await stored(rig)] == [
            {"traceparent": FIRST, "tracestate": "a=b"},
            {"traceparent": SECOND},
            {"traceparent": THIRD, "tracestate": "c=d"},
        ]


async def test_a_batch_may_be_retried_in_other_traces():
    async with running_gateway() as rig:
        for parent, is_retry in (FIRST, False), (SECOND, True):
            results = await post(rig, BATCH, [{"message": 1, "traceparent": parent}] * 2, {"Idempotency-Key": "x"})
            assert [each["duplicate"] for each in results] == [is_retry] * 2
