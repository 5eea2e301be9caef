"""A `Queue` with `log` creates a topic that keeps finished messages, and subscribers can filter it by headers."""

import json
from dataclasses import dataclass

import pytest
import urllib3

from falconq_cluster.client import Client, Handlers, NewMessage, Queue, Spread
from falconq_cluster.client.calls.pulls import next_batch
from falconq_cluster.client.errors import BadRequest, PreconditionFailed, TopicNotFound
from tests.unit.jobs.memory_node import memory_node

PRODUCTION = "workQueue=true retention=256MiB keepOutcomeMs=1d"
LOG = Queue("new", int, log=True)


@dataclass
class Event:
    kind: str
    order: int


def drain(client, queue, **options):
    seen, handlers = [], Handlers()
    handlers.on(queue, **options)(lambda job: seen.append(job.message))
    assert handlers.drain(client) == len(seen)
    return seen


def from_a_job(client, act):
    client.publish("first", 0, keep_outcome_ms="1h")
    worker = client.worker("first")
    worker.handler(act)
    assert worker.drain() == 1


def through_a_producer(client):
    with client.producer("new") as producer:
        producer.publish(NewMessage(1, work_queue=False))


def from_the_outbox(client):
    _, body = LOG.outbox_row(1)
    row = json.loads(body)
    client.publish("new", NewMessage(row["message"], work_queue=row["workQueue"]))


PATHS = {
    "publish": lambda client: LOG.publish(client, 1),
    "delayed": lambda client: LOG.publish(client, 1, delay_ms="1h"),
    "batch": lambda client: LOG.publish_batch(client, [1, 2]),
    "atomic": lambda client: LOG.publish_batch(client, [1, 2], atomic=True),
    "producer": through_a_producer,
    "outbox": from_the_outbox,
    "schedule": lambda client: LOG.put_schedule(client, "hourly", 1, every_ms="1h"),
    "limit": lambda client: LOG.limit_key(client, "acme", rate="1/s"),
    "forward": lambda client: from_a_job(client, lambda job: LOG.forward(job, [1])),
    "final job": lambda client: from_a_job(client, lambda job: LOG.set_final_job(job, 1)),
    "worker": lambda client: drain(client, LOG),
    "subscriber": lambda client: drain(client, LOG, consumer="billing"),
    "filter": lambda client: drain(client, Queue("new", int), consumer="billing", only={"type": "paid"}),
}


@pytest.mark.parametrize("send", PATHS.values(), ids=PATHS)
@pytest.mark.parametrize("defaults", ["", PRODUCTION])
def test_a_missing_topic_becomes_what_a_declared_log_is(send, defaults):
    with memory_node(topic_defaults=defaults) as url, Client(url) as client:
        send(client)
        created = client.topic("new").settings
        declared = client.put_topic("declared", {"workQueue": False}).settings
    assert not created.get("workQueue")
    assert not created["retention"].get("acked")
    assert created | {"deadLetterTopic": ""} == declared | {"deadLetterTopic": ""}


def test_a_message_that_asks_for_nothing_gets_the_defaults_of_the_node():
    with memory_node(topic_defaults=PRODUCTION) as url, Client(url) as client:
        client.publish("new", 1)
        assert client.topic("new").settings["workQueue"]


def test_a_named_subscriber_of_a_queue_creates_no_topic(client):
    assert drain(client, Queue("new", int), consumer="billing") == []
    with pytest.raises(TopicNotFound):
        client.topic("new")


def test_a_subscriber_of_a_log_refuses_a_work_queue_until_that_has_become_a_log(client):
    Queue("new", int).publish(client, 1)
    with pytest.raises(PreconditionFailed, match="is a work queue"):
        drain(client, LOG, consumer="billing")
    assert client.consumers("new") == []
    client.put_topic("new", {"workQueue": False})
    assert drain(client, LOG, consumer="billing") == drain(client, LOG, consumer="mail") == [1]


