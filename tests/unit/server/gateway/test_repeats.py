"""A request that writes changes nothing when it is repeated, and is answered as its `on_retry` says."""

from typing import Any

import pytest

from falconq_cluster.common.times import rfc3339
from tests.unit.server.broker.manual_clock import START_MS
from tests.unit.server.gateway.real_broker import PULL, Http, Sent

TOPIC = "/v1/topics/t"
SAME = "the same"
"""The repeat is answered as the first one was."""

READING = ("GET", "HEAD", "OPTIONS")
DECLARATION = {"documents": [{"content": {"topics": {"new": {"consumer": {}}}}}]}

REPEATS = [
    (Sent("PUT", TOPIC, {"leaseMs": 5_000}), SAME),
    (Sent("PUT", "/v1/topics/new", {"partitions": 2}), SAME),
    (Sent("PATCH", TOPIC, {"retention": {"messages": 9, "ms": 3_600_000}}), SAME),
    (Sent("PATCH", TOPIC, {"leaseMs": 5_000}, {"If-Match": "VERSION"}), "precondition_failed"),
    (Sent("PUT", "/v1/topics/new", {}, {"If-None-Match": "*"}), "precondition_failed"),
    (Sent("DELETE", TOPIC), "topic_not_found"),
    (Sent("PUT", "/v1/topics/new/sqs-queue", {"attributes": {"DelaySeconds": "5"}}), SAME),
    (Sent("POST", "/v1/apply", DECLARATION, {"Authorization": "BEARER"}), "changes"),
    (Sent("POST", f"{TOPIC}/purge"), "count"),
    (Sent("PATCH", f"{TOPIC}/messages/MESSAGE", {"priority": "high"}), SAME),
    (Sent("PATCH", f"{TOPIC}/messages/MESSAGE", {"dueAt": rfc3339(START_MS + 3_600_000)}), SAME),
    (Sent("DELETE", f"{TOPIC}/messages/MESSAGE"), "message_not_found"),
    (Sent("PUT", f"{TOPIC}/consumers/new", {"start": "latest", "leaseMs": 700}), SAME),
    (Sent("PUT", f"{TOPIC}/consumers/c", {"leaseMs": 700}), SAME),
    (Sent("PATCH", f"{TOPIC}/consumers/c", {"maxInFlight": 7}), SAME),
    (Sent("DELETE", f"{TOPIC}/consumers/c"), "consumer_not_found"),
    (Sent("POST", f"{TOPIC}/consumers/c/seek", {"to": "earliest"}), "moves"),
    (Sent("POST", f"{TOPIC}/consumers/c/seek", {"to": {"offset": 2}}), "moves"),
    (Sent("POST", f"{TOPIC}/consumers/c/pause"), SAME),
    (Sent("POST", f"{TOPIC}/consumers/c/resume"), SAME),
    (Sent("PUT", f"{TOPIC}/schedules/new", {"everyMs": 60_000, "message": 1}), SAME),
    (Sent("DELETE", f"{TOPIC}/schedules/s"), "schedule_not_found"),
    (Sent("POST", f"{TOPIC}/schedules/s/pause"), SAME),
    (Sent("POST", f"{TOPIC}/schedules/s/resume"), SAME),
    (Sent("POST", f"{TOPIC}/schedules/s/run", None, {"Idempotency-Key": "once"}), SAME),
    (Sent("POST", f"{TOPIC}/dead-letters:redrive"), "count"),
    (Sent("POST", f"{TOPIC}/dead-letters/LETTER/redrive"), "message_not_found"),
    (Sent("POST", f"{TOPIC}/dead-letters/delete", {"all": True}), "count"),
    (Sent("DELETE", f"{TOPIC}/dead-letters/LETTER"), "message_not_found"),
    (Sent("POST", f"{TOPIC}/consumers/c/jobs/retry", {"ids": ["DIED"]}), "failed"),
    (Sent("POST", f"{TOPIC}/consumers/c/jobs/give-up", {"ids": ["RUNNING"]}), "failed"),
    (Sent("POST", f"{TOPIC}/consumers/c/jobs/cancel", {"ids": ["RUNNING"]}), SAME),
    (Sent("DELETE", f"{TOPIC}/unique?key=u"), "message_not_found"),
    (Sent("POST", f"{TOPIC}/unique/lookup", {"keys": ["u"]}), SAME),
    (Sent("DELETE", f"{TOPIC}/outcomes"), SAME),
    (Sent("POST", f"{TOPIC}/key-limits", {"partitionKey": "acme", "maxInFlight": 20}), SAME),
    (Sent("POST", f"{TOPIC}/consumers/c/ack", {"ack": ["LEASE"]}), "lease_lost"),
    (Sent("POST", "/v1/cluster/leader", {"to": "n3"}), SAME),
    (Sent("POST", "/v1/cluster/clock:reset"), SAME),
    (Sent("POST", "/v1/cluster/data:check"), SAME),
    (Sent("POST", "/v1/cluster/members", {"id": "n4", "address": "10.0.0.4:7000"}), SAME),
    (Sent("DELETE", "/v1/cluster/members/n3"), SAME),
    (Sent("POST", "/v1/tokens", {"name": "a", "roles": ["publish"]}), "already_exists"),
    (Sent("PATCH", "/v1/tokens/known", {"grant": ["track:t"], "ungrant": ["consume:t"]}), SAME),
    (Sent("DELETE", "/v1/tokens/known"), "token_not_found"),
]
KEYED = {
    "/topic/{topic}/publish": "Idempotency-Key",
    "/topic/{topic}/consume": "attempt",
    "/v1/topics/{topic}/messages": "Idempotency-Key",
    "/v1/topics/{topic}/messages:wait": "Idempotency-Key",
    "/v1/topics/{topic}/sink": "Idempotency-Key",
    "/v1/topics/{topic}/stream": "Idempotency-Key",
    "/v1/topics/{topic}/messages:batch": "Idempotency-Key",
    "/v1/topics/{topic}/consumers/{consumer}/pull": "attempt",
    "/v1/topics/{topic}/consumers/{consumer}/forward": "ack",
}
"""What test_retries.py, test_forward.py and tests/cluster/guides/recipes.py repeat, and by what."""
OF_SHARDS = ("/v1/shards", "/v1/families")
"""These routes need several shards; tests/cluster/shards/test_adding.py repeats them."""
WITH_TIMERS = {("POST", f"/v1/topics/{{topic}}/messages/{{id}}/steps/{each}") for each in ("cancel", "retry", "answer")}
"""These wait for the leader's upkeep, so tests/cluster/jobs/test_flows.py and tests/unit/jobs repeat them."""
OF_QUESTIONS = {("POST", "/v1/topics/{topic}/consumers/{consumer}/reopen")}
"""This needs the step of a question, so tests/unit/jobs/test_questions.py repeats it."""
OTHER_EACH_TIME = {("POST", "/v1/pull")}
"""What is leased is delivered again when its lease ends, not to a repeat."""


