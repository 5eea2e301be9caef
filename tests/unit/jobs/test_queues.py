"""A `Queue` is a typed work queue, and `Handlers` become ordinary workers."""

import asyncio
import json
import logging
import time
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Literal, TypedDict, TypeVar
from uuid import UUID

import msgspec
import pytest
from pydantic import BaseModel

from falconq_cluster import outbox
from falconq_cluster.client import (
    AsyncClient,
    Client,
    Handlers,
    Job,
    NewMessage,
    Postpone,
    Queue,
    RejectMessage,
    Unreachable,
)
from falconq_cluster.client.connections.async_transport import AsyncTransport
from falconq_cluster.client.errors import BadRequest, Forbidden
from falconq_cluster.testing import drain_flow, drain_flow_async, make_job
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for
from tests.unit.jobs.memory_node import memory_node

T = TypeVar("T")
DAY_MS = 86_400_000


class Build(BaseModel):
    number: int


class Release(BaseModel):
    number: int
    notes: str = ""


class Box[T](BaseModel):
    content: T


@dataclass
class Export:
    account: int
    kind: Literal["export"] = "export"


@dataclass
class Digest:
    kind: Literal["digest"] = "digest"


class Photo(TypedDict):
    name: str


class Point(msgspec.Struct):
    x: int


BUILDS = Queue("apps", Build, UUID, partition_key=lambda build: build.number)
TEXTS = Queue("texts", str, keep_outcome_ms="1h")
WORDS = Queue("texts.words", str, int, priority="high")
SUMS = Queue("texts.sums", Build, Point)


def handling(queue, handler, **options):
    handlers = Handlers()
    handlers.on(queue, **options)(handler)
    return handlers


def complaints(caplog):
    return [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING]


def split(job: Job[str]) -> None:
    WORDS.forward(job, job.message.split())
    SUMS.set_final_job(job, Build(number=0))


def counting():
    handlers = handling(TEXTS, split)
    handlers.on(WORDS)(lambda job: len(job.message))

    @handlers.on(SUMS)
    async def add(job: Job[Build]) -> Point:
        return Point(sum([each async for each in job.step_results_async(int)]))

    return handlers


def test_a_queue_is_a_work_queue_that_keeps_its_results(client, caplog):
    published = BUILDS.publish(client, Build(number=17))
    assert client.topic("apps").settings["workQueue"]
    assert handling(BUILDS, lambda job: UUID(int=job.message.number)).drain(client) == 1
    job = BUILDS.wait(client, published.id, partition_key=17)
    assert (job.result, job.keep_outcome_ms, complaints(caplog)) == (UUID(int=17), DAY_MS, [])


def test_a_worker_creates_its_missing_queue(client, caplog):
    assert handling(BUILDS, print).drain(client) == 0
    assert client.topic("apps").settings["workQueue"]
    assert (client.consumer("apps").consumer, complaints(caplog)) == ("default", [])


def test_a_drain_runs_the_jobs_that_a_failed_handler_has_published(client):
    notices = []
    handlers = handling(TEXTS, lambda job: notices.append(job.message))

    @handlers.on(BUILDS)
    def build(_):
        TEXTS.publish(client, "the build has failed")
        raise RejectMessage("it does not compile")

    BUILDS.publish(client, Build(number=1))
    assert (handlers.drain(client), notices) == (1, ["the build has failed"])


def test_a_drain_ends_although_postponed_jobs_are_due_again_in_each_round(client):
    def postpone(_):
        time.sleep(0.2)
        raise Postpone(0.1)

    handlers = handling(TEXTS, postpone)
    handlers.on(WORDS)(postpone)
    TEXTS.publish(client, "text")
    WORDS.publish(client, "word")
    assert handlers.drain(client) == 0


def test_a_drain_starts_no_worker_for_a_queue_without_jobs(client):
    client.put_topic("empty")
    handlers = handling(TEXTS, print)
    for name in ("empty", "missing"):
        handlers.on(Queue(name, int))(print)
    TEXTS.publish(client, "text")
    assert handlers.drain(client) == 1
    assert (client.consumers("empty"), [each.name for each in client.topics()]) == ([], ["empty", "t", "texts"])


