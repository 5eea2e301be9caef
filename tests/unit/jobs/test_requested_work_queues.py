"""A write or a pull with `workQueue` creates a missing topic as a work queue, and `keepOutcome` names no time."""

import asyncio
import json

import pytest

from falconq_cluster.client import AsyncClient, Client, NewMessage
from falconq_cluster.client.calls.pulls import next_batch
from falconq_cluster.client.errors import TopicNotFound, UnknownPriority
from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.publish import PublishBatch
from falconq_cluster.server.gateway.parsing.batch import read_at_once
from falconq_cluster.server.gateway.parsing.publish import read_message
from tests.unit.jobs.memory_node import memory_node

JOB = NewMessage(1, work_queue=True)
HOUR_MS, DAY_MS = 3_600_000, 86_400_000


def pull(client):
    return client.ask(next_batch("new", "c", {}, ack=(), count=1, wait_ms=0, lease_ms=30_000, work_queue=True))


def forward(client, to, steps, final_job=None):
    client.put_topic("first")
    client.publish("first", 0, keep_outcome_ms="1h")
    [delivery] = client.pull("first", "c")
    client.forward("first", "c", [delivery.lease.id], to, steps, final_job=final_job)


REQUESTS = {
    "publish": lambda client: client.publish("new", JOB),
    "delayed": lambda client: client.publish("new", JOB, delay_ms="1h"),
    "unique": lambda client: client.publish("new", JOB, unique_key="k"),
    "large": lambda client: client.publish("new", NewMessage("x" * 500_000, work_queue=True)),
    "batch": lambda client: client.publish_batch("new", [0, JOB]),
    "atomic": lambda client: client.publish_batch("new", [JOB, 0], atomic=True),
    "forward": lambda client: forward(client, "new", [JOB]),
    "final job": lambda client: forward(client, "first", [0], ("new", JOB)),
    "only a final job": lambda client: forward(client, "first", [], ("new", JOB)),
    "pull": pull,
}
each_request = pytest.mark.parametrize("send", REQUESTS.values(), ids=REQUESTS)


@each_request
@pytest.mark.parametrize("defaults", ["", "retention=1MiB levels=a,b,c", "retention=1h overflow=drop-oldest"])
def test_a_missing_topic_becomes_what_a_declared_work_queue_is(send, defaults):
    with memory_node(topic_defaults=defaults) as url, Client(url) as client:
        send(client)
        declared = client.put_topic("declared", {"workQueue": True}).settings
        assert declared["workQueue"]
        assert client.topic("new").settings | {"deadLetterTopic": ""} == declared | {"deadLetterTopic": ""}


@each_request
def test_an_existing_topic_keeps_its_settings(client, send):
    before = client.put_topic("new")
    send(client)
    after = client.topic("new")
    assert (after.version, after.settings, after.settings.get("workQueue")) == (before.version, before.settings, None)


@pytest.mark.parametrize("name", ["publish", "atomic", "forward", "final job", "pull"])
def test_a_node_without_auto_create_creates_nothing(name):
    with memory_node(auto_create=False) as url, Client(url) as client:
        with pytest.raises(TopicNotFound):
            REQUESTS[name](client)
        assert "new" not in [each.name for each in client.topics()]


def test_a_refused_message_leaves_no_topic_behind(client):
    with pytest.raises(UnknownPriority):
        client.publish("new", JOB, priority="nonsense")
    assert "new" not in [each.name for each in client.topics()]


def test_a_pull_that_finds_no_room_for_its_topic_is_empty():
    with memory_node(topics_max=1) as url, Client(url) as client:
        client.put_topic("only")
        assert not pull(client).deliveries


async def test_no_publish_fails_while_its_topic_is_deleted_again_and_again(url):
    async def publish():
        async with AsyncClient(url) as own:
            for _ in range(100):
                await own.publish("new", JOB)

    async with AsyncClient(url) as client:
        await client.publish("new", JOB)
        publishing = asyncio.gather(*(publish() for _ in range(4)))
        while not publishing.done():
            await client.delete_topic("new")
            await client.publish("new", JOB)
            assert (await client.topic("new")).settings["workQueue"]
        await publishing


@pytest.mark.parametrize(
    ("of_topic", "of_message", "most_ms", "kept_ms"),
    [
        (0, None, 7 * DAY_MS, DAY_MS),
        (7 * DAY_MS, None, 7 * DAY_MS, 7 * DAY_MS),
        (5000, None, 7 * DAY_MS, 5000),
        (5000, 7000, 7 * DAY_MS, 7000),
        (0, None, HOUR_MS, HOUR_MS),
    ],
)
def test_an_outcome_is_kept_for_the_first_time_that_is_named_or_else_a_day(of_topic, of_message, most_ms, kept_ms):
    job = NewMessage(1, keep_outcome=True, keep_outcome_ms=of_message)
    with memory_node(keep_outcome_ms_max=most_ms) as url, Client(url) as client:
        client.put_topic("t", {"keepOutcomeMs": of_topic})
        published = [client.publish("t", job), *client.publish_batch("t", [job, job, 0])]
        times = [client.job("t", each.id).keep_outcome_ms or 0 for each in published]
    assert times == [kept_ms] * 3 + [of_topic]


def test_a_batch_with_these_fields_is_read_in_one_step_and_needs_options_only_for_outcomes():
    bodies = [{"message": 1}, {"message": 2, "workQueue": True, "keepOutcome": True}]
    batch = PublishBatch("t")
    assert read_at_once(batch, json.dumps(bodies).encode(), is_lines=False, count_max=10, depth_max=10)
    assert (batch.wants_work_queue, list(batch.options)) == (True, [1])


@pytest.mark.parametrize("wishes", [(True, False), (False, True)])
def test_a_batch_that_asks_for_both_kinds_of_topic_creates_a_log(client, wishes):
    client.publish_batch("new", [NewMessage(1, work_queue=each) for each in wishes])
    assert not client.topic("new").settings.get("workQueue")


@pytest.mark.parametrize("name", ["workQueue", "keepOutcome"])
def test_a_repeated_field_is_refused(name):
    body = f'{{"message":1,"{name}":true,"{name}":true}}'.encode()
    assert not read_at_once(PublishBatch("t"), body, is_lines=True, count_max=10, depth_max=10)
    with pytest.raises(FalconQError, match="more than once"):
        read_message(PublishBatch("t"), body, 10)
