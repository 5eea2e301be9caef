"""What every worker promises when a forward finds no room, or no cluster: the job waits, and its try never fails."""

from collections import Counter
from contextlib import suppress

import pytest

from falconq_cluster.client import Client, NewMessage
from falconq_cluster.client.errors import QuotaExceeded
from tests.clients.workers.harness import CONSUMER, wait_for_extensions, with_own_node
from tests.clients.workers.kinds import SUPERVISED, not_for, once_per_language
from tests.clients.workers.link import refusal

LEASE_MS = 2_000
BRIEF = {"timeoutMs": 1_500}
WAIT = "waits with"
only_plain_python = not_for("asyncio", "typescript", *SUPERVISED, because="Only Python has this, in shared code.")


def full_topic(stage):
    """Returns a topic that is so far beyond its limit that it has no reserve left. `make_room` raises that limit."""
    target = f"{stage.topic}-full"
    stage.client.publish_batch(target, [0] * 10)
    stage.client.put_topic(target, {"retention": {"messages": 1}, "overflow": "reject"})
    return target


def make_room(stage, target):
    stage.client.put_topic(target, {"retention": {"messages": 10_000}})


def forwarded_to(stage, target):
    return [each.message for each in stage.client.replay(target, count=1_000).messages if each.message != 0]


def wait_for_handlers(worker, link, count):
    """Also lets the worker's own time pass, by the pulls of its last free handler.

    A short lease would not do as the clock, since a busy machine takes longer than that to open so many connections.
    """
    worker.wait_for("all handlers have ended", lambda: len(worker.events("ended")) >= count)
    wanted = len(link.pull_counts) + 20
    worker.wait_for("further pulls", lambda: len(link.pull_counts) >= wanted)


def assert_all_succeeded_at_once(stage, worker, names):
    stage.wait_until_settled(worker)
    assert stage.consumer().failed == 0, stage.errors()
    worker.wait_for("all handlers have ended", lambda: len(worker.names("ended")) == len(names))
    assert worker.names("started") == Counter(names)


# The wait.


@not_for("supervised_asyncio", because="A supervisor treats both kinds of handler alike here.")
def test_a_forward_to_a_full_topic_outlasts_the_timeout_the_lease_and_the_time_limit_and_is_logged_once(stage):
    target, link = full_topic(stage), stage.link()
    stage.publish(["forward", target], count=3)
    worker = stage.start(leaseMs=LEASE_MS, timeLimitMs=1_500, warnAfterMs=1_500, program={"url": link.url, **BRIEF})
    worker.wait_for("the warning", lambda: worker.logged(WAIT))
    wait_for_extensions(worker, link, 5)
    stage.publish(["block", 600])  # The guard of a blocked TypeScript worker enforces time limits too.
    worker.wait_for("all handlers have ended", lambda: len(worker.events("ended")) >= 4)
    make_room(stage, target)
    stage.assert_each_ran_once(worker)
    assert sorted(forwarded_to(stage, target)) == ["m0", "m1", "m2"]
    assert worker.logged() == worker.logged(WAIT, target, "topic_full", "its limit retention.")
    assert len(worker.logged()) == 1


@once_per_language
def test_a_forward_waits_out_each_lack_of_room_and_an_outage_whatever_retry_after_says(stage):
    codes = dict.fromkeys(("disk_low", "quota_exceeded", "dedupe_full", "delayed_full", "overloaded"), 429)
    target, link = f"{stage.topic}-next", stage.link()
    link.forward_refusal = refusal("topic_full", 429)
    stage.publish(["forward", target])
    worker = stage.start(program={"url": link.url, **BRIEF})
    for code, status in (codes | {"no_leader": 503}).items():
        link.forward_refusal = refusal(code, status)
        worker.wait_for(f"the warning of {code}", lambda code=code: worker.logged(WAIT, f"the link says {code}"))
    link.forward_refusal = None
    stage.assert_each_ran_once(worker)
    assert forwarded_to(stage, target) == ["m0"]