def test_a_drain_finds_the_jobs_of_many_queues_with_the_longest_names(client):
    handlers, queues = Handlers(), [Queue(f"{number:0200}", int) for number in range(70)]
    for queue in queues:
        handlers.on(queue)(print)
    for queue in queues[31], queues[32], queues[69]:
        queue.publish(client, 1)
    assert handlers.drain(client) == 3


@pytest.mark.parametrize("queue_count", [2, 1000])
def test_many_queues_share_their_connections_and_keep_standing_pulls_unless_they_have_a_wait(client, queue_count):
    handlers = handling(TEXTS, print, wait_ms=70)
    for number in range(1, queue_count):
        handlers.on(Queue(f"q{number}", int))(print)
    own, *others = (each._plan for each in handlers.workers(client))
    assert (own.options.wait_ms, own.options.has_standing_pull) == (70, False)
    assert all(each.options.has_standing_pull for each in (*others, client.worker("by-name")._plan))
    assert {each.transport for each in others} == {own.transport}


def test_an_existing_topic_decides_and_stays_as_it_is(client, caplog):
    before = client.put_topic("apps", {"keepOutcomeMs": 5000})
    ids = [BUILDS.publish(client, Build(number=1), keep_outcome_ms=each).id for each in (None, "7s")]
    assert [client.job("apps", each).keep_outcome_ms for each in ids] == [5000, 7000]
    [worker] = handling(BUILDS, lambda _: UUID(int=1)).workers(client)
    assert (worker.topic, worker.drain(), worker.drain()) == ("apps", 2, 0)
    assert (client.topic("apps").version, complaints(caplog)) == (before.version, [])


@pytest.mark.parametrize("first", ["publish", "consume"])
def test_a_token_with_one_role_creates_the_work_queue(caplog, first):
    secret = "the-admin-token-of-this-test"
    with memory_node(admin_token=secret) as url, Client(url, token=secret) as admin:
        tokens = [admin.create_token(role, [f"{role}:apps"]).token for role in ("publish", "consume")]
        with Client(url, token=tokens[0]) as web, Client(url, token=tokens[1]) as builder:
            handlers = handling(BUILDS, lambda _: UUID(int=1))
            if first == "consume":
                assert (handlers.drain(builder), admin.topic("apps").settings["workQueue"]) == (0, True)
            published = BUILDS.publish(web, Build(number=1))
            assert (admin.topic("apps").settings["workQueue"], handlers.drain(builder)) == (True, 1)
            assert (BUILDS.wait(builder, published.id).result, complaints(caplog)) == (UUID(int=1), [])
            with pytest.raises(Forbidden, match="'track'"):
                BUILDS.wait(web, published.id)
            with pytest.raises(Forbidden):
                handling(TEXTS, print).drain(builder)
            assert [each.name for each in admin.topics()] == ["apps"]
            admin.put_topic("foreign")
            assert [each.name for each in builder.topics(names=["apps", "foreign"])] == ["apps"]


@pytest.mark.parametrize("consumer", [None, "builder"])
async def test_without_auto_create_a_worker_waits_for_its_declared_queue(caplog, consumer):
    handlers = handling(WORDS, lambda job: len(job.message), consumer=consumer, wait_ms=50)
    with memory_node(auto_create=False) as url:
        async with AsyncClient(url, timeout_s=DEADLINE_SECONDS) as client:
            running = asyncio.create_task(handlers.run(client))
            await asyncio.to_thread(wait_for, "the worker says that it waits", lambda: "waits until" in caplog.text)
            await client.apply({"topics": {WORDS.name: {"consumers": {consumer or "default": {}}}}})
            assert (await WORDS.wait(client, (await WORDS.publish(client, "four")).id)).result == 4
            assert [each.consumer for each in await client.consumers(WORDS.name)] == [consumer or "default"]
            running.cancel()
            await asyncio.wait([running])
    waits = [each for each in complaints(caplog) if "waits until its topic exists" in each]
    others = [each for each in complaints(caplog) if each not in waits]
    # A named subscriber creates no topic, so it also warns that the name may be mistyped.
    assert (len(waits), ["mistyped" in each for each in others]) == (1, [True] if consumer else [])


