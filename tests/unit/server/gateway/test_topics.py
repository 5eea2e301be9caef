"""Topics as resources over HTTP: what is asked of the broker, what comes back, what is refused."""

from unittest.mock import ANY

import pytest

from falconq_cluster.server.broker.api.topics import TopicRequest
from falconq_cluster.server.machine.stored_settings import Retention, Retry, Scheduler
from tests.unit.server.gateway.observed_broker import TIME
from tests.unit.server.gateway.rig import Rig, ask

VERSION = 0x5100001
ETAG = f'"{VERSION:x}"'
SHOWN = {
    "topic": "orders",
    "partitions": 1,
    "levels": ["low", "high"],
    "scheduler": {"policy": "strict"},
    "leaseMs": 30_000,
    "maxInFlight": 1_000,
    "maxDeliveries": 20,
    "dedupeWindowMs": 0,
    "deadLetterTopic": "orders.dead",
    "retry": {"minMs": 1000, "maxMs": 300_000, "factor": 2},
    "retention": {"ms": 1_209_600_000},
    "overflow": "reject",
    "autoCreateConsumers": True,
    "consumerStart": "earliest",
    "fairness": "none",
    "maxInFlightPerKey": 0,
    "quotas": {},
    "createdAt": TIME,
    "version": ANY,
    "stored": {"messages": 0, "bytes": 0, "delayed": 0, "outcomeBytes": 0, "lostDeadLetters": 0, "consumers": 0},
    "deadLetters": 0,
    "holdsDeadLetters": False,
}


async def etag(rig: Rig, topic: str = "orders") -> str:
    return f'"{(await rig.service.topic(topic)).version:x}"'


def asked(rig: Rig) -> TopicRequest:
    (request,) = rig.service.requests
    assert isinstance(request, TopicRequest)
    return request


async def test_a_put_creates_and_says_where_and_in_which_version(rig: Rig) -> None:
    body = {"partitions": 3, "levels": ["low", "mid", "high"]}
    status, shown, headers = await ask(rig, "PUT", "/v1/topics/jobs", body)
    assert status == 201
    assert shown == SHOWN | {
        "topic": "jobs",
        "partitions": 3,
        "levels": ["low", "mid", "high"],
        "deadLetterTopic": "jobs.dead",
    }
    assert headers["Location"] == "/v1/topics/jobs"
    assert headers["ETag"] == await etag(rig, "jobs") == f'"{shown["version"]}"'
    assert headers["FalconQ-Index"] == str(rig.service.index)
    request = asked(rig)
    assert (request.topic, request.is_change, request.given.partitions) == ("jobs", False, 3)
    assert (request.given.levels, request.if_version) == (("low", "mid", "high"), 0)


@pytest.mark.parametrize("body", [None, {}])
async def test_a_put_without_settings_takes_the_defaults(rig: Rig, body: object) -> None:
    status, shown, _ = await ask(rig, "PUT", "/v1/topics/jobs", body)
    assert (status, shown["partitions"], shown["levels"]) == (201, 1, ["low", "high"])
    assert (asked(rig).given.partitions, asked(rig).given.levels) == (None, None)


async def test_a_patch_gives_only_what_shall_change(rig: Rig) -> None:
    tag = await etag(rig)
    status, shown, headers = await ask(rig, "PATCH", "/v1/topics/orders", {"partitions": 8}, If_Match=tag)
    assert (status, shown["partitions"]) == (200, 8)
    assert "Location" not in headers
    request = asked(rig)
    assert (request.is_change, request.given.partitions, request.given.levels) == (True, 8, None)
    assert request.if_version == int(tag.strip('"'), 16)


async def test_get_and_head_show_the_settings_with_their_etag(rig: Rig) -> None:
    tag = await etag(rig)
    status, shown, headers = await ask(rig, "GET", "/v1/topics/orders")
    assert shown["stored"].pop("workload") == 0
    assert (status, shown, headers["ETag"]) == (200, SHOWN, tag)
    status, shown, headers = await ask(rig, "HEAD", "/v1/topics/orders")
    assert (status, shown, headers["ETag"]) == (200, {}, tag)
    status, shown, _ = await ask(rig, "GET", "/v1/topics/nothing")
    assert (status, shown["code"]) == (404, "topic_not_found")


