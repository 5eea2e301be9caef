"""A topic's history is what was published: a retry adds nothing to it, and no reader misses a part without a word."""

import json
from datetime import UTC, datetime
from itertools import count

import pytest

from falconq_cluster.client import Client, errors
from tests.cluster.commands.test_removals import falconq
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import wait_for

pytestmark = pytest.mark.rule("P35")

EVENTS = ["placed", "paid", "cancelled"]
_numbers = count()


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node")) as started:
        yield started


@pytest.fixture
def client(node):
    with Client(node.url) as made:
        yield made


@pytest.fixture
def topic():
    return f"orders{next(_numbers)}"


def finish(client, topic, consumer, *, rejected=(), held=()):
    """Settles all that the consumer gets, and returns those messages."""
    received = []
    while pulled := client.pull(topic, consumer, count=400, lease_ms="1h"):
        received += [each.message for each in pulled]
        for each in (each for each in pulled if each.message in rejected):
            each.reject("broken")
        if done := [each.lease.id for each in pulled if each.message not in (*rejected, *held)]:
            client.settle(topic, consumer, ack=done)
    return received


def retry_payment(client, topic, to="failed"):
    client.publish_batch(topic, EVENTS)
    finish(client, topic, "mail", rejected=["paid"])
    assert client.redrive(topic, to=to).count == 1


def shown(page):
    return [each.message for each in page.messages]


@pytest.mark.parametrize("to", ["failed", "all"])
def test_every_reader_by_offset_sees_a_retried_message_once(client, topic, to):
    retry_payment(client, topic, to)
    assert shown(client.replay(topic)) == shown(client.replay(topic, start="offset:0")) == EVENTS
    assert shown(client.peek(topic)) == EVENTS
    assert shown(client.replay(topic, start="offset:2")) == ["cancelled"]
    assert finish(client, topic, "late") == EVENTS
    assert finish(client, topic, "mail") == ["paid"]


@pytest.mark.parametrize("ordering", ["none", "key"])
@pytest.mark.parametrize("is_retry_finished", [False, True])
def test_a_seek_delivers_a_retried_message_once(client, topic, is_retry_finished, ordering):
    client.put_consumer(topic, "mail", {"ordering": ordering})
    retry_payment(client, topic)
    if is_retry_finished:
        assert finish(client, topic, "mail") == ["paid"]
    for _ in range(2):
        client.seek(topic, "mail", "earliest")
        assert finish(client, topic, "mail") == EVENTS
    client.seek(topic, "mail", {"offset": 2})
    assert finish(client, topic, "mail") == ["cancelled"]


def test_a_seek_beyond_the_original_keeps_a_retry_that_has_not_run(client, topic):
    retry_payment(client, topic)
    client.seek(topic, "mail", {"offset": 2})
    assert finish(client, topic, "mail") == ["cancelled", "paid"]


@pytest.mark.slow
def test_an_export_has_a_retried_message_once_also_if_its_original_is_gone(node, client, topic, tmp_path):
    def exported(name, options=""):
        assert falconq(node, f"topic export {topic} {tmp_path / name} {options}").returncode == 0
        return [json.loads(line)["message"] for line in (tmp_path / name / "messages.jsonl").read_text().splitlines()]

    retry_payment(client, topic)
    assert exported("log") == EVENTS
    assert exported("unsettled", "--unsettled-by mail") == ["paid"]
    client.put_topic(topic, {"workQueue": True})
    wait_for("the finished jobs are removed", lambda: client.topic(topic).stored_count == 1)
    assert exported("queue") == shown(client.peek(topic)) == ["paid"]
    client.seek(topic, "mail", "earliest")
    assert finish(client, topic, "mail") == ["paid"]


