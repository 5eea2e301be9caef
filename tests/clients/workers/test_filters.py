"""A worker with `only` handles the messages with certain headers, and acknowledges the others."""

from collections import Counter

import pytest

from falconq_cluster.client import NewMessage
from tests.clients.workers.harness import CONSUMER
from tests.clients.workers.kinds import not_for, once_per_language

PAID = {"type": "paid"}


def publish(stage, *events, key=None):
    """Publishes a message for each name with its headers, and with its steps if it has any."""
    messages = [
        NewMessage({"name": name, "steps": steps}, headers=headers, partition_key=key)
        for name, headers, *steps in events
    ]
    stage.client.publish_batch(stage.topic, messages)


@not_for("supervised_asyncio", because="The filter is the same under each supervised worker.")
def test_only_messages_with_one_of_the_values_of_each_header_reach_the_handler(stage):
    publish(
        stage,
        ("paid", {"type": "paid", "shop": "a"}),
        ("placed", {"type": "placed", "shop": "a"}),
        ("refunded", {"type": "refunded", "shop": "a", "more": "x"}),
        ("of another shop", {"type": "paid", "shop": "b"}),
        ("without a shop", PAID),
        ("without headers", None),
    )
    worker = stage.start(only={"type": ["paid", "refunded"], "shop": "a"})
    stage.wait_until_settled(worker)
    worker.wait_for_starts(2)
    assert (worker.names("started"), stage.consumer().failed) == (Counter(["paid", "refunded"]), 0)


@pytest.mark.parametrize("options", [{}, {"leaseAhead": False}, {"concurrency": 1}], ids=str)
@once_per_language
def test_a_drain_goes_on_past_pulls_of_which_it_skips_everything_and_counts_only_what_it_has_handled(stage, options):
    publish(stage, *[("placed", None)] * 300, ("paid", PAID), *[("placed", None)] * 300)
    worker = stage.start(mode="drain", only=PAID, **options)
    assert worker.exit_code() == 0
    assert ([each["count"] for each in worker.events("returned")], worker.names("started")) == ([1], {"paid": 1})
    assert (stage.consumer().lag_count, stage.consumer().in_flight) == (0, 0)


@once_per_language
def test_slow_jobs_after_many_skipped_ones_are_left_to_other_workers(stage):
    publish(stage, *[("placed", None)] * 2000, *[(f"paid{number}", PAID, ["wait"]) for number in range(50)])
    worker = stage.start(only=PAID, concurrency=2)
    worker.wait_for_starts(2)
    worker.wait_for("it holds only what it runs", lambda: stage.consumer().in_flight == 2)
    assert stage.consumer().failed == 0


@pytest.mark.parametrize("ordering", ["key", "partition"])
@once_per_language
def test_a_skipped_message_lets_no_later_one_of_its_key_overtake_one_that_has_failed(stage, ordering):
    stage.client.put_consumer(stage.topic, CONSUMER, {"ordering": ordering, "messagesPerKey": 10})
    events = ("placed", None), ("first", PAID, ["fail", 0]), ("packed", None), ("second", PAID), ("sent", None)
    publish(stage, *events, key="o1")
    worker = stage.start(mode="drain", only=PAID)
    assert (worker.exit_code(), worker.names("started")) == (0, {"first": 1})

    [failed] = stage.client.jobs(stage.topic, CONSUMER, "retrying")
    stage.client.give_up_jobs(stage.topic, CONSUMER, [failed.id])
    worker = stage.start(mode="drain", only=PAID)
    assert (worker.exit_code(), worker.names("started")) == (0, {"second": 1})
    seen = stage.consumer()
    assert (seen.lag_count, seen.in_flight, seen.returned) == (0, 0, 0)


@once_per_language
def test_a_filter_is_refused_on_a_work_queue_before_any_job_is_taken(stage):
    stage.declare({"workQueue": True})
    stage.publish(count=3)
    assert stage.start(only=PAID).exit_code() != 0
    assert "is a work queue" in (stage.scratch / "stderr").read_text()
    stage.assert_released(3)


@once_per_language
def test_a_filter_needs_a_named_consumer(stage):
    stage.publish()
    assert stage.start(only=PAID, program={"consumer": None}).exit_code() != 0
    assert "only needs a named consumer" in (stage.scratch / "stderr").read_text()
    stage.assert_released(1)