async def test_a_delete_says_from_which_index_on_the_topic_is_gone(rig: Rig) -> None:
    tag = await etag(rig)
    assert (await ask(rig, "DELETE", "/v1/topics/orders", If_Match=ETAG))[0] == 412
    index = rig.service.next_index
    status, shown, headers = await ask(rig, "DELETE", "/v1/topics/orders", If_Match=tag, FalconQ_Min_Index="5")
    assert (status, shown["status"], shown["topic"]) == (200, "topic deleted", "orders")
    assert shown["kept"] == {"deadLetters": 0, "deadLetterTopic": "orders.dead"}
    assert headers["FalconQ-Index"] == str(index)
    assert rig.service.topics() == ["a", "b"]
    assert rig.service.waited_for == [5]
    status, _, _ = await ask(rig, "DELETE", "/v1/topics/orders", {"partitions": 1})
    assert status == 400


async def test_the_list_comes_in_pages(rig: Rig) -> None:
    status, shown, headers = await ask(rig, "GET", "/v1/topics?max=2")
    assert (status, [topic["topic"] for topic in shown["topics"]], shown["next"]) == (200, ["a", "b"], "b")
    assert headers["Link"] == '</v1/topics?max=2&after=b>; rel="next"'
    status, shown, headers = await ask(rig, "GET", "/v1/topics?max=2&after=b")
    assert (shown["topics"], shown["next"], "Link" in headers) == ([SHOWN], None, False)
    _, shown, _ = await ask(rig, "GET", "/v1/topics?names=orders,missing,a")
    assert [topic["topic"] for topic in shown["topics"]] == ["a", "orders"]
    for query in ("max=0", "max=1001", "after=-", "page=2", "names=", "names=a,-"):
        status, _, _ = await ask(rig, "GET", f"/v1/topics?{query}")
        assert status == 400, query


@pytest.mark.parametrize(
    ("condition", "version", "status"),
    [({"If_Match": "*"}, -1, 200), ({"If_Match": ETAG}, VERSION, 412), ({"If_None_Match": "*"}, -2, 412), ({}, 0, 200)],
)
async def test_a_condition_is_passed_on_as_a_version(
    rig: Rig, condition: dict[str, str], version: int, status: int
) -> None:
    assert (await ask(rig, "PUT", "/v1/topics/orders", **condition))[0] == status
    assert asked(rig).if_version == version


@pytest.mark.parametrize(
    ("condition", "status"),
    [
        ({"If_Match": '"zz"'}, 412),
        ({"If_Match": 'W/"1"'}, 412),
        ({"If_Match": '"0"'}, 412),
        ({"If_Match": '"11111111111111111"'}, 412),
        ({"If_Match": '"1", "2"'}, 400),
        ({"If_Match": "1"}, 400),
        ({"If_None_Match": '"1"'}, 400),
        ({"If_None_Match": "*", "If_Match": "*"}, 400),
    ],
)
async def test_a_condition_that_no_topic_can_fulfil_is_refused_at_once(
    rig: Rig, condition: dict[str, str], status: int
) -> None:
    assert (await ask(rig, "PUT", "/v1/topics/orders", **condition))[0] == status
    assert rig.service.requests == []


async def test_a_refused_condition_is_412(rig: Rig) -> None:
    for method in ("PUT", "PATCH", "DELETE"):
        status, shown, _ = await ask(rig, method, "/v1/topics/orders", If_Match=ETAG)
        assert (status, shown["code"], shown["retryable"]) == (412, "precondition_failed", False)


FUTURE = ("color", "replicas", "compaction")


@pytest.mark.parametrize("method", ["PUT", "PATCH"])
async def test_every_unknown_setting_is_named(rig: Rig, method: str) -> None:
    status, shown, _ = await ask(rig, method, "/v1/topics/t", dict.fromkeys(FUTURE, 1) | {"partitions": 2})
    assert (status, shown["code"]) == (400, "unknown_field")
    assert [mistake["field"] for mistake in shown["details"]["mistakes"]] == list(FUTURE)
    for name in FUTURE:
        assert (
            f"Setting '{name}' is not known; the settings are partitions, levels, defaultPriority, scheduler, "
            in shown["detail"]
        )
    assert rig.service.requests == []