@pytest.mark.slow
@pytest.mark.parametrize("has_straggler", [False, True])
def test_a_position_before_or_across_removed_messages_says_so(client, topic, has_straggler, caplog):
    client.put_topic(topic, {"retention": "7d,2MiB"})
    began = datetime.now(UTC)
    bodies = [f"{number:01000}" for number in range(1900)]
    for first in range(0, len(bodies), 100):
        client.publish_batch(topic, bodies[first : first + 100])
    finish(client, topic, "billing", held=bodies[:has_straggler])
    wait_for("finished messages make room", lambda: client.topic(topic).stored_count <= 1600)
    client.put_topic(topic, {"retention": "forever"})
    bodies.append("last")
    client.publish(topic, "last")

    for start in ("offset:0", began):
        with pytest.raises(errors.OffsetGone) as gone:
            client.replay(topic, start=start)
    whole_from = gone.value.details["firstOffset"]
    assert shown(client.replay(topic, start=f"offset:{whole_from}", count=1)) == [bodies[whole_from]]
    first = client.replay(topic, count=1)
    rest = client.replay(topic, start=first.following, count=1000)
    assert shown(first) + shown(rest) == (bodies[:has_straggler] + bodies[whole_from:])[:1001]

    assert [each.whole_from for each in client.peek(topic, offset=0).missing] == [whole_from]
    assert [each.whole_from for each in client.put_consumer(topic, "new", {"start": {"offset": 0}}).missing] == [
        whole_from
    ]
    for position in ({"offset": 0}, {"offsets": {0: 0}}, began):
        assert [each.whole_from for each in client.seek(topic, "new", position).missing] == [whole_from]
    assert f"below offset {whole_from}" in caplog.text
    assert client.peek(topic).missing == client.seek(topic, "new", "earliest").missing == []
    assert client.seek(topic, "new", {"offset": whole_from}).missing == []


def test_a_cancelled_message_is_not_missing(client, topic):
    cancelled, _ = client.publish_batch(topic, ["draft", "final"])
    client.cancel_message(topic, cancelled.id)
    assert shown(client.replay(topic, start="offset:0")) == ["final"]


@pytest.mark.parametrize("start", [None, "latest", {"offset": 7}, {"time": "2100-01-01T00:00:00Z"}])
def test_the_first_consumer_of_a_work_queue_gets_all_its_jobs_whatever_its_start(client, topic, start):
    client.put_topic(topic, {"workQueue": True})
    client.publish_batch(topic, list(range(10)))
    client.put_topic(topic, {"consumerStart": "latest"})
    for _ in range(2):
        if start is not None:
            client.put_consumer(topic, "default", {"start": start})
        assert finish(client, topic, "default", held=range(10)) == list(range(10))
        assert client.put_consumer(topic, "audit", {"start": "latest"}).lag_count == 0
        for name in ("audit", "default"):
            client.delete_consumer(topic, name)


def test_a_position_can_be_read_and_restored_for_each_partition(client, topic):
    def positions():
        return [(each.offset, each.next_offset) for each in client.position(topic, "billing")]

    client.put_topic(topic, {"partitions": 2})
    for number in range(8):
        client.publish(topic, number, partition=number % 2, priority="high" if number == 6 else "low")
    finish(client, topic, "billing", held=[5, 6])
    assert positions() == [(3, 4), (2, 4)]
    assert client.position(topic, "billing")[0].offsets == {"low": 4, "high": 3}

    client.seek(topic, "billing", {"offsets": {0: 1}})
    assert positions() == [(1, 4), (2, 4)]
    assert sorted(finish(client, topic, "billing")) == [2, 4, 5, 6, 7]
    assert positions() == [(4, 4), (4, 4)]
    with pytest.raises(errors.ProblemError, match="has no partition 2"):
        client.seek(topic, "billing", {"offsets": {0: 0, 2: 0}})
    assert positions() == [(4, 4), (4, 4)]


@pytest.mark.slow
def test_the_commands_show_a_position_move_one_partition_and_warn_of_missing_messages(node, client, topic):
    client.put_topic(topic, {"partitions": 2})
    client.publish(topic, "purged", partition=1)
    client.purge_topic(topic)
    for message in "abc":
        client.publish(topic, message, partition=1)
    finish(client, topic, "billing")
    assert falconq(node, f"consumer seek {topic} billing offset:2 --partition 1").returncode == 0
    rows = [line.split() for line in falconq(node, f"consumer show {topic} billing").stdout.splitlines()]
    assert ["1", "2", "4", "2", "low", "2"] in rows
    assert (
        "no longer has all messages below offset 1" in falconq(node, f"consumer seek {topic} billing offset:0").stderr
    )
