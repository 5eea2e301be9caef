"""A 2xx means that everything was stored as it was meant, also for a sender that reads only the status."""

import json
from collections.abc import Iterator
from io import BytesIO
from typing import Any
from uuid import uuid4

import pytest

from falconq_cluster.common import min_release
from falconq_cluster.common.errors import ERROR_CODES
from falconq_cluster.server.gateway.declarations import COMPACT, NDJSON
from falconq_cluster.server.machine.format.records import pack_record
from tests.cluster.support.clients import Answer, Http
from tests.cluster.support.processes import Node
from tests.cluster.support.queues import Queue
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import until
from tests.publishing import LENIENT

BATCH, STREAM = "/messages:batch", "/stream"
KEY = {"Idempotency-Key": "k"}
EVENT = {"specversion": "1.0", "source": "/till", "type": "paid"}


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with single_node(tmp_path_factory.mktemp("node")) as started:
        yield started


@pytest.fixture
async def topic(node: Node, http: Http) -> Queue:
    made = Queue(http, node.url, uuid4().hex)
    await made.put(partitions=3)
    return made


async def post(topic: Queue, path: str, data: object, content_type: str, headers: Any = None) -> Answer:
    url = f"{topic.url}/v1/topics/{topic.name}{path}"
    return await topic.http.call("POST", url, data=data, headers={"Content-Type": content_type} | (headers or {}))


async def count_of(topic: Queue) -> int:
    return (await topic.stored())["messages"]


def envelopes(count: int, **fields: object) -> list[dict[str, object]]:
    return [{"message": number, **fields} for number in range(count)]


@pytest.mark.parametrize("headers", [{}, KEY])
@pytest.mark.parametrize("count", [2, 2500])
@pytest.mark.parametrize(
    ("last", "code"),
    [
        ({"message": "line", "host": "web-1"}, "unknown_field"),
        ({"message": 1, "priority": "none"}, "unknown_priority"),
        ({"message": 1, "partitionID": 3}, "unknown_partition"),
    ],
)
async def test_an_invalid_message_refuses_its_whole_batch(topic: Queue, last, code, count, headers):
    refused = await topic.send("POST", BATCH, [*envelopes(count), last], headers)
    assert (refused.status, refused.body["code"], refused.body["details"]["place"]) == (
        ERROR_CODES[code].status,
        code,
        count,
    )
    assert await count_of(topic) == 0
    assert (await topic.send("POST", BATCH, envelopes(count + 1), headers)).status == 200
    assert await count_of(topic) == count + 1


async def test_an_invalid_line_or_event_refuses_its_whole_batch(topic: Queue):
    assert (await post(topic, BATCH, '{"message": 1}\n{"mesage": 2}', NDJSON)).status == 400
    events = [EVENT | {"id": "1"}, EVENT | {"id": "2", "falconqpriority": "none"}]
    assert (await post(topic, BATCH, json.dumps(events), "application/cloudevents-batch+json")).status == 400
    assert await count_of(topic) == 0


@pytest.mark.parametrize("headers", [LENIENT, {min_release.HEADER: "0.9"}, {min_release.HEADER: "0.10"}])
async def test_a_sender_that_reads_the_results_gets_200_and_keeps_its_valid_messages(topic: Queue, headers):
    answer = await topic.send("POST", BATCH, [{"message": 1}, {"message": 2, "priority": "none"}], headers)
    assert (answer.status, [each.get("code") for each in answer.body["results"]]) == (200, [None, "unknown_priority"])
    assert await count_of(topic) == 1


async def test_naming_a_later_release_does_not_make_a_batch_lenient(topic: Queue):
    headers = {min_release.HEADER: min_release.RELEASE}
    answer = await topic.send("POST", BATCH, [{"message": 1}, {"message": 2, "priority": "none"}], headers)
    assert (answer.status, await count_of(topic)) == (400, 0)


@pytest.mark.parametrize(
    ("path", "content_type", "body"),
    [
        (BATCH, "application/json", json.dumps(envelopes(50)).encode()),
        (BATCH, NDJSON, b'{"message": 1}\n' * 50),
        (BATCH, COMPACT, pack_record(b"1") * 50),
        (STREAM, NDJSON, b"1\n" * 50),
    ],
    ids=["array", "lines", "records", "stream"],
)
async def test_a_batch_that_does_not_fit_into_its_topic_gets_429_and_stores_nothing(
    topic: Queue, path, content_type, body
):
    await topic.put(partitions=3, retention={"messages": 90})
    assert (await post(topic, path, body, content_type)).status < 300
    refused = await post(topic, path, body, content_type)
    assert (refused.status, refused.body["code"], "Retry-After" in refused.headers) == (429, "topic_full", True)
    assert ("stored" in refused.body["details"], await count_of(topic)) == (False, 50)


async def test_finished_messages_make_room_for_a_batch_that_needs_most_of_its_topic(topic: Queue):
    await topic.put(partitions=3, retention={"messages": 100})
    await topic.publish(*range(60))
    assert len(await topic.finish(60)) == 60

    async def is_stored() -> bool:
        return (await topic.send("POST", BATCH, envelopes(90))).status == 200

    await until("the batch is stored", is_stored)


async def test_a_batch_beyond_one_entry_is_stored_in_parts_and_in_order(topic: Queue):
    results = (await topic.call("POST", BATCH, envelopes(2500, partitionKey="one")))["results"]
    assert [each["offset"] for each in results] == list(range(2500))
    assert (await topic.call("GET", f"/messages/{results[-1]['id']}"))["message"] == 2499