@once_per_language
def test_a_forward_outlasts_the_death_of_its_only_node(stage):
    stage, target = with_own_node(stage), f"{stage.topic}-next"
    stage.publish(["wait"], ["forward", target])
    worker = stage.start(leaseMs=3_600_000, program=BRIEF)
    worker.wait_for_starts(1)
    stage.node.kill()
    stage.open_gate()
    worker.wait_for("the warning", lambda: worker.logged(WAIT, target))
    stage.node.start()
    stage.assert_each_ran_once(worker)
    assert forwarded_to(stage, target) == ["m0"]


@once_per_language
def test_many_waiting_forwards_send_few_requests_and_all_follow_once_there_is_room(stage):
    target, link, count = full_topic(stage), stage.link(), 200
    stage.publish(["forward", target], count=count)
    worker = stage.start(concurrency=count + 1, program={"url": link.url})
    wait_for_handlers(worker, link, count)
    sent_count = len(link.forward_sizes)
    worker.wait_for("further probes", lambda: len(link.forward_sizes) >= sent_count + 2)
    assert len(link.forward_sizes) < count * 1.5
    make_room(stage, target)
    stage.assert_each_ran_once(worker)
    assert sorted(forwarded_to(stage, target)) == sorted(stage.names)


@once_per_language
def test_a_small_forward_passes_the_large_ones_that_have_waited_longer(stage):
    target, link, count = f"{stage.topic}-small", stage.link(), 400
    link.forward_refusal = refusal("disk_low", 429)
    stage.publish(["spawn", [target, 1, 1_000]], count=count)
    worker = stage.start(concurrency=count + 1, program={"url": link.url})
    wait_for_handlers(worker, link, count)
    [small] = stage.publish(["forward", target], is_kept=True)
    worker.wait_for("the small forward was refused", lambda: min(link.forward_sizes) < 500)
    link.forward_bytes_max = 500
    assert stage.client.wait(stage.topic, small).tries == 1
    assert forwarded_to(stage, target) == [f"m{count}"]


@once_per_language
def test_a_waiting_forward_holds_back_the_next_jobs_of_its_key_and_no_others(stage):
    stage.declare(consumer={"ordering": "key", "messagesPerKey": 3})
    target = full_topic(stage)
    stage.publish(["forward", target], count=3, key="a")
    worker = stage.start()
    worker.wait_for("the warning", lambda: worker.logged(WAIT))
    stage.publish(key="b")
    worker.wait_for_starts(2)
    assert list(worker.names("started")) == ["m0", "m3"]
    make_room(stage, target)
    stage.assert_each_ran_once(worker)
    assert forwarded_to(stage, target) == ["m0", "m1", "m2"]


@only_plain_python
def test_the_forwards_of_a_batch_handler_wait_too(stage):
    target, link = full_topic(stage), stage.link()
    stage.publish(["forward", target], count=3)
    worker = stage.start(leaseMs=LEASE_MS, program={"url": link.url, "handlesBatches": True, **BRIEF})
    worker.wait_for("the warning", lambda: worker.logged(WAIT))
    wait_for_extensions(worker, link, 5)
    make_room(stage, target)
    stage.assert_each_ran_once(worker)


# What ends the wait.


@once_per_language
def test_a_cancellation_ends_a_job_whose_forward_waits(stage):
    target = full_topic(stage)
    [job] = stage.publish(["forward", target], is_kept=True)
    worker = stage.start(leaseMs=LEASE_MS)
    worker.wait_for("the warning", lambda: worker.logged(WAIT))
    stage.client.cancel_jobs(stage.topic, CONSUMER, [job])
    stage.wait_until_settled(worker)
    assert (stage.client.job(stage.topic, job).status, stage.consumer().failed) == ("cancelled", 0)
    assert worker.logged() == worker.logged(WAIT)