def test_without_auto_create_a_drain_of_a_missing_queue_does_nothing(caplog):
    with memory_node(auto_create=False) as url, Client(url) as client:
        assert (handling(TEXTS, print).drain(client), client.topics()) == (0, [])
    assert "does not exist" in complaints(caplog)[0]


async def test_a_busy_worker_stops_if_its_queue_is_replaced_by_one_with_another_consumer(url):
    async def replace_queue(job):
        if job.message == "replace":
            with Client(url) as other:
                other.delete_topic(WORDS.name)
                other.put_topic(WORDS.name, {"workQueue": True, "autoCreateConsumers": False})
                other.put_consumer(WORDS.name, "second")
                replaced.append(WORDS.publish(other, "four").id)
        return len(job.message)

    replaced = []
    async with AsyncClient(url, timeout_s=DEADLINE_SECONDS) as client:
        await WORDS.publish(client, "replace")
        running = handling(WORDS, replace_queue, concurrency=1, wait_ms=50).run(client)
        with pytest.raises(BadRequest, match="name one of second"):
            await asyncio.wait_for(running, DEADLINE_SECONDS)
        assert (await WORDS.job(client, replaced[0])).status == "waiting"


@pytest.mark.parametrize(
    ("kind", "right", "wrong"),
    [
        (Build, Build(number=1), Release(number=1)),
        (Build, Build(number=1), {"number": 1}),
        (Export | Digest, Digest(), Build(number=1)),
        (Photo, {"name": "cat"}, {"nam": "cat"}),
        (Point, Point(1), Export(1)),
        (Box[int], Box[int](content=1), Box(content="x")),
        (list[Build], [Build(number=1)], Build(number=1)),
        (UUID, UUID(int=1), 1),
        (bytes, b"\0", 1),
        (Build | None, None, Release(number=1)),
    ],
)
def test_a_queue_takes_only_its_type_and_stores_the_bytes_of_a_publish_by_name(client, kind, right, wrong):
    queue, seen = Queue("apps", kind), []
    for call in (
        lambda: queue.publish(client, wrong),
        lambda: queue.publish_batch(client, [right, wrong]),
        lambda: queue.forward(make_job(1), [wrong]),
        lambda: queue.set_final_job(make_job(1), wrong),
        lambda: queue.outbox_row(wrong),
        lambda: queue.outbox_insert(wrong),
    ):
        with pytest.raises(TypeError, match="queue apps takes"):
            call()
    queue.publish(client, right)
    queue.publish_batch(client, [right])
    client.publish("apps", right)
    assert handling(queue, seen.append).drain(client) == 3
    assert [(job.message, job.raw) for job in seen] == [(right, seen[0].raw)] * 3


def test_a_queue_of_any_type_takes_a_model():
    assert Queue("apps", Any).outbox_row(Build(number=1)) == outbox.row(
        "apps", NewMessage({"number": 1}, work_queue=True)
    )


@pytest.mark.parametrize("is_batch", [False, True])
def test_a_message_that_does_not_fit_is_logged_without_its_content(client, caplog, is_batch):
    published = client.publish("t", {"number": "secret"})
    worker = client.worker("t", "c", message_type=Build, batch=2 if is_batch else None)
    worker.handler(print)
    assert worker.drain() == 0
    [record] = [each for each in caplog.records if each.levelno == logging.ERROR]
    assert f"{published.id} of topic t failed in delivery 1 of 20: the message is not a valid" in record.getMessage()
    assert "secret" not in caplog.text


def test_the_keys_of_a_message_that_does_not_fit_are_logged_as_one_short_line(client, caplog):
    class Counts(Build):
        counts: dict[str, int]

    client.publish("t", {"number": 1, "counts": {f"\n\x1b[2J{number}": "x" for number in range(1000)}})
    assert handling(Queue("t", Counts), print, consumer="c").drain(client) == 0
    [line] = [each.getMessage() for each in caplog.records if each.levelno == logging.ERROR]
    assert (r"\n\x1b[2J" in line, line.isprintable(), len(line) < 2000) == (True, True, True)


def test_a_message_that_would_arrive_as_another_class_of_its_union_is_refused():
    class Rebuild(BaseModel):
        number: int

    queue = Queue("apps", Build | Rebuild)
    assert queue.outbox_row(Build(number=1)) == outbox.row("apps", NewMessage({"number": 1}, work_queue=True))
    with pytest.raises(TypeError, match="would arrive as Build"):
        queue.outbox_row(Rebuild(number=1))


