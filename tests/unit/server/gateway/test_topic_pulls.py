"""One pull over several topics over HTTP: which topics it asks, for whom, and what is refused."""

import asyncio
from typing import Any

from structlog.testing import capture_logs

from falconq_cluster.server.broker.api.pulls import TopicsPullRequest
from tests.unit.server.gateway.observed_broker import LEASE
from tests.unit.server.gateway.rig import Rig, running_gateway


async def pull(rig: Rig, topics: list[str], token: dict[str, str] | None = None, **options: Any) -> tuple[int, Any]:
    body = {"topics": topics, "consumer": "billing", **options}
    async with rig.session.post(f"{rig.url}/v1/pull", json=body, headers=token) as response:
        return response.status, await response.json(content_type=None)


def asked(rig: Rig) -> TopicsPullRequest:
    request = rig.service.requests[0]
    assert isinstance(request, TopicsPullRequest)
    return request


async def test_each_message_names_its_topic_and_its_lease(rig: Rig) -> None:
    for topic in ("a", "b"):
        rig.service.store(topic=topic)
    status, answer = await pull(rig, ["a", "b", "a"], max=7, maxBytes=999, waitMs=40, leaseMs=5000)
    assert (status, answer["reasons"]) == (200, {})
    assert [(each["topic"], each["lease"]["id"]) for each in answer["deliveries"]] == [("a", LEASE), ("b", LEASE)]
    request = asked(rig)
    assert (request.consumers, request.is_fair) == ([("a", "billing"), ("b", "billing")], False)
    assert (request.options.count, request.options.bytes_max, request.options.lease_ms) == (7, 999, 5000)
    assert request.options.wait_ms == 40


async def test_it_acknowledges_leases_of_its_topics_and_names_those_that_failed(rig: Rig) -> None:
    for topic in ("a", "b"):
        rig.service.store(topic=topic)
    await pull(rig, ["a", "b/audit"], max=2)
    assert (await pull(rig, ["a"], ack={"b/audit": [LEASE]}))[1]["details"] == {"field": "ack"}
    assert "failed" not in (await pull(rig, ["a", "b/audit"], ack={"b/audit": [LEASE]}))[1]
    _, answer = await pull(rig, ["a", "b/audit"], ack={"a": [LEASE], "b/audit": [LEASE]})
    assert [each["code"] for each in answer["failed"]] == ["lease_lost"]


async def test_an_empty_answer_says_why_for_each_topic(rig: Rig) -> None:
    for topic in ("a", "b"):
        await rig.session.put(f"{rig.url}/v1/topics/{topic}/consumers/billing")
        await rig.session.post(f"{rig.url}/v1/topics/{topic}/consumers/billing/pause")
    rig.service.requests.clear()
    assert await pull(rig, ["a", "b"], order="fair") == (
        200,
        {"deliveries": [], "reasons": {"a": "paused", "b": "paused"}},
    )
    assert asked(rig).is_fair


async def test_the_wait_for_messages_is_not_slowness() -> None:
    async with running_gateway(slow_request_ms=1) as rig:
        rig.service.hold = lambda: asyncio.sleep(0.02)
        with capture_logs() as logs:
            assert (await pull(rig, ["a"]))[0] == 200
    assert "request_slow" not in [line["event"] for line in logs]


async def test_a_topic_may_have_a_consumer_of_its_own(rig: Rig) -> None:
    for topic in ("a", "b"):
        rig.service.store(topic=topic)
    _, answer = await pull(rig, ["a", "b/audit"], max=2)
    assert [(each["topic"], each["consumer"]) for each in answer["deliveries"]] == [
        ("a", "billing"),
        ("b", "audit"),
    ]
    assert (await pull(rig, ["a", "b/audit"]))[1]["reasons"] == {"a": "empty", "b/audit": "empty"}


async def test_a_pattern_stands_for_the_topics_that_begin_so(rig: Rig) -> None:
    await pull(rig, ["later", "o*", "*"])
    assert [topic for topic, _ in asked(rig).consumers] == ["later", "orders", "a", "b"]
    status, answer = await pull(rig, ["x*"])
    assert (status, answer["code"]) == (404, "topic_not_found")


async def test_a_token_needs_the_role_for_each_named_topic_and_a_pattern_shows_no_others(rig: Rig) -> None:
    token = rig.tokens.give("secret", "consume:orders", "publish")
    status, answer = await pull(rig, ["orders", "a"], token)
    assert (status, answer["code"], answer["details"]["topic"]) == (403, "forbidden", "a")
    assert (await pull(rig, ["*"], token))[0] == 200
    assert asked(rig).consumers == [("orders", "billing")]


async def test_what_no_pull_may_ask_is_refused_with_its_name(rig: Rig) -> None:
    for options, field in (
        ({"topics": []}, "topics"),
        ({"topics": ["a b"]}, "topics"),
        ({"topics": ["t/"]}, "topics"),
        ({"topics": ["t"] * 101}, "topics"),
        ({"consumer": ""}, "consumer"),
        ({"waitMs": 20_001}, "waitMs"),
        ({"max": 401}, "max"),
        ({"order": "random"}, "order"),
        ({"autoCommit": True}, "autoCommit"),
    ):
        body = {"topics": ["t"], "consumer": "c", **options}
        async with rig.session.post(f"{rig.url}/v1/pull", json=body) as response:
            answer = await response.json(content_type=None)
            assert response.status == 400, options
            assert field in answer["detail"], answer


async def test_a_retry_gets_the_leases_of_its_first_try_within_its_limit(rig: Rig) -> None:
    async def leases(count: int, **headers: str) -> list[tuple[str, str, str]]:
        _, answer = await pull(rig, ["a", "a/audit", "b"], {"Pull-Id": "1" * 32, **headers}, max=count)
        return [(each["topic"], each["consumer"], each["lease"]["id"]) for each in answer["deliveries"]]

    for topic in ("a", "b", "b"):
        rig.service.store(topic=topic)
    first = await leases(3)
    assert len({lease for _, _, lease in first}) == 3
    assert await leases(10, **{"Pull-Retry": "true"}) == first
    assert await leases(2, **{"Pull-Retry": "true"}) == first[:2]
    assert (await pull(rig, ["a"], {"Pull-Retry": "true"}))[0] == 400
