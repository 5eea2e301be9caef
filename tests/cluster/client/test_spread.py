"""A stream that is spread over several topics keeps the order of each key, from the producer to the worker."""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterator

import pytest

from falconq_cluster.client import AsyncClient, Client, Message, ProblemError, RetryLater, Spread
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS

KEYS = [f"user-{number}" for number in range(4000)]


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with single_node(tmp_path_factory.mktemp("spread")) as node:
        yield node.url


def test_the_topic_of_a_key_is_the_same_in_every_release() -> None:
    assert [Spread("c", 100).topic_of(key) for key in ("", "a", "user-1", "größe")] == ["c-22", "c-50", "c-61", "c-29"]


def test_keys_are_spread_evenly_and_move_only_to_an_added_topic() -> None:
    eight, nine = Spread("clicks", 8), Spread("clicks", 9)
    counts = Counter(map(eight.topic_of, KEYS))
    assert set(counts) == set(eight.topics)
    assert all(420 < count < 580 for count in counts.values())
    assert {nine.topic_of(key) for key in KEYS if nine.topic_of(key) != eight.topic_of(key)} == {"clicks-8"}


@pytest.mark.parametrize("count", [0, -1, 101])
def test_a_count_that_no_pull_can_serve_is_refused(count: int) -> None:
    with pytest.raises(ValueError, match="1 to 100 topics"):
        Spread("clicks", count)


async def test_a_worker_that_starts_first_gets_each_key_in_order_although_handlers_fail(url: str) -> None:
    clicks = Spread("clicks", 4)
    seen, failed = defaultdict(list), set()
    async with AsyncClient(url) as client:
        for topic in clicks.topics:
            await client.put_topic(topic, {})
            await client.put_consumer(topic, "count", {"ordering": "key"})
        worker = client.worker(clicks, "count", wait_ms=100)

        @worker.handler
        async def count(message: Message) -> None:
            if message.message == 2 and message.partition_key not in failed:
                failed.add(message.partition_key)
                raise RetryLater(10)
            assert message.topic == clicks.topic_of(str(message.partition_key))
            seen[message.partition_key].append(message.message)
            if sum(map(len, seen.values())) == 100:
                worker.stop()

        working = asyncio.create_task(worker.run())
        async with client.spread_producer(clicks) as producer:
            for number in range(5):
                for key in KEYS[:20]:
                    await producer.publish(number, partition_key=key)
        await asyncio.wait_for(working, DEADLINE_SECONDS)
        assert seen == {key: [0, 1, 2, 3, 4] for key in KEYS[:20]}
        assert [(await client.consumer(topic, "count")).in_flight for topic in clicks.topics] == [0] * 4


def test_messages_without_a_key_go_round_robin_and_a_worker_needs_only_some_of_the_topics(url: str) -> None:
    logs = Spread("logs", 3)
    with Client(url) as client:
        with client.spread_producer(logs) as producer:
            for number in range(6):
                producer.publish(number)
        worker, topics = client.worker(Spread("logs", 5), "reader", concurrency=1, wait_ms=100), []

        @worker.handler
        def read(message: Message) -> None:
            topics.append(message.topic)
            if len(topics) == 6:
                worker.stop()

        worker.run()
    assert Counter(topics) == dict.fromkeys(logs.topics, 2)


async def test_a_refused_message_is_raised_after_all_other_topics_were_sent(url: str) -> None:
    def publish_blocking() -> None:
        with Client(url) as client, client.spread_producer(Spread("plain", 3), linger_ms=60_000) as producer:
            for priority in ("low", "no such level", "low"):
                producer.publish("x", priority=priority)

    async def publish_async() -> None:
        async with AsyncClient(url) as client, client.spread_producer(Spread("async", 3)) as producer:
            for priority in ("low", "no such level", "low"):
                await producer.publish("x", priority=priority)

    with pytest.raises(ProblemError, match="1 message was not delivered"):
        publish_blocking()
    with pytest.raises(ProblemError, match="1 message was not delivered"):
        await publish_async()
    with Client(url) as client:
        assert len(client.pull_topics(["plain-*", "async-*"], "reader", count=10)) == 4