def test_a_message_without_a_unique_key_replaces_nothing(client):
    queue = Queue("apps", int, unique_key=lambda number: number or None, if_waiting="replace", replace_within_ms="1m")
    assert len({queue.publish(client, number).id for number in (0, 0, 1, 1)}) == 3


def test_a_final_job_takes_neither_the_delay_nor_the_expiry_of_its_queue(client):
    ends, handlers = Queue("texts.ends", str, str, delay_ms="1h", ttl_ms="2h"), Handlers()
    handlers.on(TEXTS)(lambda job: ends.set_final_job(job, job.message))
    handlers.on(ends)(lambda job: job.message)
    assert drain_flow(client, TEXTS.name, TEXTS.publish(client, "end").id, *handlers.workers(client)).result == "end"


async def test_a_wrong_message_fails_only_its_own_call(url):
    async with AsyncClient(url) as client:
        results = await asyncio.gather(*(TEXTS.publish(client, each) for each in ("a", 1, "b")), return_exceptions=True)
    assert [type(each).__name__ for each in results] == ["Published", "TypeError", "Published"]


def test_a_call_replaces_the_defaults():
    queue = Queue("apps", int, unique_key=str, delay_ms="1h", headers={"a": "1"}, if_waiting="replace")
    usual = {
        "message": 7,
        "uniqueKey": "7",
        "headers": {"a": "1"},
        "ifWaiting": "replace",
        "workQueue": True,
        "keepOutcome": True,
    }
    assert json.loads(queue.outbox_row(7, delay_ms=None)[1]) == usual | {"delayMs": 3_600_000}
    _, body = queue.outbox_row(7, due_at=datetime(2030, 1, 1, tzinfo=UTC), unique_key="k", headers={"b": "2"})
    changed = {"dueAt": "2030-01-01T00:00:00.000Z", "uniqueKey": "k", "headers": {"a": "1", "b": "2"}}
    assert json.loads(body) == usual | changed
    assert json.loads(BUILDS.outbox_row(Build(number=1))[1])["keepOutcome"] is True


@pytest.mark.parametrize(
    ("mistake", "text"),
    [
        (lambda: Queue("apps", int, partition_key="acme"), "must be a function"),
        (lambda: Queue("apps", int, max_deliveries=3), "no option"),
        (lambda: Queue("apps", int, delay_ms="soon"), "soon"),
        (lambda: Queue("apps", Client), "can't be decoded"),
        (lambda: TEXTS.publish("text", Client()), "must be a Client"),
        (lambda: TEXTS.publish_batch(Client(), "text"), "must be a list"),
        (lambda: Client().publish(TEXTS, "text"), r"not Queue; .* EMAILS\.name"),
        (lambda: Client().cancel_jobs(TEXTS, ["1.0"]), r"not Queue; .* EMAILS\.name"),
        (lambda: make_job(1).forward(TEXTS, ["text"]), r"not Queue; .* STEPS\.forward"),
        (lambda: make_job(1).set_final_job(TEXTS, "text"), r"not Queue; .* TOTALS\.set_final_job"),
        (lambda: Handlers(time_limit=1), "time_limit"),
        (lambda: Handlers().on("apps"), "takes a Queue"),
        (lambda: Handlers().workers(Client()), "no handlers"),
        (lambda: handling(TEXTS, print).on(TEXTS)(repr), "has a handler already"),
        (lambda: drain_flow(Client(), "t", "1.0", AsyncClient().worker("t")), "drain_flow_async"),
    ],
)
def test_a_mistake_is_explained(mistake, text):
    with pytest.raises((TypeError, ValueError), match=text):
        mistake()


def test_a_flow_creates_its_queues_and_has_a_typed_result(client, caplog):
    published = TEXTS.publish(client, "to be or not")
    assert drain_flow(client, TEXTS, published.id, counting()).succeeded == 6
    assert TEXTS.flow_progress(client, published.id, final_queue=SUMS).result == Point(9)
    assert complaints(caplog) == []


