"""Kombu and a Celery worker on one real node.

Messages go through Kombu alone, and the tests check their outcomes by querying the node.
"""

import asyncio
import os
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from celery import Celery
from celery.app.task import Context
from kombu import Connection, Consumer, Exchange, Producer, Queue, pools

import falconq_cluster.celery  # noqa: F401 (registers falconq://)
from falconq_cluster.client import Client
from falconq_cluster.client.calls import jobs
from falconq_cluster.client.calls.building import as_dictionary
from tests.cluster.support.celery_workers import worker
from tests.cluster.support.processes import Node
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, until

LOW, HIGH = 140, 60
HELD_MAX = 6
"""The number of tasks that both workers hold together."""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """All tests share one node, and each has its own queues."""
    with single_node(tmp_path_factory.mktemp("node")) as node:
        yield node


@pytest.fixture
def broker(node: Node) -> str:
    return node.url.replace("http", "falconq") + "//"


def queue_of(name: str) -> Queue:
    return Queue(name, Exchange(name), name)


def put(connection: Connection, queue: Queue, *bodies: Any, serializer: str = "json", **options: Any) -> None:
    producer = Producer(connection.channel())
    for body in bodies:
        producer.publish(
            body,
            serializer=serializer,
            exchange=queue.exchange,
            routing_key=queue.routing_key,
            declare=[queue],
            **options,
        )


class Reader:
    """A consumer, and the messages that it has received."""

    def __init__(self, connection: Connection, queue: Queue, *, prefetch: int = 0, no_ack: bool = False) -> None:
        self.messages: list[Any] = []
        self._connection = connection
        self.consumer = Consumer(connection.channel(), [queue], on_message=self.messages.append, no_ack=no_ack)
        self.consumer.qos(prefetch_count=prefetch)
        self.consumer.consume()

    def read(self, count: int) -> list[Any]:
        """Returns the bodies of the next messages."""
        start = len(self.messages)
        while len(self.messages) < start + count:
            self._connection.drain_events(timeout=DEADLINE_SECONDS)
        return [message.decode() for message in self.messages[start:]]

    def has_nothing(self) -> bool:
        try:
            self._connection.drain_events(timeout=0)
        except TimeoutError:
            return True
        return False


def test_the_most_urgent_message_is_next_whatever_was_prefetched_before(broker: str) -> None:
    queue = queue_of("urgency")
    with Connection(broker) as connection:
        for priority in (0, 5, 9):
            put(connection, queue, priority, priority=priority)
        reader = Reader(connection, queue, prefetch=1)
        assert reader.read(1) == [9]
        assert reader.has_nothing()
        put(connection, queue, "late", priority=7)
        seen = []
        for _ in range(3):
            reader.messages[-1].ack()
            seen += reader.read(1)
        assert seen == ["late", 5, 0]


def test_ack_requeue_and_reject_decide_the_outcome_of_a_message(broker: str, node: Node) -> None:
    queue = queue_of("outcomes")
    with Connection(broker) as connection:
        put(connection, queue, "done", "failed", "hopeless", "left")
        put(connection, queue, "binary", serializer="pickle")
        reader = Reader(connection, queue)
        assert reader.read(4) == ["done", "failed", "hopeless", "left"]
        done, failed, hopeless, _ = reader.messages
        done.ack()
        failed.requeue()
        hopeless.reject()
        # Unsettled messages are released as soon as the connection closes, and the attempt does not count.
    with Connection(broker) as connection:
        reader = Reader(connection, Queue(queue.name, queue.exchange, queue.routing_key))
        reader.consumer.accept = {"application/json", "application/x-python-serialize"}
        found = [(reader.read(1)[0], reader.messages[-1].delivery_info["redelivered"]) for _ in range(3)]
        assert sorted(found) == [("binary", False), ("failed", True), ("left", False)]
        with Client(node.url) as client:
            [letter] = client.dead_letters("outcomes").dead_letters
            assert (letter.message["body"], letter.reason) == ('"hopeless"', "a worker rejected it")


def test_queues_are_counted_purged_and_deleted(broker: str, node: Node) -> None:
    queue = queue_of("counted")
    with Connection(broker) as connection:
        put(connection, queue, 1, 2, 3)
        put(connection, queue, "later", headers={"eta": (datetime.now(UTC) + timedelta(hours=1)).isoformat()})
        bound = queue(connection.default_channel)
        assert bound.get(no_ack=True).decode() == 1
        assert bound.queue_declare(passive=True).message_count == 2
        assert bound.purge() == 3
        put(connection, queue, "later", headers={"eta": (datetime.now(UTC) + timedelta(hours=1)).isoformat()})
        assert [bound.purge(), bound.purge()] == [1, 0]
        assert bound.get() is None
        bound.delete()
        with pytest.raises(connection.channel_errors):
            bound.queue_declare(passive=True)