@once_per_language
def test_the_loss_of_its_lease_ends_a_wait_and_frees_its_handler(stage):
    link = stage.link()
    link.forward_refusal = refusal("disk_low", 429)  # A node gives this response without looking at the lease.
    [job] = stage.publish(["forward", f"{stage.topic}-next"])
    stage.publish()
    worker = stage.start(leaseMs=LEASE_MS, concurrency=1, program={"url": link.url})
    worker.wait_for("the warning", lambda: worker.logged(WAIT))
    stage.client.give_up_jobs(stage.topic, CONSUMER, [job])
    worker.wait_for_starts(2)
    assert worker.logged("lost", "lease")


@once_per_language
def test_a_forward_that_finds_its_lease_lost_is_no_error_of_the_worker(stage):
    [job] = stage.publish(["wait"], ["forward", f"{stage.topic}-next"])
    worker = stage.start(leaseMs=3_600_000)
    worker.wait_for_starts(1)
    stage.client.give_up_jobs(stage.topic, CONSUMER, [job])
    stage.open_gate()
    worker.wait_for("the warning", lambda: worker.logged("lease"))
    assert not worker.logged(levels=["error"])


@not_for("supervised_asyncio", because="A supervisor treats both kinds of handler alike here.")
def test_a_stop_releases_a_job_whose_forward_waits_for_room(stage):
    stage.publish(["forward", full_topic(stage)])
    worker = stage.start(stopTimeoutMs=0)
    worker.wait_for("the warning", lambda: worker.logged(WAIT))
    worker.process.terminate()
    assert worker.exit_code() == 0
    stage.assert_released(1)
    assert worker.logged("releases", "forward")
    assert not worker.logged("handler")


@once_per_language
def test_a_stop_says_that_it_waits_for_a_forward_and_lets_it_finish(stage):
    target = full_topic(stage)
    stage.publish(["forward", target])
    worker = stage.start(stopTimeoutMs=3_600_000)
    worker.wait_for("the warning", lambda: worker.logged(WAIT))
    worker.process.terminate()
    worker.wait_for("the report", lambda: worker.logged("is stopping", "forward"))
    make_room(stage, target)
    assert worker.exit_code() == 0
    assert forwarded_to(stage, target) == ["m0"]
    stage.assert_released(0)


@once_per_language
def test_a_drain_waits_for_room_and_counts_the_job(stage):
    target, link = full_topic(stage), stage.link()
    stage.publish(["forward", target])
    worker = stage.start(mode="drain", leaseMs=LEASE_MS, program={"url": link.url, "timeoutMs": 120_000})
    worker.wait_for("the warning", lambda: worker.logged(WAIT))
    wait_for_extensions(worker, link, 5)
    make_room(stage, target)
    assert worker.exit_code() == 0
    assert [each["count"] for each in worker.events("returned")] == [1]


@only_plain_python
def test_an_outage_that_outlasts_the_timeout_ends_a_drain_and_fails_no_job(stage):
    link = stage.link()
    link.forward_refusal = refusal("no_leader", 503)
    stage.publish(["forward", f"{stage.topic}-next"])
    worker = stage.start(mode="drain", concurrency=1, program={"url": link.url, **BRIEF})
    assert worker.exit_code() == 0
    assert worker.logged("postpones", "no_leader")
    assert [each.delivery_count for each in stage.client.pull(stage.topic, CONSUMER, wait_ms=20_000)] == [1]
    assert stage.consumer().failed == 0


# Handlers' slots.


@once_per_language
def test_jobs_that_wait_for_room_in_another_topic_keep_their_handlers(stage):
    target, link = full_topic(stage), stage.link()
    stage.publish(["sleep", 50], ["forward", target], count=5)
    worker = stage.start(leaseMs=LEASE_MS, concurrency=2, program={"url": link.url})
    worker.wait_for_starts(2)
    wait_for_extensions(worker, link, 2)
    assert (len(worker.events("started")), stage.consumer().in_flight) == (2, 2)