async def test_a_batch_is_split_if_its_bytes_or_its_record_batches_exceed_one_entry(topic: Queue):
    large = json.dumps([{"message": "x" * 1_040_000}] * 4).encode()
    assert (await post(topic, BATCH, BytesIO(large), "application/json")).status == 200
    await topic.call("POST", BATCH, [{"message": 1, "ttlMs": 3_600_000 + number} for number in range(500)])
    assert await count_of(topic) == 504


async def test_the_refusal_of_a_later_part_says_what_is_stored(topic: Queue):
    await topic.put(partitions=3, retention={"messages": 1500})
    without_key = await topic.send("POST", BATCH, envelopes(4000))
    assert (without_key.status, await count_of(topic)) == (429, 0)
    refused = await topic.send("POST", STREAM, list(range(4000)), KEY)
    assert (refused.status, refused.body["details"]["stored"]) == (429, [[0, 999]])
    assert refused.body["detail"].startswith("only 1000 of 4000 messages are stored")
    assert await count_of(topic) == 1000


@pytest.mark.parametrize(("path", "body"), [(BATCH, envelopes(4000)), (STREAM, list(range(4000)))], ids=[BATCH, STREAM])
async def test_a_repeat_with_its_key_stores_only_what_is_missing(topic: Queue, path, body):
    await topic.put(partitions=3, retention={"messages": 1500})
    refused = await topic.send("POST", path, body, KEY)
    listed = sum(last - first + 1 for first, last in refused.body["details"]["stored"])
    assert (refused.status, listed) == (429, await count_of(topic))
    await topic.call("PATCH", "", {"retention": {"messages": 100_000}})
    completed, repeated = [await topic.send("POST", path, body, KEY) for _ in range(2)]
    assert completed.status == repeated.status < 300
    assert ["Idempotency-Replayed" in each.headers for each in (completed, repeated)] == [False, True]
    assert await count_of(topic) == 4000


async def test_a_rate_limit_accepts_or_refuses_all_parts_of_a_batch(topic: Queue):
    await topic.put(partitions=3, quotas={"publishesPerSecond": 10})
    statuses = [(await topic.send("POST", BATCH, envelopes(2500))).status for _ in range(2)]
    assert (statuses, await count_of(topic)) == ([200, 429], 2500)


async def test_an_expected_offset_includes_the_earlier_messages_of_its_batch(topic: Queue):
    def expecting(*offsets: int) -> list[dict[str, object]]:
        return [{"message": 1, "partitionID": 0, "expectedLastOffset": each} for each in offsets]

    assert (await topic.send("POST", BATCH, expecting(-1, 0, 1))).status == 200
    assert (await topic.send("POST", BATCH, expecting(2, 2))).body["code"] == "offset_conflict"
    assert await count_of(topic) == 3


@pytest.mark.parametrize("content_type", ["text/plain;charset=UTF-8", "application/octet-stream", "text/json"])
async def test_an_envelope_with_a_default_content_type_is_refused_with_the_remedy(topic: Queue, content_type):
    envelope = json.dumps({"message": {"user": 7}, "delayMs": "1h", "priority": "high", "partitionKey": "7"})
    refused = await post(topic, "/messages", envelope, content_type)
    assert (refused.status, "'Content-Type: application/json'" in refused.body["detail"]) == (415, True)
    others = ["[error] message", '{"level": "info"}', '{"message": cut', '{"a": {"message": 1}}']
    assert [(await post(topic, "/messages", each, content_type)).status for each in others] == [201] * 4
    assert await count_of(topic) == 4


async def test_a_raw_publish_takes_the_headers_that_a_raw_response_has(topic: Queue):
    own = {"FalconQ-Header-eventType": "paid%20%C3%A4", "FalconQ-Header-encoding": "base64"}
    published = await post(topic, "/messages", "text", "text/plain", own)
    shown = await topic.call("GET", f"/messages/{published.body['id']}")
    assert shown["headers"] == {"contentType": "text/plain", "eventType": "paid ä"}
    for wrong in ({"FalconQ-Header-a": "%ff"}, {"FalconQ-Header-a": "x" * 4097}, {"FalconQ-Header-": "x"}):
        assert (await post(topic, "/messages", "text", "text/plain", wrong)).status == 400
    refused = await topic.send("POST", "/messages", {"message": 1}, own)
    assert (refused.status, "the field 'headers'" in refused.body["detail"]) == (400, True)


async def test_a_repeated_consume_or_auto_commit_with_its_idempotency_key_gets_the_same_messages(topic: Queue):
    await topic.publish("a", "b", "c", partitionKey="one")

    async def consume(key: str) -> str:
        url = f"{topic.url}/topic/{topic.name}/consume?consumerID=c"
        return (await topic.http.call("POST", url, headers={"Idempotency-Key": key})).body["messages"][0]["message"]

    async def pull(key: str) -> str:
        pulled = await topic.send("POST", "/consumers/c/pull", {"autoCommit": True, "max": 1}, {"Idempotency-Key": key})
        return pulled.body["deliveries"][0]["message"]

    assert [await consume(key) for key in ("/" * 256, "/" * 256, "next")] == ["a", "a", "b"]
    assert [await pull("last"), await pull("last")] == ["c", "c"]


@pytest.mark.parametrize(("ordering", "warning_count"), [("partition", 1), ("key", 0)])
async def test_adding_partitions_warns_if_it_reorders_the_keys_of_a_consumer(topic: Queue, ordering, warning_count):
    await topic.call("PUT", "/consumers/c", {"ordering": ordering})
    assert len((await topic.call("PATCH", "", {"partitions": 5})).get("warnings", [])) == warning_count
    assert "warnings" not in await topic.call("PATCH", "", {"partitions": 5})
