"""The client takes an application's ordinary code: models, typed workers, draining and forwarding."""

import asyncio
import inspect
import threading
import typing
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Annotated, Literal
from uuid import UUID

import msgspec
import pydantic
import pytest

from falconq_cluster import outbox
from falconq_cluster.client import AsyncClient, Client, LeasedMessage, NewMessage, Published, Queue, RetryLater, Spread
from falconq_cluster.client.errors import BatchError, Unreachable
from falconq_cluster.client.workers.engine import stopping
from falconq_cluster.testing import make_job
from tests.cluster.support.processes import free_ports
from tests.cluster.support.waiting import DEADLINE_SECONDS


@pytest.fixture
def client(falconq_client):
    return falconq_client


class Order(pydantic.BaseModel):
    number: int = pydantic.Field(alias="orderNumber")
    price: Decimal = Decimal("19.90")
    at: datetime = datetime(2030, 1, 1, tzinfo=UTC)
    weight: float = 1.0


@dataclass
class Parcel:
    number: int


class Label(msgspec.Struct):
    number: int


@dataclass
class Shipment:
    order: Order


@pydantic.dataclasses.dataclass
class Link:
    url: pydantic.HttpUrl


ORDER = Order(orderNumber=17)
AS_JSON = {"orderNumber": 17, "price": "19.90", "at": "2030-01-01T00:00:00Z", "weight": 1.0}


def values(client, topic):
    return [each.message for each in client.replay(topic).messages]


def drained(client, topic="shop", **options):
    worker, jobs = client.worker(topic, "billing", **options), []
    worker.handler(jobs.append)
    assert worker.drain() == len(jobs)
    return jobs


# Models.


def test_every_way_to_publish_takes_a_pydantic_model(client):
    client.publish("shop", ORDER)
    client.publish_batch("shop", [ORDER, NewMessage(ORDER), {"orders": [ORDER]}])
    with client.producer("shop") as producer:
        producer.publish(ORDER)
    assert values(client, "shop") == [AS_JSON, AS_JSON, AS_JSON, {"orders": [AS_JSON]}, AS_JSON]


def test_a_value_that_json_cannot_encode_is_refused_inside_a_model_too(client):
    infinite = Order(orderNumber=1, weight=float("inf"))
    for message in (infinite, [infinite], Shipment(infinite)):
        with pytest.raises(ValueError, match="no number inf"):
            client.publish("shop", message)
    with pytest.raises(TypeError, match="JSON has no object"):
        client.publish("shop", {"a": object()})


@pytest.mark.parametrize(
    ("kind", "value", "misfit", "reason"),
    [
        (Order, ORDER, {"orderNumber": "secret"}, "valid Order: orderNumber: Input should be a valid integer"),
        (Parcel, Parcel(1), {"number": "secret"}, "valid Parcel: Expected `int`, got `str` - at `$.number`"),
        (Label, Label(1), {}, "missing required field `number`"),
        (Shipment, Shipment(ORDER), {"order": {}}, "orderNumber"),
        (Link, Link("https://example.com/"), {"url": "secret"}, "url: Input should be a valid URL"),
        (list[Order], [ORDER], "secret", "valid array"),
        (Order | Parcel, Parcel(1), "secret", "Input should be an object"),
        (Annotated[int, pydantic.Field(gt=0)], 1, 0, "greater than 0"),
        (bytes, b"\xff", 5, "Expected `bytes`"),
    ],
)
def test_a_typed_worker_decodes_and_fails_a_mismatch_with_the_reason(client, kind, value, misfit, reason):
    client.put_topic("shop", {"maxDeliveries": 1})
    client.publish_batch("shop", [misfit, value])
    assert [job.message for job in drained(client, message_type=kind)] == [value]
    [letter] = client.dead_letters("shop").dead_letters
    assert (letter.message, letter.delivery_count) == (misfit, 1)
    assert (letter.reason, reason in letter.error) == ("maxDeliveries", True)
    assert "secret" not in letter.error


def test_an_undecodable_type_is_refused_before_any_message_is_dead_lettered(client):
    with pytest.raises(TypeError, match="can't be decoded into Thread"):
        client.worker("shop", "billing", message_type=threading.Thread)


async def test_the_middleware_of_an_async_worker_gets_the_decoded_message(falconq_async_client):
    await falconq_async_client.publish_batch("shop", [ORDER, "misfit"])
    worker, seen = falconq_async_client.worker("shop", "billing", message_type=Order), []

    @worker.middleware
    async def around(job, handle):
        seen.append(job.message)
        await handle(job)

    @worker.handler
    async def bill(job):
        seen.append(msgspec.json.decode(job.raw))

    assert await worker.drain() == 1
    assert seen == [ORDER, AS_JSON]


# Draining.


