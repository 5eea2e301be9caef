"""Values that programs compute every day are accepted, and a handler learns what it needs."""

from dataclasses import dataclass
from datetime import timedelta

import msgspec
import pytest

from falconq_cluster.client import Job, NewMessage
from falconq_cluster.client.calls.building import JSON
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.client.errors import BadRequest
from falconq_cluster.testing import make_job

TOPIC = "/v1/topics/t"
CONSUMER = f"{TOPIC}/consumers/-"


@dataclass
class Email:
    to: str


def send(client, method, target, body=b"", headers=JSON):
    data = body if isinstance(body, bytes) else msgspec.json.encode(body)
    return client.ask(Call(method, target, lambda reply: msgspec.json.decode(reply.body or b"null"), data, headers))


def test_a_delay_that_has_just_passed_is_no_delay(client):
    late = timedelta(seconds=-2)
    assert client.publish("t", 1, delay_ms=late).due_at is None
    [message] = client.pull("t", "c")
    message.nack(delay_ms=late)
    client.change_message("t", client.publish("t", 2, delay_ms="1h").id, delay_ms=-0.5)
    assert sorted(each.message for _ in range(2) for each in client.pull("t", "c", wait_ms="10s")) == [1, 2]


def test_an_empty_batch_has_no_results(client):
    assert client.publish_batch("t", []) == client.publish_batch("t", [], atomic=True) == []
    assert client.publish_bytes("t", []) == []


def test_every_duration_over_http_takes_a_unit(client):
    message = b'{"message": {"a": 19.90, "a": "2h", "delayMs": "2h"}, "ttlMs": "1d", "keepOutcomeMs": "1h"}'
    send(client, "POST", f"{TOPIC}/messages", message)
    later = [
        send(client, "POST", f"{TOPIC}/messages", {"message": 1, "delayMs": "2h"}),
        *send(client, "POST", f"{TOPIC}/messages:batch", [{"message": 1, "delayMs": "2h"}])["results"],
        send(client, "POST", f"{TOPIC}/messages", b"raw", {"Content-Type": "text/plain", "FalconQ-Delay-Ms": "2h"}),
    ]
    assert [client.job("t", each["id"]).status for each in later] == ["delayed"] * 3
    send(client, "PATCH", f"{TOPIC}/messages/{later[0]['id']}", {"delayMs": "3h"})
    assert send(client, "GET", f"{TOPIC}/messages/{later[0]['id']}?waitMs=5ms")["status"] == "delayed"

    [delivery] = send(client, "POST", f"{CONSUMER}/pull", {"waitMs": "1s", "leaseMs": "2m"})["deliveries"]
    lease = delivery["lease"]["id"]
    send(client, "POST", f"{CONSUMER}/ack", {"extend": [{"id": lease, "leaseMs": "5m"}]})
    send(client, "POST", f"{CONSUMER}/ack", {"nack": [{"id": lease, "delayMs": "1h"}]})
    assert client.job("t", delivery["id"]).status == "retrying"
    assert client.peek("t").messages[0].raw == b'{"a": 19.90, "a": "2h", "delayMs": "2h"}'


@pytest.mark.parametrize("text", ["soon", "2000", "400d", "1M"])
def test_a_text_that_is_no_valid_delay_is_refused_by_name(client, text):
    with pytest.raises(BadRequest, match="delayMs"):
        send(client, "POST", f"{TOPIC}/messages", {"message": 1, "delayMs": text})


def test_a_route_without_a_body_takes_an_empty_object_but_no_field(client):
    client.publish("t", 1)
    with pytest.raises(BadRequest, match="takes no body"):
        send(client, "POST", f"{TOPIC}/purge", {"delayed": True})
    assert send(client, "POST", f"{TOPIC}/purge", b"{ }\n")["count"] == 1


def test_lists_take_a_partition_key_by_that_name(client):
    client.publish_batch("t", [NewMessage(key, partition_key=key) for key in "ab"])
    assert [each.message for each in client.jobs("t", status="waiting", partition_key="b")] == ["b"]
    for each in client.pull("t", "c", count=2):
        each.reject("no")
    assert [each.message for each in client.dead_letters("t", partition_key="a").dead_letters] == ["a"]
    assert [each["message"] for each in send(client, "GET", f"{CONSUMER}/jobs?status=dead&partitionKey=a")["jobs"]] == [
        "a"
    ]


@pytest.mark.parametrize("try_count", [1, 3])
def test_a_handler_knows_its_last_try(client, try_count):
    client.put_topic("t", {"maxDeliveries": try_count, "retry": {"minMs": 0, "maxMs": 0}})
    client.publish_batch("t", [1, 2])
    seen, worker = {1: [], 2: []}, client.worker("t", "c")

    @worker.handler
    def fail(job):
        seen[job.message].append(job.is_last_try)
        raise ValueError

    while len(client.dead_letters("t").dead_letters) < 2:
        worker.drain()
    assert seen[1] == seen[2] == [False] * (try_count - 1) + [True]
    assert make_job(1, is_last_try=True).is_last_try


def test_a_handler_that_expects_a_model_gets_a_warning_if_nothing_decodes_it(client, caplog):
    def typed(job: Job[Email]): ...
    def batch(jobs: list[Job[Email | None]]): ...
    def plain(job: Job[dict[str, str]]): ...
    def unknown(job: Job[Missing]): ...  # noqa: F821

    client.worker("t", message_type=Email).handler(typed)
    for each in (plain, unknown, print):
        client.worker("t").handler(each)
    assert not caplog.records
    client.worker("t").handler(typed)
    client.worker("t", batch=2).handler(batch)
    assert ["message_type=Email" in each.getMessage() for each in caplog.records] == [True, True]
