"""A paged list ends where it ended when it began, whatever its reader adds to it."""

from itertools import islice

import pytest

from falconq_cluster.cli.messages.stored_messages import stored_messages
from falconq_cluster.client import NewMessage
from falconq_cluster.client.calls.building import as_dictionary, nothing, path
from falconq_cluster.client.connections.exchange import Call

COUNT = 150
"""This is more than a page."""


def reject_all(client):
    while messages := client.pull("t", "c", count=400):
        for each in messages:
            each.reject("no")


@pytest.mark.parametrize("partition_count", [1, 3])
def test_a_loop_that_retries_each_dead_job_ends_although_all_die_again(client, partition_count):
    client.put_topic("t", {"partitions": partition_count})
    # The first partition stays the longest, so that later dead letters of the others lie among its earlier ones.
    places = [number % partition_count if number < COUNT // 3 else 0 for number in range(COUNT)]
    published = client.publish_batch("t", [NewMessage(1, partition=each) for each in places])
    reject_all(client)
    seen = []
    for job in islice(client.jobs("t", status="dead"), 3 * COUNT):
        seen.append(job.job_id)
        client.retry_jobs("t", [job.id])
        reject_all(client)
    assert sorted(seen) == sorted(each.id for each in published)


def test_the_pages_of_dead_letters_leave_out_later_ones(client):
    client.publish_batch("t", [1, 2, 3])
    reject_all(client)
    first = client.dead_letters("t", count=2)
    client.publish("t", 4)
    reject_all(client)
    last = client.dead_letters("t", after=first.following, count=1)
    assert ([each.message for each in last.dead_letters], last.following) == ([3], None)


@pytest.mark.parametrize(("status", "delay_ms"), [("waiting", None), ("delayed", "1h")])
def test_a_loop_that_publishes_a_job_for_each_listed_one_ends(client, status, delay_ms):
    client.put_topic("t", {"partitions": 2})
    client.publish_batch("t", [NewMessage(n, ("low", "high")[n % 2], delay_ms=delay_ms) for n in range(COUNT)])
    seen = []
    for job in islice(client.jobs("t", status=status), 3 * COUNT):
        seen.append(job.message)
        client.publish_batch("t", [NewMessage(-1, level, delay_ms=delay_ms) for level in ("low", "high")])
    assert sorted(seen) == list(range(COUNT))


def test_the_pages_of_delayed_messages_leave_out_later_ones(client):
    def page(after):
        target = path("v1", "topics", "t", "delayed-messages", max=1, after=after)
        return client.ask(as_dictionary(Call("GET", target, nothing)))

    client.publish_batch("t", [NewMessage(n, delay_ms="1h") for n in (1, 2)])
    first = page(None)
    client.publish("t", 3, delay_ms="1h")
    last = page(first["next"])
    assert ([each["message"] for each in last["messages"]], last["next"]) == ([2], None)


def test_a_command_reads_a_partition_only_as_far_as_it_reached_at_first(client):
    client.publish_batch("t", list(range(5)))
    seen = []
    for message in islice(stored_messages(client, "t", None, page_count=2), 20):
        seen.append(message.message)
        client.publish("t", -1)
    assert seen == list(range(5))