async def prepared() -> tuple[Http, dict[str, str]]:
    """A topic with messages, one of them in flight and one a dead letter; what requests need to know of them."""
    http = Http()
    ids = [(await http.ask(Sent("POST", f"{TOPIC}/messages", {"message": number})))["id"] for number in range(4)]
    first, second = (await http.ask(Sent("POST", PULL, {"max": 2})))["deliveries"]
    rejected = await http.ask(Sent("POST", f"{TOPIC}/consumers/c/ack", {"reject": [{"id": first["lease"]["id"]}]}))
    assert rejected["ok"] == 1
    await http.ask(Sent("POST", f"{TOPIC}/messages", {"message": 4, "uniqueKey": "u"}))
    await http.ask(Sent("POST", "/v1/tokens", {"name": "known", "roles": ["consume:t"]}))
    await http.ask(Sent("PUT", f"{TOPIC}/schedules/s", {"cron": "@yearly", "message": 1}))
    declarer = await http.ask(Sent("POST", "/v1/tokens", {"name": "declarer", "roles": ["manage", "consume"]}))
    version = (await http.ask(Sent("GET", TOPIC)))["version"]
    [letter] = (await http.ask(Sent("GET", f"{TOPIC}/dead-letters")))["deadLetters"]
    return http, {
        "BEARER": f"Bearer {declarer['token']}",
        "DIED": first["id"],
        "RUNNING": second["id"],
        "MESSAGE": ids[3],
        "LETTER": letter["id"],
        "LEASE": second["lease"]["id"],
        "VERSION": f'"{version}"',
    }


def filled(sent: Sent, known: dict[str, str]) -> Sent:
    body, path, headers = sent.body, sent.path, dict(sent.headers)
    for name, value in known.items():
        path = path.replace(name, value)
        headers = {header: value if text == name else text for header, text in headers.items()}
        body = {"ack": [value]} if body == {"ack": [name]} else body
        body = {"ids": [value]} if body == {"ids": [name]} else body
    return Sent(sent.method, path, body, headers)


async def everything(http: Http) -> list[Any]:
    """All that the nodes show of topics, messages and consumers."""
    reads = (
        "/v1/topics",
        "/topic/t.dead/peek?max=1000",
        "/topic/new/peek?max=1000",
        f"{TOPIC}/dead-letters",
        f"{TOPIC}/schedules",
        "/v1/tokens",
    )
    return [*await http.state(), *[await http.ask(Sent("GET", path)) for path in (*reads, "/v1/tokens")]]


@pytest.mark.parametrize(("sent", "repeated"), REPEATS, ids=[f"{s.method} {s.path} {r}" for s, r in REPEATS])
async def test_a_repeat_through_another_node_changes_nothing_and_is_answered_as_documented(
    sent: Sent, repeated: str
) -> None:
    http, known = await prepared()
    request = filled(sent, known)
    answer = await http.ask(request)
    assert isinstance(answer, dict), answer
    before = await everything(http)
    again = await http.ask(request, 1)
    assert await everything(http) == before
    if repeated == "count":
        assert answer["count"] > 0
        assert again == answer | {"count": 0}
    elif repeated == "changes":
        assert (len(answer["changes"]), again["changes"]) == (2, [])
    elif repeated == "moves":
        assert again == answer | {"moves": [each | {"before": each["after"]} for each in answer["moves"]]}
    elif repeated == "failed":
        assert (answer["count"], again["count"], again["failed"][0]["code"]) == (1, 0, "precondition_failed")
    else:
        assert again == (answer if repeated == SAME else repeated)
    [route] = [route for route in http.routes() if route.pattern == http.pattern(request)]
    is_conditional = any(name.startswith("If-") for name in request.headers)
    assert is_conditional or repeated in (route.operation(request.method).on_retry or SAME)


async def test_every_route_that_writes_is_repeated_by_a_test() -> None:
    http = Http()
    repeated = {(sent.method, http.pattern(sent)) for sent, _ in REPEATS} | {("POST", path) for path in KEYED}
    writing = {(method, route.pattern) for route in http.routes() for method in route.methods if method not in READING}
    elsewhere = WITH_TIMERS | OF_QUESTIONS | OTHER_EACH_TIME
    assert {each for each in writing if not each[1].startswith(OF_SHARDS)} == repeated | elsewhere
    posts = {route.pattern: route.operation("POST") for route in http.routes() if route.pattern in KEYED}
    assert not [path for path, key in KEYED.items() if f"`{key}`" not in posts[path].on_retry]
