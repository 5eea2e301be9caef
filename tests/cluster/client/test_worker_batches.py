"""A batch handler gets lists of jobs, and a pull whose response is lost costs no lease time."""

import asyncio
import itertools
import json
from dataclasses import dataclass
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import msgspec
import pytest

from falconq_cluster.client import AsyncClient, Cancelled, Client, Handlers, NewMessage, Queue, RejectMessage
from tests.cluster.support.relay import cut_at, relay
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

LONG_MS = 3_600_000
_numbers = itertools.count()


@dataclass
class Row:
    number: int


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("batches")) as running:
        yield running


@pytest.fixture
def client(node):
    with Client(node.url, timeout_s=DEADLINE_SECONDS) as opened:
        yield opened


def topic_with(client, messages):
    name = f"t{next(_numbers)}"
    client.put_topic(name, {"retry": {"minMs": LONG_MS, "maxMs": LONG_MS}})
    client.publish_batch(name, messages)
    return name


def dead(client, topic):
    return [each.message for each in client.pull(f"{topic}.dead", "reader", count=10)]


def test_jobs_from_binary_records_equal_the_messages_of_a_json_pull(client):
    odd = [msgspec.Raw(b"[1e400, 19.90]"), NewMessage("ä", "high", "käy", {"a": "ü"}), None, b"base64"]
    topic, jobs = topic_with(client, [1, {"a": [2.5]}, *odd]), []
    client.publish_bytes(topic, [b"\x00\xff", b""])
    worker = client.worker(topic, "worker", batch=100, mix_keys=True)
    worker.handler(jobs.extend)
    assert worker.drain() == 8

    def shown(message):
        fields = msgspec.structs.asdict(message) | {"lease": None, "topic": None, "consumer": None}
        return fields, message.raw, message.lease.id.rpartition(".")[0], len(message.lease.expires_at)

    assert list(map(shown, jobs)) == list(map(shown, client.pull(topic, "json", count=100)))
    consumer = client.consumer(topic, "worker")
    assert (consumer.in_flight, consumer.lag_count) == (0, 0)


def test_a_pull_that_prefers_binary_records_gets_json_when_they_would_hide_something(node, client):
    def content_type(consumer, **body):
        headers = {"Content-Type": "application/json", "Prefer": "wait=1, compact"}
        url = f"{node.url}/v1/topics/{topic}/consumers/{consumer}/pull"
        with urlopen(Request(url, json.dumps(body).encode(), headers), timeout=DEADLINE_SECONDS) as response:
            return response.headers["Content-Type"]

    topic = topic_with(client, [1, 2])
    client.put_consumer(topic, "ordered", {"ordering": "partition"})
    assert content_type("plain") == "application/vnd.falconq.records"
    assert content_type("plain", ack=[f"0.0.{'0' * 32}"]) == content_type("ordered") == "application/json"


def test_a_batch_is_acknowledged_except_for_the_jobs_that_fail_alone(client):
    topic, batches = topic_with(client, [{"number": 1}, {"number": "?"}, {"number": 3}, {"number": 4}]), []
    worker = client.worker(topic, "c", batch=100, message_type=Row)

    @worker.handler
    def store(jobs):
        batches.append([job.message.number for job in jobs])
        jobs[1].fail(RejectMessage("no such row"))

    assert worker.drain() == 2
    assert batches == [[1, 3, 4]]
    assert dead(client, topic) == [{"number": 3}]
    assert any("not a valid Row" in each.error for each in client.consumer(topic, "c").last_errors)


def test_an_exception_is_the_outcome_of_the_whole_batch(client):
    topic = topic_with(client, [1, 2, 3])
    worker = client.worker(topic, "c", batch=10)

    @worker.handler
    def refuse(jobs):
        raise RejectMessage("the table is gone")

    assert worker.drain() == 0
    assert dead(client, topic) == [1, 2, 3]


def test_a_batch_handler_that_never_ran_acknowledges_nothing(client):
    worker = client.worker(topic_with(client, [1]), "c", batch=10)

    @worker.handler
    def lazy(jobs):
        yield from jobs

    assert worker.drain() == 0