def test_a_pull_cannot_ask_for_both_kinds_of_topic(client):
    call = next_batch("new", "c", {}, ack=(), count=1, wait_ms=0, lease_ms=30_000, work_queue=True, needs_log=True)
    with pytest.raises(BadRequest, match="both"):
        client.ask(call)


def test_subscribers_in_one_process_get_the_kinds_that_the_publisher_has_put_into_a_header(client):
    orders = Queue("orders", Event, log=True, headers=lambda event: {"type": event.kind})
    handlers, billed, mailed = Handlers(concurrency=1), [], []
    handlers.on(orders, consumer="billing", only={"type": "paid"})(lambda job: billed.append(job.headers))
    handlers.on(orders, consumer="mail")(lambda job: mailed.append(job.message.kind))
    orders.publish_batch(client, [Event("placed", 1), Event("paid", 1)], headers={"shop": "a"})
    assert handlers.drain(client) == 3
    assert billed == [{"type": "paid", "shop": "a"}]
    assert mailed == ["placed", "paid"]
    with pytest.raises(ValueError, match="has a handler already for the consumer billing"):
        handlers.on(orders, consumer="billing", only={"type": "placed"})(print)


def test_a_skipped_message_need_not_fit_the_type_and_reaches_no_middleware(client):
    orders, handlers, seen = Queue("orders", Event, log=True), Handlers(consumer="billing"), []
    handlers.on(orders, only={"type": ["paid"]})(lambda _: None)
    handlers.middleware(lambda job, handle: (seen.append(job.message), handle(job))[1])
    client.publish("orders", "of a kind that this subscriber does not know", headers={"type": "audited"})
    orders.publish(client, Event("paid", 1), headers={"type": "paid"})
    assert handlers.drain(client) == 1
    billing = client.consumer("orders", "billing")
    assert (seen, billing.lag_count, billing.in_flight, billing.failed) == ([Event("paid", 1)], 0, 0, 0)


def test_a_batch_handler_gets_only_the_jobs_that_pass(client):
    client.publish_batch("t", [NewMessage(number, headers={"rest": str(number % 10)}) for number in range(100)])
    worker, batches = client.worker("t", "c", batch=4, only={"rest": ["0", "1"]}), []
    worker.handler(lambda jobs: batches.append([job.message for job in jobs]))
    assert worker.drain() == 20
    assert sorted(number for batch in batches for number in batch) == [each for each in range(100) if each % 10 < 2]
    assert all(batches)
    assert client.consumer("t", "c").lag_count == 0


@pytest.mark.parametrize(
    ("topic", "consumer", "only", "reason"),
    [
        ("t", None, {"type": "paid"}, "named consumer"),
        ("t", "-", {"type": "paid"}, "named consumer"),
        (Spread("t", 2), "c", {"type": "paid"}, "single topic"),
        ("t", "c", {}, "maps the names"),
        ("t", "c", ["paid"], "maps the names"),
        ("t", "c", {"": "paid"}, "name of a header"),
        ("t", "c", {"type": []}, "list of strings"),
        ("t", "c", {"type": [1]}, "list of strings"),
        ("t", "c", {"type": None}, "list of strings"),
        ("t", "c", {"type": b"paid"}, "list of strings"),
        ("t", "c", {"type": {"not": "paid"}}, "list of strings"),
    ],
)
def test_a_mistaken_filter_is_refused_before_the_worker_starts(client, topic, consumer, only, reason):
    with pytest.raises(ValueError, match=reason):
        client.worker(topic, consumer, only=only)


def test_a_large_batch_without_a_key_stores_nothing_unless_all_of_it_has_room(client, url):
    client.put_topic("t", {"retention": {"messages": 4000}})

    def append(count):
        return urllib3.request("POST", f"{url}/v1/topics/t/stream", json=list(range(count)), retries=False).status

    assert (append(2500), append(2000), client.topic("t").stored_count) == (204, 429, 2500)
    assert (append(1500), client.topic("t").stored_count) == (204, 4000)
