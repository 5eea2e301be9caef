"""Deleting a queue says what went and what stays, and a new queue of that name inherits nothing."""

import pytest

from falconq_cluster.client import Client, Reject, errors
from tests.cluster.commands.test_removals import falconq
from tests.cluster.support.single import single_node


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node")) as started:
        yield started


@pytest.fixture
def client(node):
    with Client(node.url) as made:
        yield made


def kill(client, topic, messages):
    client.publish_batch(topic, list(messages))
    while pulled := client.pull(topic, "c", count=400):
        client.settle(topic, "c", reject=[Reject(each.lease.id, "broken") for each in pulled])


@pytest.mark.parametrize(("topic", "holder"), [("orders", "orders.dead"), ("mails", "graves")])
def test_a_successor_neither_lists_nor_retries_the_dead_jobs_that_stay(node, client, topic, holder):
    settings = {"workQueue": True, "deadLetterTopic": "" if holder.endswith(".dead") else holder}
    client.put_topic(topic, settings)
    kill(client, topic, range(500))
    client.publish(topic, "waiting")
    client.put_schedule(topic, "nightly", "sync", cron="0 3 * * *")
    said = falconq(node, f"topic delete {topic} --yes").stdout
    assert "1 consumer, 1 schedule" in said
    assert f"the topic {holder} keeps 500 dead letters" in said

    assert client.put_topic(topic, settings).dead_letter_count == 0
    assert client.dead_letters(topic).dead_letters == []
    kill(client, topic, ["own"])
    assert [each.message for each in client.dead_letters(topic, count=10).dead_letters] == ["own"]
    assert len(list(client.jobs(topic, status="dead"))) == client.topic(topic).dead_letter_count == 1
    with pytest.raises(errors.ProblemError, match="500 dead letters of a deleted topic"):
        client.purge_dead_letters(topic)
    assert client.redrive(topic).count == 1
    assert [each.message for each in client.pull(topic, "c", count=400, wait_ms=10_000)] == ["own"]
    assert (client.topic(topic).dead_letter_count, client.topic(holder).stored_count) == (0, 500)


def test_an_option_deletes_the_dead_jobs_too(node, client):
    kill(client, "payments", range(5))
    assert "5 dead letters" in falconq(node, "topic delete payments --dead-letters --yes").stdout
    assert not [each.name for each in client.topics() if each.name.startswith("payments")]