def test_a_batch_handler_takes_no_middleware(client):
    worker = client.worker("unused", "c", batch=10)
    worker.handler(lambda jobs: None)
    worker.middleware(lambda job, handle: handle(job))
    with pytest.raises(TypeError, match="middleware"):
        worker.drain()


async def test_an_async_batch_has_one_job_of_each_ordered_key(node, client):
    topic = topic_with(client, [NewMessage(f"{key}{n}", partition_key=key) for n in range(3) for key in "ab"])
    client.put_consumer(topic, "c", {"ordering": "key", "messagesPerKey": 10})
    batches = []
    async with AsyncClient(node.url, timeout_s=DEADLINE_SECONDS) as other:
        worker = other.worker(topic, "c", batch=10, mix_keys=True)

        @worker.handler
        async def store(jobs):
            batches.append(sorted(job.message for job in jobs))

        assert await worker.drain() == 6
    assert batches == [["a0", "b0"], ["a1", "b1"], ["a2", "b2"]]


async def test_a_stop_cancels_a_slow_async_batch_and_releases_its_jobs(node, client):
    topic = topic_with(client, [1, 2])
    async with AsyncClient(node.url, timeout_s=DEADLINE_SECONDS) as other:
        worker = other.worker(topic, "c", batch=10, stop_s=0.01, wait_ms=10, lease_ms=LONG_MS)

        @worker.handler
        async def hang(jobs):
            worker.stop()
            await asyncio.Event().wait()

        await worker.run()
    assert [(each.message, each.delivery_count) for each in client.pull(topic, "c", count=2)] == [(1, 1), (2, 1)]


def test_a_worker_gets_the_leases_of_a_pull_whose_response_was_lost(node, client):
    topic, handled = topic_with(client, list(range(5))), []
    with relay(node.http_port) as proxy, Client(proxy.url, timeout_s=DEADLINE_SECONDS) as behind:
        # The cut falls in the binary body. The worker also reads its topic, before or after its first pull.
        proxy.actions += [cut_at(b"\0")] * 2
        worker = behind.worker(topic, "c", concurrency=3, lease_ms=LONG_MS)
        worker.handler(lambda job: handled.append((job.message, job.delivery_count)))
        assert worker.drain() == 5
        assert b"Pull-Retry" in [head for head in proxy.heads if b"/pull" in head][1]
    assert sorted(handled) == [(number, 1) for number in range(5)]


def test_only_a_retry_with_the_same_id_gets_the_same_leases(node, client):
    topic = topic_with(client, list(range(8)))

    def pull(pull_id, **headers):
        named = {"Content-Type": "application/json", "Pull-Id": pull_id} | headers
        with urlopen(Request(f"{node.url}/v1/topics/{topic}/consumers/c/pull", b'{"max": 2}', named)) as response:
            return [(each["message"], each["lease"]["id"]) for each in json.load(response)["deliveries"]]

    retry = {"Pull-Retry": "true"}
    first = pull("a" * 32)
    assert pull("a" * 32, **retry) == first
    assert [message for message, _ in pull("b" * 32, **retry)] == [2, 3]
    assert [message for message, _ in pull(first[0][1][-32:], **retry)] == [4, 5]
    client.settle(topic, "c", ack=[lease for _, lease in first])
    assert [message for message, _ in pull("a" * 32, **retry)] == [6, 7]
    with pytest.raises(HTTPError, match="400") as refused:
        pull("guessable")
    refused.value.close()


def test_a_batch_that_ends_for_a_cancelled_job_costs_the_others_no_try_and_keeps_their_progress(client):
    topic, seen = topic_with(client, [NewMessage(each, keep_outcome_ms=LONG_MS) for each in "ab"]), []
    handlers = Handlers(consumer="c")

    @handlers.on(Queue(topic, str, int), batch=10)
    def handle(jobs):
        seen.append([(job.message, job.progress, job.delivery_count) for job in jobs])
        if len(jobs) == 2:
            client.cancel_jobs(topic, "c", [jobs[0].job_id])
            for job in jobs:
                job.set_progress("half")
            wait_for("the job is cancelled", lambda: jobs[0].is_cancelled)
            raise Cancelled
        return [1]

    assert handlers.drain(client) == 1
    assert seen == [[("a", None, 1), ("b", None, 1)], [("b", "half", 1)]]