def bodies(connection: Connection, queue: Queue) -> list[Any]:
    bound = queue(connection.channel())
    bound.declare()
    return [each.payload for each in iter(lambda: bound.get(no_ack=True), None)]


def test_virtual_hosts_share_no_queue_and_no_exchange(broker: str, node: Node) -> None:
    work, control = queue_of("hosted"), Queue("w", Exchange("hosted.control", type="fanout"), auto_delete=True)
    hosts = ("", "staging", "production")
    for host in hosts:
        with Connection(broker[:-1] + host) as connection:
            put(connection, work, host)
            put(connection, control, host)
    with Connection(broker[:-1] + "staging") as connection:
        assert work(connection.default_channel).purge() == 1
    for host in hosts:
        with Connection(broker[:-1] + host) as connection:
            assert bodies(connection, work) == ([] if host == "staging" else [host])
            assert bodies(connection, control) == [host]
    with Client(node.url) as client:
        assert {"hosted", "staging.hosted", "staging.hosted.control.exchange"} <= {t.name for t in client.topics()}


@pytest.mark.parametrize("names", [("build:large", "build_large"), ("test_all", "test:all"), ("почта", "отчёт")])
def test_queues_with_similar_names_stay_apart(broker: str, names: tuple[str, str]) -> None:
    for name in names:
        with Connection(broker) as connection:
            put(connection, queue_of(name), name)
    with Connection(broker) as connection:
        assert [bodies(connection, queue_of(name)) for name in names] == [[name] for name in names]


def test_a_visibility_timeout_above_the_longest_lease_is_capped(broker: str, caplog: pytest.LogCaptureFixture) -> None:
    for _ in range(2):
        with Connection(broker, transport_options={"visibility_timeout": 86_400}) as connection:
            put(connection, queue_of("capped"), "x")
            assert bodies(connection, queue_of("capped")) == ["x"]
    assert caplog.text.count("43200 s is used") == 1


def test_headers_keep_their_types_and_an_undeclared_queue_its_priorities(broker: str) -> None:
    headers = {"at": datetime.now(UTC), "order": uuid4(), "raw": b"\xff", "big": 2**70}
    with Connection(broker) as connection:
        for priority in (5, 9):
            Producer(connection.channel()).publish(priority, routing_key="typed", priority=priority, headers=headers)
        first = Queue("typed")(connection.channel()).get(no_ack=True)
        assert (first.payload, first.headers) == (9, headers)


def test_a_task_without_a_priority_gets_the_default_of_its_topic(broker: str, node: Node) -> None:
    with Connection(broker) as connection, Client(node.url) as client:
        client.put_topic("middling", {"levels": list("0123456789"), "defaultPriority": "5"})
        put(connection, queue_of("middling"), "later", priority=1)
        put(connection, queue_of("middling"), "ordinary")
        assert bodies(connection, queue_of("middling")) == ["ordinary", "later"]


def test_the_priorities_of_redis_are_kept_on_request_and_otherwise_cause_a_warning(broker: str, caplog: Any) -> None:
    for order, expected in (({"priority_order": "redis"}, [0, 2, 5, 9]), ({}, [9, 5, 2, 0])):
        with Connection(broker, transport_options={"priority_steps": list(range(10)), **order}) as connection:
            for priority in (5, 9, 0, 2):
                put(connection, queue_of("steps"), priority, priority=priority)
            assert (bodies(connection, queue_of("steps")), "priority_order" in caplog.text) == (expected, not order)


@pytest.mark.parametrize("prefetch_count", [1, 10])
def test_the_priorities_of_redis_hold_across_queues(broker: str, prefetch_count: int) -> None:
    queues, received = [queue_of(f"{name}{prefetch_count}") for name in ("left", "right")], []

    def take(body: int, message: Any) -> None:
        received.append(body)
        message.ack()

    with Connection(broker, transport_options={"priority_order": "redis"}) as connection:
        for queue, priorities in zip(queues, [(9, 0, 5, 4, 7), (8, 1, 2, 6, 3)], strict=True):
            for priority in priorities:
                put(connection, queue, priority, priority=priority)
        with connection.Consumer(queues, callbacks=[take], prefetch_count=prefetch_count):
            for _ in range(10):
                connection.drain_events(timeout=DEADLINE_SECONDS)
    assert received == list(range(10))


def test_a_publisher_outlives_the_deletion_of_its_topic(broker: str, node: Node) -> None:
    with Connection(broker) as connection, Client(node.url) as client:
        put(connection, queue_of("deleted"), "gone")
        client.delete_topic("deleted")
        put(connection, queue_of("deleted"), "urgent", priority=9)
        assert bodies(connection, queue_of("deleted")) == ["urgent"]