async def test_a_flow_runs_with_an_async_client(url):
    async with AsyncClient(url) as client:
        [published] = await TEXTS.publish_batch(client, ["to be"])
        assert (await drain_flow_async(client, "texts", published.id, *counting().workers(client))).ended
        assert (await TEXTS.flow_progress(client, published.id, final_queue=SUMS)).result == Point(4)


def test_a_handler_is_tested_without_a_node():
    split(job := make_job("to be", queue=TEXTS))
    assert (job.forwarded, job.final_job) == (("texts.words", ["to", "be"]), ("texts.sums", Build(number=0)))
    assert make_job(Build(number=3), queue=BUILDS).partition_key == "3"


async def test_a_publish_is_the_only_request(url, monkeypatch):
    methods, ask = [], AsyncClient.ask
    monkeypatch.setattr(AsyncClient, "ask", lambda client, call: methods.append(call.method) or ask(client, call))
    async with AsyncClient(url) as client:
        await asyncio.gather(*(TEXTS.publish(client, str(each)) for each in range(200)))
        assert methods == ["POST"] * 200


async def test_a_first_burst_shares_its_requests(url, monkeypatch):
    sent, send = [], AsyncTransport._send
    monkeypatch.setattr(AsyncTransport, "_send", lambda self, *given: sent.append(given) or send(self, *given))
    async with AsyncClient(url) as client:
        await asyncio.gather(*(TEXTS.publish(client, str(each)) for each in range(1000)))
        assert (await client.topic("texts")).stored_count == 1000
    assert 0 < len(sent) < 30


@pytest.mark.parametrize("is_deleted", [True, False])
def test_a_queue_becomes_a_work_queue_again_after_a_deletion_but_not_after_a_change(client, is_deleted):
    TEXTS.publish(client, "first")
    if is_deleted:
        client.delete_topic("texts")
    else:
        client.put_topic("texts", {"workQueue": False})
    TEXTS.publish(client, "second")
    assert bool(client.topic("texts").settings.get("workQueue")) == is_deleted


def test_a_result_is_kept_for_a_day_once_the_topic_with_its_own_time_is_deleted(client):
    client.put_topic("apps", {"keepOutcomeMs": "7d"})
    assert client.job("apps", BUILDS.publish(client, Build(number=1)).id).keep_outcome_ms == 7 * DAY_MS
    client.delete_topic("apps")
    assert client.job("apps", BUILDS.publish(client, Build(number=1)).id).keep_outcome_ms == DAY_MS


def test_a_step_inherits_the_time_of_its_outcome_instead_of_the_day(client):
    TEXTS.publish(client, "word")
    assert handling(TEXTS, lambda job: WORDS.forward(job, [job.message])).drain(client) == 1
    [step] = client.pull(WORDS.name, "default")
    assert client.job(WORDS.name, step.id).keep_outcome_ms == 3_600_000


async def test_publishers_that_race_all_find_the_queue(url):
    clients = [AsyncClient(url) for _ in range(5)]
    await asyncio.gather(*(TEXTS.publish(each, "text") for each in clients))
    topic = await clients[0].topic("texts")
    assert (topic.stored_count, topic.settings["workQueue"]) == (5, True)
    await asyncio.gather(*(each.close() for each in clients))


async def test_without_a_cluster_each_publish_learns_that_nothing_was_sent():
    async with AsyncClient("http://127.0.0.1:1", timeout_s=0.1) as client:
        errors = await asyncio.gather(*(TEXTS.publish(client, "text") for _ in range(3)), return_exceptions=True)
    assert list(map(type, errors)) == [Unreachable] * 3


async def test_handlers_run_with_their_middleware_until_their_task_is_cancelled(url):
    handlers = Handlers(wait_ms=50)

    @handlers.middleware
    async def double(job, handle):
        return 2 * await handle(job)

    @handlers.on(WORDS)
    async def measure(job: Job[str]) -> int:
        return len(job.message)

    async with AsyncClient(url, timeout_s=DEADLINE_SECONDS) as client:
        running = asyncio.create_task(handlers.run(client))
        assert (await WORDS.wait(client, (await WORDS.publish(client, "four")).id)).result == 8
        running.cancel()
        with pytest.raises(asyncio.CancelledError):
            await running