@pytest.mark.parametrize(
    ("body", "sentences"),
    [
        ({"partitions": 0}, ["'partitions' is 0; it must be a whole number from 1 to 256 (partitions_per_topic_max)."]),
        ({"partitions": True}, ["'partitions' is true; it must be a whole number"]),
        ({"partitions": None}, ["'partitions' is null; it must be a whole number"]),
        ({"partitions": 10**40}, ["from 1 to 256 (partitions_per_topic_max)."]),
        (
            {"partitions": "4", "levels": "low"},
            ["'partitions' is \"4\"; it must be a whole", "'levels' is \"low\"; it must be a"],
        ),
        (
            {"leaseMs": 99, "maxInFlight": 0, "maxDeliveries": 1001, "deadLetterTopic": "-"},
            [
                "'leaseMs' is 99; it must be a whole number from 100 to 43200000.",
                "'maxInFlight' is 0; it must be a whole number from 1 to 50000.",
                "'maxDeliveries' is 1001; it must be a whole number from 0 to 1000.",
                "'-' can't be the name of a topic.",
            ],
        ),
        ({"deadLetterTopic": None}, ["'deadLetterTopic' is null; it must be the name of a topic"]),
        ({"retry": {"minMs": 5, "maxMs": 4}}, ["'retry' waits from 5 to 4 ms"]),
        ({"retry": {"maxMs": 10**11}}, ["from 0 to 31536000000"]),
        ({"retry": {"factor": 0.5}}, ["it must be a number from 1 to 100"]),
        (b'{"retry": {"factor": NaN}}', ["it must be a number from 1 to 100"]),
        ({"retry": {"minMs": 1.5}}, ["'retry.minMs' is 1.5; it must be a whole number"]),
        ({"retry": {"times": 1}}, ['it must be an object such as {"minMs": 1000']),
        ({"retry": []}, ["'retry' is []; it must be an object such as"]),
        ({"levels": {}}, ["'levels' is an object; it must be a list of names"]),
        ({"levels": [1]}, ["'levels' is [1]; it must be a list"]),
        ({"levels": []}, ["'levels' has 0 names"]),
        ({"levels": ["a", "a", "-"]}, ["Level 'a' appears more than once", "Level 2 is '-'; a name has 1 to 200"]),
        ({"levels": ["\ud800"]}, ["Level 0 is '\\ud800'"]),
        (b'{"partitions": 1, "partitions": 2}', ["Setting 'partitions' appears more than once"]),
        (b'{"partitions": NaN}', ["'partitions' is NaN"]),
        (b"[]", ["the body is []; send a JSON object"]),
        (b"{", ["the body is not valid JSON"]),
        (b"\xff", ["the body is not UTF-8"]),
        (b'{"levels": ' + b"[" * 100 + b"]" * 100 + b"}", ["nested deeper than 64"]),
        (b'{"levels": ' + b"[" * 100_000, ["nested deeper than 64"]),
        (b'{"\\ud800": 1}', ["is not known"]),
    ],
)
async def test_each_invalid_setting_is_explained(rig: Rig, body: object, sentences: list[str]) -> None:
    status, shown, _ = await ask(rig, "PUT", "/v1/topics/t", body)
    assert status == 400
    for sentence in sentences:
        assert sentence in shown["detail"], shown["detail"]
    assert rig.service.requests == []


async def test_how_failed_deliveries_are_retried_is_given_and_shown(rig: Rig) -> None:
    body = {"retry": {"minMs": 100, "factor": 1.5}, "maxDeliveries": 5, "deadLetterTopic": "lost"}
    status, shown, _ = await ask(rig, "PUT", "/v1/topics/jobs", body)
    assert (status, shown["maxDeliveries"], shown["deadLetterTopic"]) == (201, 5, "lost")
    assert shown["retry"] == {"minMs": 100, "maxMs": 300_000, "factor": 1.5}
    assert asked(rig).given.retry == Retry(100, 300_000, 1500)