def test_a_deleted_fanout_topic_returns_with_its_settings(broker: str, node: Node) -> None:
    with Connection(broker) as connection, Client(node.url) as client:
        producer = Producer(connection.channel(), Exchange("news", type="fanout"))
        producer.publish("first")
        settings = client.topic("news.exchange").settings
        client.delete_topic("news.exchange")
        producer.publish("second")
        assert client.topic("news.exchange").settings == settings


async def test_unread_replies_and_events_expire_in_topics_that_keep_everything(
    broker: str, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("falconq_cluster.celery.transport.channel.UNREAD_MS", 1)
    app = Celery(broker=f"{broker[:-1]}unread", backend="rpc://", set_as_current=False)
    with app, app.connection() as connection, Client(node.url) as client:
        client.put_topic("unread.celeryev.exchange", {})  # A publish creates a deleted topic like this.
        put(connection, Queue("plain", routing_key="plain"), "kept", correlation_id="order", delivery_mode=1)
        with app.events.default_dispatcher() as dispatcher:
            dispatcher.send("worker-heartbeat")
        app.backend.mark_as_done("task", 1, request=Context(reply_to=app.thread_oid, correlation_id="task"))
        topics = ["unread.celeryev.exchange", f"unread.{app.thread_oid}"]

        async def have_expired() -> bool:
            return not any(client.topic(each).stored_count for each in topics)

        assert not await have_expired()
        await until("the event and the reply are removed", have_expired)
        assert bodies(connection, Queue("plain", routing_key="plain")) == ["kept"]
        pools.reset()


def test_a_requeued_message_is_redelivered_at_once_and_delayed_the_second_time(broker: str, node: Node) -> None:
    queue = queue_of("requeued")
    with Connection(broker) as connection, Client(node.url) as client:
        client.put_topic("requeued", {"retry": {"minMs": 600_000, "maxMs": 600_000}})
        put(connection, queue, "x")
        bound = queue(connection.default_channel)
        bound.get().requeue()
        bound.get().requeue()
        assert bound.get() is None


def test_a_message_that_no_queue_would_get_is_refused(broker: str) -> None:
    with Connection(broker) as connection:
        producer = Producer(connection.channel(), Exchange("nowhere"))
        with pytest.raises(connection.channel_errors, match="no queue is bound to the exchange 'nowhere'"):
            producer.publish("x", routing_key="anywhere")


def test_a_task_that_no_queue_of_a_topic_exchange_would_get_is_refused(broker: str) -> None:
    with Connection(broker) as connection:
        producer = Producer(connection.channel(), Exchange("tasks", type="topic"))
        with pytest.raises(connection.channel_errors, match="no queue is bound to the exchange 'tasks'"):
            producer.publish("x", routing_key="feed.import", headers={"task": "feeds.read"})


@pytest.mark.parametrize(
    "queue",
    [
        Queue("transient", Exchange("transient"), "transient", durable=False),
        Queue("brief", Exchange("brief"), "brief", auto_delete=True),
        Queue("everything", Exchange("everything", type="fanout")),
    ],
    ids=lambda queue: queue.name,
)
def test_a_queue_without_a_topic_of_its_own_keeps_its_tasks_when_others_declare_it(broker: str, queue: Queue) -> None:
    with Connection(broker) as one, Connection(broker) as other, Connection(broker) as worker:
        # Celery names the queue in place of a direct exchange.
        Producer(one.channel()).publish("by name", routing_key=queue.name, declare=[queue])
        put(other, queue, "by exchange")
        bound = queue(worker.channel())
        bound.declare()
        assert [each.payload for each in iter(lambda: bound.get(no_ack=True), None)] == ["by name", "by exchange"]


def test_a_new_worker_gets_no_control_commands_sent_to_an_earlier_one_of_its_name(broker: str) -> None:
    queue = Queue("w1.old.pidbox", Exchange("old.pidbox", type="fanout"), durable=False, auto_delete=True)
    with Connection(broker) as one, Connection(broker) as worker:
        put(one, queue, "shutdown")
        bound = queue(worker.channel())
        bound.declare()
        assert bound.get() is None


def test_a_cancelled_consumer_releases_its_prefetched_messages(broker: str) -> None:
    queue = queue_of("left")
    with Connection(broker) as one, Connection(broker) as other:
        put(one, queue, *range(5))
        reader = Reader(one, queue)
        assert reader.read(1) == [0]
        reader.consumer.cancel()
        assert Reader(other, queue).read(4) == [1, 2, 3, 4]


@pytest.mark.parametrize("kind", ["fanout", "topic", "direct"])
def test_temporary_queues_get_what_other_connections_publish_to_their_exchange(broker: str, kind: str) -> None:
    exchange = Exchange(f"news.{kind}", type=kind, durable=False)
    key = {"topic": "sport.*", "direct": "sport.cup"}.get(kind, "")
    with Connection(broker) as one, Connection(broker) as other, Connection(broker) as publisher:
        readers = [
            Reader(connection, Queue(f"{name}@{kind}", exchange, key, auto_delete=True, durable=False), no_ack=True)
            for name, connection in (("one", one), ("other", other))
        ]
        producer = Producer(publisher.channel(), exchange)
        for routing_key in ("weather.rain", "sport.cup"):
            producer.publish(routing_key, routing_key=routing_key)
        wanted = ["weather.rain", "sport.cup"] if kind == "fanout" else ["sport.cup"]
        assert [reader.read(len(wanted)) for reader in readers] == [wanted, wanted]


@pytest.mark.parametrize("kind", ["topic", "direct"])
def test_a_task_reaches_the_temporary_queue_of_each_host_that_has_its_binding(broker: str, kind: str) -> None:
    exchange = Exchange(f"cache.{kind}", type=kind)
    web, one, other = (Queue(f"{host}@{kind}", exchange, "users", auto_delete=True) for host in ("web", "one", "other"))
    with Connection(broker) as first, Connection(broker) as second, Connection(broker) as sender:
        readers = [Reader(first, one, no_ack=True), Reader(second, other, no_ack=True)]
        Producer(sender.channel(), exchange).publish("drop", "users", headers={"task": "drop"}, declare=[web])
        assert [reader.read(1) for reader in readers] == [["drop"], ["drop"]]


async def test_a_lease_is_extended_while_its_task_runs(broker: str, node: Node) -> None:
    queue = queue_of("long")
    with Connection(broker, transport_options={"visibility_timeout": 8}) as connection, Client(node.url) as client:
        put(connection, queue, "x")
        reader = Reader(connection, queue)
        reader.read(1)
        [stored] = client.peek("long").messages

        def ends() -> str:
            return str(client.ask(as_dictionary(jobs.job("long", stored.id)))["consumers"][0]["leaseExpiresAt"])

        first = ends()

        async def is_later() -> bool:
            return ends() > first

        await until("the lease ends later", is_later)


@pytest.mark.needs("curl")
async def test_no_task_is_lost_when_a_worker_is_killed_and_urgent_ones_are_first(
    broker: str, node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    done, log = tmp_path / "done", tmp_path / "log"
    done.touch()
    environment = os.environ | {"BROKER": broker, "DONE": str(done)}
    monkeypatch.setenv("BROKER", broker)
    from tests.cluster.support.celery_tasks import GUIDE, app, note  # noqa: PLC0415 (it reads the environment)

    request.addfinalizer(pools.reset)
    for name, count, priority in (("low", LOW, 0), ("high", HIGH, 9)):
        for number in range(count):
            note.apply_async((f"{name}{number}",), priority=priority)
    wanted = {f"low{number}" for number in range(LOW)} | {f"high{number}" for number in range(HIGH)}

    def seen() -> list[str]:
        return done.read_text().splitlines()

    async def is_begun() -> bool:
        return len(seen()) > HIGH // 2

    async def is_done() -> bool:
        return {*seen()} == wanted

    async def is_added() -> bool:
        return "Task tasks.add[order-17] succeeded" in log.read_text()

    async def is_busy() -> bool:
        return log.read_text().count("Task wait_for_ever[") > 2

    with worker("one", environment, log) as kill, worker("two", environment, log, "--prefetch-multiplier", "2"):
        await until(f"some tasks are done; see {log}", is_begun)
        kill()
        assert {*seen()} != wanted
        await until(f"all tasks are done; see {log}", is_done)
        [command] = [line for line in GUIDE.read_text().splitlines() if line.startswith("    curl ")]
        command = command.replace("localhost:8081", node.url.removeprefix("http://"))
        await asyncio.to_thread(subprocess.run, ["bash", "-ec", command], check=True, timeout=DEADLINE_SECONDS)
        await until(f"the task of the guide's command is done; see {log}", is_added)
        for _ in range(3):
            app.send_task("wait_for_ever")
        await until(f"the worker has more tasks than processes; see {log}", is_busy)
        # A pooled connection is only dropped, so the thread that keeps its leases would outlive the test.
        with app.connection_for_write() as connection:
            [answer] = app.control.ping(["two@test"], timeout=DEADLINE_SECONDS, connection=connection)
        assert [*answer.values()] == [{"ok": "pong"}]
    # The killed worker's tasks come later.
    assert all(text.startswith("high") for text in seen()[: HIGH - HELD_MAX])
