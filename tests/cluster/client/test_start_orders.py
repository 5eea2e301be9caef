"""The order in which publishers, topic files, workers and subscribers start never decides who gets a message."""

import json
from contextlib import suppress
from itertools import permutations
from urllib.request import Request, urlopen

import pytest

from falconq_cluster.client import Client, Handlers, Queue
from falconq_cluster.client.errors import BadRequest, ConsumerNotFound, TopicNotFound
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS

EVENTS = [1, 2, 3, 4, 5]


@pytest.fixture
def client(falconq_client):
    return falconq_client


def drained(client, queue, consumer=None):
    seen, handlers = [], Handlers(consumer=consumer)
    handlers.on(queue)(lambda job: seen.append(job.message))
    handlers.drain(client)
    return sorted(seen)


def names(client, topic):
    return [each.consumer for each in client.consumers(topic, fresh=True)]


def test_a_subscriber_that_starts_before_the_publisher_leaves_the_history_for_the_next_one(client):
    orders = Queue("orders", int)
    assert drained(client, orders, "billing") == []
    client.publish_batch("orders", EVENTS)
    assert drained(client, orders, "billing") == EVENTS
    assert drained(client, orders, "mail") == EVENTS


def test_a_worker_without_a_name_does_not_share_the_consumer_that_a_file_has_declared_for_an_auditor(client):
    jobs = Queue("jobs", int)
    client.apply({"topics": {"jobs": {"workQueue": True, "consumers": {"audit": {}}}}})
    jobs.publish_batch(client, EVENTS)
    with pytest.raises(BadRequest, match="name one of audit") as raised:
        drained(client, jobs)
    assert (raised.value.details["consumers"], names(client, "jobs")) == (["audit"], ["audit"])
    client.apply({"topics": {"jobs": {"consumers": {"default": {}}}}})
    assert drained(client, jobs) == drained(client, jobs, "audit") == EVENTS


@pytest.mark.slow
def test_in_every_start_order_each_reader_of_a_log_gets_every_event_once(tmp_path):
    readers, defaults = (None, "billing", "mail"), "workQueue=true retention=256MiB"
    with single_node(tmp_path, topic_defaults=defaults) as node, Client(node.url) as client:
        for number, order in enumerate(permutations(("publisher", "file", None, "billing"))):
            log, seen = Queue(f"t{number}", int, log=True), {each: [] for each in readers}
            for program in order:
                if program == "publisher":
                    log.publish_batch(client, EVENTS)
                elif program == "file":
                    client.apply({"topics": {log.name: {"workQueue": False, "consumers": {"default": {}}}}})
                else:
                    with suppress(BadRequest):  # The worker without a name stops until the file declares its consumer.
                        seen[program] += drained(client, log, program)
            for reader in readers:
                assert seen[reader] + drained(client, log, reader) == EVENTS, (order, reader)


@pytest.mark.parametrize("count", [1, 1500])
def test_an_append_to_a_stream_creates_a_log_although_the_defaults_describe_a_work_queue(tmp_path, count):
    events, defaults = list(range(count)), "workQueue=true retention=256MiB"
    with single_node(tmp_path, topic_defaults=defaults) as node, Client(node.url) as client:
        body, headers = json.dumps(events).encode(), {"Content-Type": "application/json"}
        urlopen(Request(f"{node.url}/v1/topics/hooks/stream", body, headers), timeout=DEADLINE_SECONDS).close()
        hooks = Queue("hooks", int, log=True)
        assert drained(client, hooks, "billing") == drained(client, hooks, "mail") == events
        assert client.topic("hooks").settings["retention"]["bytes"] == 256 * 1024**2


@pytest.mark.slow
def test_in_every_start_order_a_worker_and_an_auditor_get_all_jobs_that_are_published_after_the_file(client):
    readers = (None, "audit")
    for number, order in enumerate(permutations(("publisher", "file", *readers))):
        jobs = Queue(f"t{number}", int)
        for program in order:
            if program == "publisher":
                jobs.publish(client, 0)
            elif program == "file":
                client.apply({"topics": {jobs.name: {"workQueue": True, "consumers": {"default": {}, "audit": {}}}}})
            else:
                with suppress(BadRequest, ConsumerNotFound):  # Whichever comes second stops until the file is applied.
                    drained(client, jobs, program)
        jobs.publish_batch(client, EVENTS)
        for reader in readers:
            assert [each for each in drained(client, jobs, reader) if each] == EVENTS, (order, reader)


@pytest.mark.parametrize("name", [None, "-", "default"])
@pytest.mark.parametrize("for_ms", [None, "1h"])
def test_a_new_queue_can_be_paused_before_its_first_worker(client, name, for_ms):
    jobs = Queue("jobs", int)
    jobs.publish_batch(client, EVENTS)
    assert client.pause("jobs", name, for_ms=for_ms).consumer == "default"
    assert drained(client, jobs) == []
    client.resume("jobs")
    assert drained(client, jobs) == EVENTS


def test_a_pause_creates_no_topic_and_no_consumer_but_the_first_default_one(client):
    with pytest.raises(TopicNotFound):
        client.pause("mistyped")
    client.put_topic("jobs", {"workQueue": True})
    with pytest.raises(ConsumerNotFound):
        client.pause("jobs", "mistyped")
    with pytest.raises(ConsumerNotFound):
        client.pause("jobs", partition_key="acme", for_ms="1h")
    client.put_consumer("jobs", "audit")
    with pytest.raises(ConsumerNotFound):
        client.pause("jobs", "default")
    assert ([each.name for each in client.topics()], names(client, "jobs")) == (["jobs"], ["audit"])