async def test_settings_may_have_a_byte_order_mark_and_whole_floats(rig: Rig) -> None:
    body = '{"leaseMs": 6e4, "retention": {"ms": 600000.0}, "quotas": {"inFlight": 5.0}}'.encode("utf-8-sig")
    assert (await ask(rig, "PUT", "/v1/topics/t", body))[0] == 201
    request = asked(rig)
    numbers = request.given.lease_ms, request.given.retention.ms, request.later.quotas.in_flight
    assert repr(numbers) == "(60000, 600000, 5)"


async def test_a_default_delay_gives_way_to_the_limit_that_is_set(rig: Rig) -> None:
    _, shown, _ = await ask(rig, "PUT", "/v1/topics/jobs", {"retry": {"maxMs": 500}})
    assert shown["retry"] == {"minMs": 500, "maxMs": 500, "factor": 2}
    _, shown, _ = await ask(rig, "PUT", "/v1/topics/jobs", {"retry": {"minMs": 3_600_000}})
    assert shown["retry"] == {"minMs": 3_600_000, "maxMs": 3_600_000, "factor": 2}


async def test_a_name_that_no_topic_has_and_a_body_of_another_type_are_refused(rig: Rig) -> None:
    assert (await ask(rig, "PUT", "/v1/topics/-t"))[0] == 400
    assert (await ask(rig, "PUT", "/v1/topics/"))[0] == 400
    assert (await ask(rig, "PUT", "/v1/topics/t", b"a=1", Content_Type="text/plain"))[0] == 415
    assert (await ask(rig, "PUT", "/v1/topics/t?x=1"))[0] == 400
    assert (await ask(rig, "POST", "/v1/topics/t"))[0] == 405
    assert (await ask(rig, "GET", "/v1/topics/t/what"))[0] == 404
    assert rig.service.requests == []


@pytest.mark.parametrize(
    ("given", "kept"),
    [
        (
            {"policy": "weighted", "weights": {"low": 1, "high": 4}},
            Scheduler("weighted", (("high", 4), ("low", 1))),
        ),
        (
            {"policy": "aged", "overdueAfterMs": {"low": 60000, "high": 1000}},
            Scheduler("aged", (), (("high", 1000), ("low", 60000))),
        ),
    ],
)
async def test_a_scheduler_is_given_shown_and_kept_in_one_order(rig: Rig, given: object, kept: Scheduler) -> None:
    status, shown, _ = await ask(rig, "PUT", "/v1/topics/jobs", {"scheduler": given})
    assert (status, shown["scheduler"]) == (201, given)
    assert asked(rig).given.scheduler == kept


@pytest.mark.parametrize(
    ("scheduler", "says"),
    [
        ("weighted", "it must be an object"),
        ({"weights": {"low": 1}}, "it must be an object"),
        ({"policy": "weighted", "weight": {}}, "it must be an object"),
        ({"policy": "weighted", "weights": [1]}, "it must be an object"),
        ({"policy": "fair"}, "it must be one of strict, weighted, aged"),
        ({"policy": "strict", "weights": {"low": 1}}, "need the policy 'weighted'"),
        ({"policy": "weighted", "weights": {"low": 0}}, "from 1 to 1000"),
        ({"policy": "weighted", "weights": {"low": 1001}}, "from 1 to 1000"),
        ({"policy": "weighted", "weights": {"low": True}}, "a whole number"),
        ({"policy": "weighted", "weights": {"low": 10**30}}, "from 1 to 1000"),
        ({"policy": "weighted", "weights": dict.fromkeys("abcdefghijklmnopq", 1)}, "17 weights"),
        ({"policy": "aged"}, "without overdueAfterMs"),
        ({"policy": "aged", "overdueAfterMs": 5}, "it must be an object"),
        ({"policy": "aged", "overdueAfterMs": {"low": 0}}, "from 1 to 604800000"),
        ({"policy": "aged", "overdueAfterMs": {"low": 1.5}}, "a whole number"),
        ({"policy": "weighted", "overdueAfterMs": {"low": 5}}, "needs the policy 'aged'"),
        ({"policy": "aged", "overdueAfterMs": {"low": 5}, "weights": {"low": 5}}, "need the policy 'weighted'"),
    ],
)
async def test_a_wrong_scheduler_is_refused_with_a_sentence(rig: Rig, scheduler: object, says: str) -> None:
    status, shown, _ = await ask(rig, "PATCH", "/v1/topics/orders", {"scheduler": scheduler})
    assert (status, shown["code"], shown["details"]["field"]) == (400, "bad_request", "scheduler")
    assert says in shown["detail"]
    assert rig.service.requests == []