@pytest.mark.parametrize("options", [{"concurrency": 1}, {"concurrency": 25, "pull_max": 10}])
def test_drain_handles_messages_that_handlers_publish_and_immediate_redeliveries(client, options):
    client.publish_batch("shop", [3] * 20)
    worker = client.worker("shop", "billing", **options)

    @worker.handler
    def count_down(job):
        if job.message == 2 and job.delivery_count == 1:
            raise RetryLater(0)
        if job.message:
            client.publish("shop", job.message - 1)

    assert worker.drain() == 80
    consumer = client.consumer("shop", "billing")
    assert (consumer.lag_count, consumer.in_flight, consumer.returned) == (0, 0, 0)


@pytest.mark.parametrize("settings", [{"ordering": "key"}, {"ordering": "key", "messagesPerKey": 3}])
def test_drain_handles_all_messages_of_an_ordered_key(client, settings):
    client.publish_batch("shop", [NewMessage(number, partition_key="k") for number in range(10)])
    client.put_consumer("shop", "billing", settings)
    assert [job.message for job in drained(client)] == list(range(10))


def test_drain_waits_for_neither_delays_nor_other_workers_and_can_be_repeated(client):
    client.publish("shop", "later", delay_ms=3_600_000)
    client.publish_batch("shop", ["held", "fails"])
    [held] = client.pull("shop", "billing")
    worker = client.worker("shop", "billing")

    @worker.handler
    def bill(job):
        if job.message == "fails":
            raise RetryLater(3600)

    assert worker.drain() == 0
    held.release()
    assert worker.drain() == 1


def test_drain_finds_nothing_in_a_topic_that_nobody_has_published_to(client):
    assert drained(client) == []


def test_drain_covers_all_topics_of_a_spread_whose_keys_are_numbers(client):
    with client.spread_producer(Spread("clicks", 3)) as producer:
        for number in range(20):
            producer.publish(number, partition_key=number)
    assert sorted(job.message for job in drained(client, Spread("clicks", 3))) == list(range(20))


def test_drain_waits_for_the_rate_of_a_spread(client):
    client.publish_batch("clicks-0", [1, 2, 3])
    client.put_consumer("clicks-0", "billing", {"rate": {"messages": 10, "perMs": 1000}})
    assert len(drained(client, Spread("clicks", 2))) == 3


def test_drain_raises_if_no_node_responds():
    [port] = free_ports(1)
    with Client(f"http://127.0.0.1:{port}", timeout_s=0.1) as client, pytest.raises(Unreachable):
        drained(client)


async def test_stop_ends_a_drain(falconq_async_client):
    await falconq_async_client.publish_batch("shop", [1, 2, 3])
    worker = falconq_async_client.worker("shop", "billing", concurrency=1)

    @worker.handler
    async def bill(_):
        worker.stop()

    async with asyncio.timeout(DEADLINE_SECONDS):
        assert await worker.drain() == 1


# Jobs.


def test_a_job_forwards_quietly_in_order_and_only_if_its_handler_returns(client, caplog):
    client.publish_batch("shop", [NewMessage(number, partition_key="k") for number in range(5)])
    client.put_consumer("shop", "billing", {"ordering": "key", "messagesPerKey": 5})
    worker = client.worker("shop", "billing")

    @worker.handler
    def bill(job):
        invoice = {"for": job.message}
        job.forward("invoices", [invoice])
        invoice["for"] = "a later change"
        if job.message == 2 and job.delivery_count == 1:
            raise RetryLater(0)

    assert worker.drain() == 5
    assert values(client, "invoices") == [{"for": number} for number in range(5)]
    assert client.consumer("shop", "billing").in_flight == 0
    assert not caplog.text


def test_a_forward_can_keep_the_key_and_the_priority_of_its_job(client):
    client.publish("shop", 1, partition_key="acme", priority="high")
    worker = client.worker("shop", "billing")

    @worker.handler
    def bill(job):
        job.forward("invoices", ["plain"])
        job.forward("invoices", ["free"], keep_key=False)
        job.forward("invoices", ["kept", NewMessage("own", "low", "other")], keep_key=True, keep_priority=True)

    assert worker.drain() == 1
    stored = {each.message: (each.partition_key, each.priority) for each in client.replay("invoices").messages}
    assert stored == {
        "plain": ("acme", "low"),
        "free": (None, "low"),
        "kept": ("acme", "high"),
        "own": ("other", "low"),
    }


def test_forwarding_a_model_outside_a_list_fails_the_delivery_and_forwards_nothing(client):
    client.publish("shop", 1)
    worker = client.worker("shop", "billing")
    worker.handler(lambda job: job.forward("invoices", ORDER))
    assert worker.drain() == 0
    assert "square brackets" in client.consumer("shop", "billing").last_errors[0].error
    assert "invoices" not in [each.name for each in client.topics(fresh=True)]


def test_a_refused_forward_fails_the_delivery(client, caplog):
    client.put_topic("shop", {"maxDeliveries": 1})
    client.publish("shop", 1)
    worker = client.worker("shop", "billing")
    worker.handler(lambda job: job.forward("invoices", [NewMessage(1, priority="no such level")]))
    assert worker.drain() == 0
    assert "no such level" in caplog.text
    assert len(client.dead_letters("shop").dead_letters) == 1


