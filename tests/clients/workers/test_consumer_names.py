"""Which consumer a worker uses if it names none."""

import pytest

from tests.clients.workers.harness import CONSUMER
from tests.clients.workers.kinds import once_per_language
from tests.clients.workers.link import refusal

NAMELESS = {"consumer": None}


def consumers_of(stage):
    return [each.consumer for each in stage.client.consumers(stage.topic, fresh=True)]


def test_a_worker_stops_if_its_topic_has_only_another_consumer(stage):
    stage.publish(count=3)
    assert stage.start(program=NAMELESS).exit_code() != 0
    assert f"name one of {CONSUMER} " in (stage.scratch / "stderr").read_text()
    assert consumers_of(stage) == [CONSUMER]
    stage.assert_released(3)


@once_per_language
def test_workers_that_start_together_before_their_topic_share_the_default_consumer_with_only_the_role_consume(
    guarded_stage,
):
    stage = guarded_stage
    token = stage.client.create_token(stage.topic, [f"consume:{stage.topic}"]).token
    workers = [stage.start(concurrency=1, program={"token": token, **NAMELESS}) for _ in range(2)]
    for worker in workers:
        worker.wait_for("the warning", lambda worker=worker: worker.logged(stage.topic, "not exist"))
    stage.publish(["wait"], count=2)
    for worker in workers:
        worker.wait_for_starts(1)
    assert sorted(name for worker in workers for name in worker.names("started")) == stage.names
    assert consumers_of(stage) == ["default"]


@once_per_language
def test_a_worker_that_starts_during_an_outage_finds_its_consumer_afterwards(stage):
    link = stage.link()
    link.refusal = refusal("no_leader", 503)
    stage.client.put_consumer(stage.topic, "default")
    stage.publish()
    worker = stage.start(program={"url": link.url, "timeoutMs": 1_500, **NAMELESS})
    worker.wait_for("a lookup has failed", lambda: worker.logged("consumer", "will be retried"))
    link.refusal = None
    worker.wait_for_starts(1)
    assert (consumers_of(stage), stage.consumer().lag_count) == ([CONSUMER, "default"], 1)


@once_per_language
def test_a_worker_that_waits_for_its_topic_can_be_stopped_and_a_drain_ends_at_once(stage):
    stage.topic += "-missing"
    running, draining = stage.start(program=NAMELESS), stage.start(mode="drain", program=NAMELESS)
    running.wait_for("the warning", lambda: running.logged("not exist"))
    running.process.terminate()
    assert (running.exit_code(), draining.exit_code()) == (0, 0)
    assert [each["count"] for each in draining.events("returned")] == [0]
    assert draining.logged("not exist")


@pytest.mark.parametrize("declares_default", [True, False])
@once_per_language
def test_a_worker_whose_topic_appears_waits_for_the_consumers_that_are_declared_with_it(stage, declares_default):
    stage.topic += "-declared"
    link = stage.link()
    worker = stage.start(program=NAMELESS | {"url": link.url})
    worker.wait_for("the warning", lambda: worker.logged("not exist"))
    stage.publish()
    wanted = link.lookup_count + 2
    worker.wait_for("it has seen the topic", lambda: link.lookup_count >= wanted or link.pull_counts)
    stage.client.put_consumer(stage.topic, "billing")
    if declares_default:
        wanted = link.lookup_count + 1
        worker.wait_for("it has seen the other consumer", lambda: link.lookup_count >= wanted)
        stage.client.put_consumer(stage.topic, "default")
        worker.wait_for_starts(1)
    else:
        assert worker.exit_code() != 0
        assert consumers_of(stage) == ["billing"]


@pytest.mark.parametrize("count", [1, 12])
@once_per_language
def test_among_several_consumers_a_worker_uses_the_default_one_or_asks_for_a_name(stage, count):
    for number in range(count):
        stage.client.put_consumer(stage.topic, f"a{number}")
    stage.publish()
    assert stage.start(program=NAMELESS).exit_code() != 0
    assert "does not have; name one of a0, " in (stage.scratch / "stderr").read_text()

    stage.client.put_consumer(stage.topic, "default")
    assert stage.start(mode="drain", program=NAMELESS).exit_code() == 0
    assert [each.consumer for each in stage.client.consumers(stage.topic, fresh=True) if not each.lag_count] == [
        "default"
    ]


@once_per_language
def test_a_worker_says_what_to_do_if_its_topic_has_no_consumer_and_lets_no_pull_create_one(stage):
    stage.topic += "-closed"
    stage.client.put_topic(stage.topic, {"autoCreateConsumers": False})
    assert stage.start(program=NAMELESS).exit_code() != 0
    assert f"falconq consumer set {stage.topic}" in (stage.scratch / "stderr").read_text()