@pytest.mark.parametrize("is_paused_first", [True, False])
@once_per_language
def test_a_key_that_is_paused_in_a_full_topic_holds_back_no_other_key(stage, is_paused_first):
    stage.declare({"fairness": "key"})
    client, target = stage.client, f"{stage.topic}-next"
    client.put_topic(target, {"workQueue": True, "fairness": "key", "retention": {"messages": 8}})
    client.put_consumer(target, CONSUMER)
    if is_paused_first:
        client.pause(target, partition_key="acme", for_ms="1h")
    stage.publish(["forward", target], count=60, key="acme")
    worker = stage.start(concurrency=2)
    worker.wait_for("the warning", lambda: worker.logged(WAIT, "topic_full"))
    client.pause(target, partition_key="acme", for_ms="1h")
    assert client.pull(target, CONSUMER) == []
    stage.publish(["forward", target], count=30, key="birch")

    def take(count):
        jobs = []
        while len(jobs) < count:
            found = client.pull(target, CONSUMER, count=count, wait_ms=20_000)
            assert found, f"only {len(jobs)} of {count} jobs were forwarded"
            for job in found:
                job.ack()
            jobs += found
        return {job.partition_key for job in jobs}

    assert take(30) == {"birch"}
    assert client.keys(stage.topic, CONSUMER).keys[0].waits_for == "pause"
    client.resume(target, partition_key="acme")
    assert take(60) == {"acme"}
    stage.assert_each_ran_once(worker)


@pytest.mark.parametrize("ordering", ["none", "key"])
@once_per_language
def test_jobs_that_wait_for_room_in_their_own_topic_let_those_behind_them_free_it(stage, ordering):
    stage.declare({"retention": {"acked": True}, "overflow": "reject"}, {"ordering": ordering, "messagesPerKey": 1})
    page_count = 4  # Each forward adds more than half a reserve, so the first one is certain to wait.
    for key in "abc":
        stage.publish(["spawn", [stage.topic, page_count, 0]], key=key)
    stage.publish(key="a")
    stage.publish(count=40)
    stage.client.put_topic(stage.topic, {"retention": {"acked": True, "messages": 10}})
    worker = stage.start(concurrency=1)
    pages = [f"m{job}.{page}" for job in range(3) for page in range(page_count)]
    assert_all_succeeded_at_once(stage, worker, stage.names + pages)
    assert worker.logged(WAIT, "topic_full")
    if ordering == "key":
        started = list(worker.names("started"))
        assert started.index("m3") > started.index("m4")


@once_per_language
def test_a_worker_stops_pulling_when_the_jobs_that_wait_for_its_own_topic_fill_their_memory(stage):
    link = stage.link()
    link.forward_refusal = refusal("disk_low", 429)
    # A worker with quicker handlers leases a job ahead, which it starts although it has stopped pulling.
    stage.publish(["sleep", 50], ["spawn", [stage.topic, 10, 1_000_000]], count=12)
    worker = stage.start(leaseMs=LEASE_MS, concurrency=1, program={"url": link.url})
    worker.wait_for_starts(7)  # Seven times ten megabytes are the first to exceed 64 MiB.
    wait_for_extensions(worker, link, 3)
    assert len(worker.events("started")) == 7


# Pipelines at their limits.


@not_for(*SUPERVISED, because="A supervisor has no part in a publish.")
def test_a_handlers_own_publish_gets_into_a_full_topic(stage):
    target = f"{stage.topic}-full"
    stage.client.put_topic(target, {"retention": {"messages": 10}, "overflow": "reject"})
    stage.client.publish_batch(target, [0] * 10)
    stage.publish(["sleep", 1], ["publish", target])
    stage.assert_each_ran_once(stage.start(program=BRIEF))
    assert forwarded_to(stage, target) == ["m0"]