def test_a_stop_without_a_limit_for_handlers_has_one_for_a_forward_that_finds_no_room(client, monkeypatch):
    monkeypatch.setattr(stopping, "STOP_S", 0)
    client.publish_batch("invoices", [0] * 10)
    client.put_topic("invoices", {"retention": {"messages": 1}, "overflow": "reject"})
    client.publish("shop", 1)
    worker = client.worker("shop", "billing")

    @worker.handler
    def forward(job):
        job.forward("invoices", [1])
        worker.stop()

    assert worker.drain() == 0
    assert [each.delivery_count for each in client.pull("shop", "billing")] == [1]


def test_a_job_for_a_unit_test_is_like_a_real_one(client):
    options = {"headers": {"tenant": "acme"}, "partition_key": 17, "priority": "high"}
    client.publish("shop", ORDER, **options)
    [real], made = drained(client, message_type=Order), make_job(ORDER, **options)
    for name in ("message", "raw", "headers", "partition_key", "priority", "delivery_count", "forwarded"):
        assert getattr(made, name) == getattr(real, name)
    assert make_job(b"\xff").data == b"\xff"
    made.forward("invoices", [1])
    made.forward("invoices", [2])
    assert made.forwarded == ("invoices", [1, 2])
    with pytest.raises(ValueError, match="only one target"):
        made.forward("other", [3])


def test_a_job_reads_missing_headers_and_explains_how_it_is_settled():
    job = make_job(1)
    assert (job.header("tenant"), job.header("tenant", "nobody")) == (None, "nobody")
    with pytest.raises(AttributeError, match="return from the handler"):
        job.ack()


def test_a_second_handler_is_reported(client, caplog):
    worker = client.worker("shop", "billing")
    worker.handler(print)
    worker.handler(repr)
    assert "repr replaces print" in caplog.text


# The client.


@pytest.mark.parametrize("key", [0, 17, UUID(int=17)])
def test_numbers_and_uuids_are_keys(client, key):
    results = [client.publish("shop", 1, partition_key=key, idempotency_key=key) for _ in range(2)]
    assert [each.duplicate for each in results] == [False, True]
    assert [each.partition_key for each in client.pull("shop", "billing", count=2)] == [str(key)]


def test_signatures_are_those_that_callers_use(client):
    for each in (client, AsyncClient()):
        signature = inspect.signature(each.publish)
        assert (next(iter(signature.parameters)), signature.return_annotation) == ("topic", "Published")
        assert typing.get_type_hints(each.publish)["return"] is Published
        assert "exactly once" in each.publish.__doc__
    assert typing.get_type_hints(client.pull)["return"] == list[LeasedMessage]


def test_the_annotations_of_public_names_can_be_read_without_optional_imports():
    for each in (Queue.outbox_insert, Queue.outbox_cancel, outbox.insert):
        assert inspect.signature(each).return_annotation == "Insert"
    assert "results" in BatchError.__annotations__


def test_a_client_from_the_environment_needs_the_url(client, monkeypatch):
    with Client.from_env() as other:
        other.publish("shop", 1)
    assert values(client, "shop") == [1]
    monkeypatch.setenv("FALCONQ_URL", " ")
    with pytest.raises(ValueError, match="FALCONQ_URL is not set"):
        AsyncClient.from_env()


# A handler for each member of a union.


@dataclass
class Export:
    rows: int
    kind: Literal["export"] = "export"


class Digest(pydantic.BaseModel):
    kind: Literal["digest"] = "digest"


class Cleanup(pydantic.BaseModel):
    kind: Literal["cleanup"] = "cleanup"


def test_each_member_of_a_union_goes_to_its_handler_inside_the_middleware(client):
    client.put_topic("shop", {"maxDeliveries": 1})
    client.publish_batch("shop", [Digest(), Export(3), Cleanup(), {"kind": "unknown"}])
    worker, seen = client.worker("shop", "billing", concurrency=1, message_type=Export | Digest | Cleanup), []
    worker.handler_for(Export)(lambda job: seen.append(job.message.rows))
    worker.handler_for(Digest)(lambda job: seen.append("digest"))
    with pytest.raises(TypeError, match="no handler for Cleanup"):
        worker.drain()
    worker.handler(lambda job: seen.append(job.message))
    worker.middleware(lambda job, handle: seen.append(handle(job)))
    assert worker.drain() == 3
    assert seen == ["digest", None, 3, None, Cleanup(), None]
    assert [each.message for each in client.dead_letters("shop").dead_letters] == [{"kind": "unknown"}]


@pytest.mark.parametrize(
    ("kind", "advice"), [(None, "has none"), (Export | Digest, r"is Export \| Digest"), (Order | Parcel, "Literal")]
)
def test_a_handler_for_a_type_that_the_worker_cannot_recognise_is_refused(kind, advice):
    with pytest.raises(TypeError, match=advice):
        Client().worker("shop", "billing", message_type=kind).handler_for(Parcel)