async def test_retention_and_overflow_are_passed_on_and_shown_without_what_is_no_limit(rig: Rig) -> None:
    body = {"retention": {"ms": 60_000, "bytes": 1 << 20, "messages": 10, "acked": True}, "overflow": "reject"}
    status, shown, _ = await ask(rig, "PUT", "/v1/topics/jobs", body)
    assert (status, shown["retention"], shown["overflow"]) == (201, body["retention"], "reject")
    assert asked(rig).given.retention == Retention(60_000, 1 << 20, 10, acked=True)
    status, shown, _ = await ask(rig, "PUT", "/v1/topics/mail", {"retention": {"messages": 5, "acked": False}})
    assert (status, shown["retention"], shown["overflow"]) == (201, {"messages": 5}, "reject")


@pytest.mark.parametrize(
    ("setting", "value", "sentence"),
    [
        ("retention", 5, "'retention' is 5; it must be an object such as"),
        ("retention", {"hours": 1}, "'retention' is an object; it must be an object such as"),
        ("retention", {"ms": 0}, "or be left out for no limit."),
        ("retention", {"ms": 999}, "'retention.ms' is 999; it must be a whole number from 1000 to"),
        ("retention", {"messages": True}, "'retention.messages' is true; it must be a whole number"),
        ("retention", {"bytes": 1024}, "'retention.bytes' is 1024; it must be a whole number from 1048576 to"),
        ("retention", {"acked": 1}, "'retention.acked' is 1; it must be true or false."),
        ("overflow", "drop", "'overflow' is \"drop\"; it must be one of drop-oldest, reject, drop-lowest."),
        ("overflow", 1, "'overflow' is 1; it must be one of"),
        ("dedupeWindowMs", 999, "'dedupeWindowMs' is 999; it must be a whole number from 1000 to 604800000, or 0."),
        (
            "dedupeWindowMs",
            604_800_001,
            "'dedupeWindowMs' is 604800001; it must be a whole number from 1000 to 604800000, or 0.",
        ),
        ("dedupeWindowMs", True, "'dedupeWindowMs' is true; it must be a whole number"),
        ("autoCreateConsumers", 0, "'autoCreateConsumers' is 0; it must be true or false."),
        ("consumerStart", "newest", "'consumerStart' is \"newest\"; it must be one of earliest, latest."),
        ("consumerStart", 1, "'consumerStart' is 1; it must be one of earliest, latest."),
    ],
)
async def test_a_value_out_of_range_is_refused_with_an_explanation(
    rig: Rig, setting: str, value: object, sentence: str
) -> None:
    status, shown, _ = await ask(rig, "PUT", "/v1/topics/jobs", {setting: value})
    assert (status, shown["code"]) == (400, "bad_request")
    assert sentence in shown["detail"]
    assert shown["details"]["field"] == setting


async def test_a_purge_says_how_many_messages_are_gone_and_from_which_index_on(rig: Rig) -> None:
    rig.service.store(count=7)
    await ask(rig, "POST", "/v1/topics/orders/messages:batch", [{"message": 1, "delayMs": 60_000}] * 2)
    status, shown, headers = await ask(rig, "POST", "/v1/topics/orders/purge", FalconQ_Min_Index="5")
    assert (status, shown) == (200, {"status": "topic purged", "topic": "orders", "count": 7})
    assert (headers["FalconQ-Index"], rig.service.waited_for) == (str(rig.service.index), [5])
    assert (await ask(rig, "POST", "/v1/topics/orders/purge?delayed=true"))[1]["count"] == 2
    assert (await ask(rig, "POST", "/v1/topics/orders/purge?delayed=yes"))[0] == 400
    assert (await ask(rig, "POST", "/v1/topics/nothing/purge"))[0] == 404
    assert (await ask(rig, "POST", "/v1/topics/orders/purge", {"level": "low"}))[0] == 400
    assert (await ask(rig, "POST", "/v1/topics/orders/purge?level=low"))[0] == 400
    assert (await ask(rig, "GET", "/v1/topics/orders/purge"))[0] == 405