@once_per_language
def test_a_handler_whose_publish_gives_up_at_a_limit_counts_no_failure(stage):
    target = full_topic(stage)
    stage.publish(["publish", target])
    worker = stage.start(program=BRIEF)
    worker.wait_for("the warning", lambda: worker.logged("found no room", "costs no try"))
    make_room(stage, target)
    stage.wait_until_settled(worker)
    assert (stage.consumer().failed, forwarded_to(stage, target)) == (0, ["m0"])


@once_per_language
def test_a_handler_publishes_to_its_own_topic_although_earlier_stages_have_used_their_part_of_the_reserve(stage):
    stage.publish(["publish", stage.topic], ["wait"])
    stage.publish(["wait"], count=9)
    stage.client.put_topic(stage.topic, {"retention": {"messages": 8}, "overflow": "reject"})
    worker = stage.start(concurrency=1, program=BRIEF)
    worker.wait_for("the publish has passed", lambda: stage.client.topic(stage.topic).stored_count == 11)
    assert stage.consumer().failed == 0


@once_per_language
def test_the_jobs_of_a_pull_whose_response_an_outage_has_lost_count_no_failure(stage):
    link = stage.link()
    link.loses_delivery = True
    stage.publish()
    worker = stage.start(leaseMs=3_600_000, program={"url": link.url, **BRIEF})
    worker.wait_for(
        "the pull has given up", lambda: link.refusal and worker.logged("no_leader") + worker.logged("gave up")
    )
    link.refusal = None
    stage.assert_each_ran_once(worker)


@once_per_language
def test_a_full_work_queue_whose_jobs_forward_to_it_drains(stage):
    stage.declare({"workQueue": True, "retention": {"messages": 20}})
    stage.publish(["spawn", [stage.topic, 1, 0]], count=20)
    worker = stage.start(program=BRIEF)
    assert_all_succeeded_at_once(stage, worker, stage.names + [f"{name}.0" for name in stage.names])


@once_per_language
def test_a_pipeline_that_has_filled_the_quota_of_its_token_drains(guarded_stage):
    stage, family = guarded_stage, guarded_stage.topic
    stage.topic, invoices = f"{family}.orders", f"{family}.invoices"
    stage.declare({"workQueue": True})
    stage.client.put_topic(invoices, {"workQueue": True})
    roles = [f"publish:{family}.*", f"consume:{family}.*"]
    token = stage.client.create_token(family, roles, quotas={"storedBytes": 100_000}).token
    with Client(stage.node.url, token=token, timeout_s=0.9) as tenant, suppress(QuotaExceeded):
        while True:
            name = f"m{len(stage.names)}"
            order = {"name": name, "steps": [["spawn", [invoices, 1, 2_000]]], "padding": "x" * 2_000}
            tenant.publish(stage.topic, order)
            stage.names.append(name)
    stage.assert_each_ran_once(stage.start(program={"token": token, **BRIEF}))
    assert stage.client.topic(invoices).stored_count == len(stage.names)


@once_per_language
def test_one_customer_who_fills_the_next_topic_costs_the_jobs_of_another_no_try(stage):
    stage.declare({"workQueue": True, "maxDeliveries": 1})
    pages, link = f"{stage.topic}-pages", stage.link()
    stage.client.put_topic(pages, {"workQueue": True, "fairness": "key", "maxInFlightPerKey": 2})
    stage.client.publish_batch(pages, [NewMessage("x" * 100_000, partition_key="flood")] * 20)
    stage.client.put_topic(pages, {"retention": {"bytes": "1MiB", "acked": True}})
    [job] = stage.publish(["forward", pages], key="other", is_kept=True)
    worker = stage.start(leaseMs=LEASE_MS, program={"url": link.url, **BRIEF})
    worker.wait_for("the warning", lambda: worker.logged(WAIT, "topic_full"))
    wait_for_extensions(worker, link, 5)
    printer = stage.client.worker(pages, CONSUMER)
    printer.handler(lambda _: None)
    assert printer.drain() >= 20
    assert stage.client.wait(stage.topic, job).tries == 1
    stage.assert_each_ran_once(worker)
