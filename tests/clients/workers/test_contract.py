"""What every worker promises. Each scenario runs against each kind of worker, as a process beside one real node."""

import json
import os
import signal
import socket
from collections import Counter
from datetime import UTC, datetime, timedelta

import pytest

from falconq_cluster.client import JobFailed, Nack
from falconq_cluster.client.calls.building import as_dictionary, nothing, path
from falconq_cluster.client.connections.exchange import Call
from tests.clients.workers.harness import CONSUMER, ODD_RESULT_COUNT, ODDITY_COUNT, wait_for_extensions
from tests.clients.workers.kinds import SUPERVISED, not_for, once_per_language, own_program, without_supervisor
from tests.cluster.support.processes import free_ports
from tests.cluster.support.waiting import wait_for

LEASE_MS = 2_000
NEVER_MS = 3_600_000


# A job that succeeds runs once, and a leased job is started or released.


def test_jobs_that_block_one_after_the_other_run_once(stage):
    stage.publish(["block", 250], count=10)
    stage.assert_each_ran_once(stage.start(leaseMs=LEASE_MS))


def test_a_job_that_outlasts_its_lease_runs_once_and_is_logged(stage):
    [message_id] = stage.publish(["sleep", LEASE_MS * 1.2])
    worker = stage.start(leaseMs=LEASE_MS, warnAfterMs=500)
    stage.assert_each_ran_once(worker)
    assert worker.logged(message_id)


def test_a_worker_follows_the_lease_of_its_consumer_before_that_of_its_topic(stage):
    stage.declare({"leaseMs": "1h"}, {"leaseMs": "2h"})
    stage.publish(["wait"])
    stage.start().wait_for_starts(1)
    listing = Call("GET", path("v1", "topics", stage.topic, "consumers", CONSUMER, "leases"), nothing)
    [held] = stage.client.ask(as_dictionary(listing))["holders"]
    assert datetime.fromisoformat(held["expiresAt"]) > datetime.now(UTC) + timedelta(minutes=90)


def test_a_worker_with_a_long_lease_learns_of_a_cancellation_within_seconds(stage):
    stage.declare({"leaseMs": "12h"})
    [job] = stage.publish(["heed"], ["cancelled"], is_kept=True)
    worker = stage.start()
    worker.wait_for_starts(1)
    stage.client.cancel_jobs(stage.topic, CONSUMER, [job])
    stage.wait_until_settled(worker)
    assert stage.client.job(stage.topic, job).status == "cancelled"


def test_a_job_that_blocks_for_longer_than_its_lease_runs_once(stage):
    stage.declare({"leaseMs": LEASE_MS})
    stage.publish(["sleep", 10], ["block", LEASE_MS * 1.2])
    stage.assert_each_ran_once(stage.start())


def test_messages_that_arrive_while_a_handler_blocks_past_the_timeout_are_started(stage):
    stage.publish(["sleep", 200], ["block", 2_500])
    worker = stage.start(waitMs=1_000, program={"timeoutMs": 1_000})
    worker.wait_for("the handler blocks, while the next pull is open", lambda: worker.events("blocking"))
    stage.publish(count=3)
    stage.assert_each_ran_once(worker)


def test_messages_that_together_take_longer_than_a_lease_on_a_slow_link_run_once(stage):
    stage.publish(count=10, size=60_000)
    slow = stage.link(bits_per_second=2e6)
    stage.assert_each_ran_once(stage.start(leaseMs=LEASE_MS, program={"url": slow.url}))


def test_a_token_function_that_fails_or_hangs_only_delays_the_worker(stage):
    stage.publish(count=3)
    calls = ["raise", "raise", "hang", "raise"]
    stage.assert_each_ran_once(stage.start(program={"tokenCalls": calls, "timeoutMs": 1_000}))


# A handler's failure is that of its own delivery.


@not_for("typescript", because="`process.exit` raises no exception.")
def test_a_handler_that_exits_fails_alone(stage):
    stage.publish(["wait"], count=4)
    stage.publish(["exit"])
    worker = stage.start()
    worker.wait_for("the delivery has failed", lambda: stage.consumer().failed)
    stage.open_gate()
    stage.publish()
    stage.wait_until_settled(worker)
    assert stage.consumer().failed == 1
    assert "exit" in stage.errors().lower()
    worker.wait_for("the others have ended", lambda: len(worker.events("ended")) == 5)


def test_whatever_a_handler_raises_fails_its_delivery_with_an_error(stage):
    stage.declare({"maxDeliveries": 1})
    for number in range(ODDITY_COUNT):
        stage.publish(["raise", number])
    stage.publish()
    worker = stage.start()
    worker.wait_for("all are dead letters", lambda: stage.client.topic(stage.topic).dead_letter_count == ODDITY_COUNT)
    assert all(each.error for each in stage.client.dead_letters(stage.topic).dead_letters)
    stage.wait_until_settled(worker)
    worker.wait_for("the last job has ended", lambda: worker.events("ended"))
    assert worker.names("started") == Counter(stage.names)


@without_supervisor
def test_a_handler_beyond_its_time_limit_fails_and_is_replaced(stage):
    stage.publish(["hang"])
    worker = stage.start(concurrency=1, timeLimitMs=1_000)
    worker.wait_for("the delivery has failed", lambda: stage.consumer().failed)
    assert "time limit" in stage.errors()
    stage.publish()
    worker.wait_for("the next job has ended", lambda: worker.names("ended")["m1"])
    stage.wait_until_settled(worker)
    # The late end of the first handler changes nothing.
    stage.open_gate()
    worker.wait_for("the first handler has ended", lambda: worker.names("ended")["m0"])
    worker.wait_for("its late end is logged", lambda: worker.logged("has ended for message"))
    worker.process.terminate()
    assert worker.exit_code() == 0
    seen = stage.consumer()
    assert (seen.failed, seen.returned, seen.in_flight) == (1, 1, 0)


def test_the_error_of_a_time_limit_says_where_the_handler_was(stage):
    [job_id] = stage.publish(["count", 1], ["hang"])
    worker = stage.start(timeLimitMs=300)
    worker.wait_for("the delivery has failed", lambda: stage.consumer().failed)
    assert "hang" in stage.errors()
    assert "progress.js" not in stage.errors()
    assert "hang" in stage.client.job(stage.topic, job_id).traceback


def test_a_handler_that_blocks_for_good_fails_at_its_time_limit(stage):
    stage.publish(["freeze"])
    worker = stage.start(timeLimitMs=300)
    worker.wait_for("the delivery has failed", lambda: stage.consumer().failed)
    assert "freeze" in stage.errors()


@without_supervisor
def test_a_worker_that_has_lost_more_handlers_than_its_concurrency_exits(stage):
    stage.publish(["hang"], count=10)
    worker = stage.start(concurrency=1, timeLimitMs=200)
    assert worker.exit_code() != 0
    seen = stage.consumer()
    assert seen.in_flight == 0
    assert 2 <= seen.failed <= len(worker.events("started"))


def test_a_handler_is_told_of_its_time_limit_and_its_early_return_is_no_success(stage):
    stage.publish(["heed"])
    worker = stage.start(timeLimitMs=300)
    worker.wait_for("the delivery has failed", lambda: stage.consumer().failed)
    worker.wait_for("the handler was told", lambda: worker.events("told"))
    assert "time limit" in stage.errors()
    stage.publish()
    worker.wait_for("the next job has ended", lambda: worker.names("ended")["m1"])
    assert len(worker.logged("has started", levels=["info"])) == 1


def test_a_handler_is_told_of_a_stop_that_it_outlasts_and_its_early_return_is_no_success(stage):
    stage.publish(["heed"])
    worker = stage.start(stopTimeoutMs=100)
    worker.wait_for_starts(1)
    worker.process.terminate()
    assert worker.exit_code() == 0
    stage.assert_released(1)


@without_supervisor
@not_for("typescript", because="It has no pools, and the program ends its own process.")
def test_a_worker_whose_handlers_have_left_too_many_calls_in_a_pool_ends_its_process(stage):
    stage.publish(["offload"], count=10)
    worker = stage.start(concurrency=1, timeLimitMs=200)
    assert worker.exit_code() != 0
    assert worker.logged("The worker stops")
    assert stage.consumer().in_flight == 0


@not_for("threads", "typescript", "supervised_threads", because="Only asyncio has a default pool.")
def test_jobs_that_wait_for_a_pool_which_hung_calls_have_filled_do_not_fail(stage):
    count = min(32, getattr(os, "process_cpu_count", os.cpu_count)() + 4)
    stage.publish(["offload"], count=count)
    worker = stage.start(concurrency=count + 1, timeLimitMs=1_000)
    worker.wait_for_starts(count)
    [sound] = stage.publish(["offload"])
    worker.wait_for("it is released", lambda: worker.logged(sound, "releases"))
    worker.wait_for("the worker gives up", lambda: worker.logged("The worker stops"))
    stage.open_gate()
    wait_for("the hung jobs have failed", lambda: stage.consumer().failed >= count and not stage.consumer().in_flight)
    assert stage.consumer().failed == count


@pytest.mark.parametrize(("given", "says"), [("retry", "retried"), ("reject", "hopeless"), ("error", "it has failed")])
def test_a_returned_exception_counts_as_raised(stage, given, says):
    stage.declare({"maxDeliveries": 1})
    [job_id] = stage.publish(["give", given], is_kept=True)
    stage.start()
    with pytest.raises(JobFailed, match=says):
        stage.client.wait(stage.topic, job_id)


def test_the_log_of_a_failure_says_which_delivery_it_was_and_that_it_was_the_last(stage):
    stage.declare({"maxDeliveries": 2, "retry": {"minMs": 0, "maxMs": 0}})
    [job_id] = stage.publish(["fail", 0])
    worker = stage.start()
    worker.wait_for("both are logged", lambda: len(worker.logged(job_id, "failed")) == 2)
    first, last = worker.logged(job_id, "failed")
    assert ("1 of 2" in first, "dead" in first, "2 of 2" in last, "dead" in last) == (True, False, True, True)


def test_a_chosen_retry_is_logged_if_it_makes_a_dead_letter(stage):
    stage.declare({"maxDeliveries": 1})
    [job_id] = stage.publish(["give", "retry"])
    worker = stage.start()
    worker.wait_for("it is logged", lambda: worker.logged(job_id, "dead letter"))


def poison(stage, deliveries_max):
    """Runs a job that kills its process among four sound ones, and returns how often it has started."""
    stage.declare({"maxDeliveries": deliveries_max, "retry": {"minMs": 0, "maxMs": 0}})
    stage.publish(["sleep", 300], count=2)
    [killer] = stage.publish(["sleep", 100], ["die"])
    stage.publish(["sleep", 300], count=2)
    workers = [stage.start(leaseMs=LEASE_MS)]

    def is_over():
        seen = stage.consumer()
        if workers[-1].process.poll() is not None and not seen.in_flight:  # A slow restart finds all the jobs due.
            workers.append(stage.start(leaseMs=LEASE_MS))
        return not seen.lag_count + seen.in_flight + seen.returned and stage.client.topic(stage.topic).dead_letter_count

    wait_for("each job has succeeded or is dead", is_over)
    assert [each.message["name"] for each in stage.client.dead_letters(stage.topic).dead_letters] == ["m2"]
    assert any(each.logged(killer, "alone") for each in workers)
    return sum(each.names("started")["m2"] for each in workers)


@pytest.mark.parametrize("deliveries_max", [2, 20])
def test_a_job_that_kills_its_process_takes_no_other_to_the_dead_letters(stage, deliveries_max):
    assert poison(stage, deliveries_max) <= 5


@once_per_language
def test_a_job_with_a_single_delivery_is_a_dead_letter_once_its_worker_is_killed(stage):
    stage.declare({"maxDeliveries": 1})
    [job_id] = stage.publish(["wait"])
    worker = stage.start(leaseMs=LEASE_MS)
    worker.wait_for_starts(1)
    worker.process.kill()
    assert stage.client.job(stage.topic, job_id, wait_ms=20_000).status == "dead"


@once_per_language
def test_a_suspect_that_is_killed_after_its_worker_was_asked_to_stop_has_not_crashed(stage):
    stage.declare({"maxCrashes": 1, "retry": {"minMs": 0, "maxMs": 0}})
    [job_id], link = stage.publish(["wait"]), stage.link()
    for _ in range(2):
        assert stage.client.pull(stage.topic, CONSUMER, lease_ms=1_000, wait_ms=20_000)
    worker = stage.start(leaseMs=LEASE_MS, stopTimeoutMs=NEVER_MS, program={"url": link.url})
    worker.wait_for_starts(1)
    assert worker.logged(job_id, "alone")
    worker.process.terminate()
    wait_for_extensions(worker, link, 3)
    worker.process.kill()
    assert [each.id for each in stage.client.pull(stage.topic, CONSUMER, wait_ms=20_000)] == [job_id]


@once_per_language
def test_jobs_that_keep_failing_cause_no_lookup_and_do_not_run_alone(stage):
    stage.declare({"maxDeliveries": 10, "retry": {"minMs": 0, "maxMs": 0}}, None)
    stage.publish(count=20)
    for _ in range(2):
        pulled = stage.client.pull(stage.topic, CONSUMER, count=20)
        stage.client.settle(stage.topic, CONSUMER, nack=[Nack(each.lease.id) for each in pulled])
    link = stage.link()
    worker = stage.start(program={"url": link.url})
    worker.wait_for_starts(20)
    assert (link.job_lookup_count, worker.logged("alone")) == (0, [])


@pytest.mark.parametrize("given", ["pause", "dated"])
def test_retry_after_pauses_a_key_or_the_consumer_for_as_long_as_it_says(stage, given):
    stage.declare({"fairness": "key"})
    stage.publish(["give", given], key="acme")
    stage.start()

    def pauses():
        of_consumer = stage.client.consumer(stage.topic, CONSUMER).pause
        return [of_consumer] if of_consumer else stage.client.keys(stage.topic, CONSUMER).pauses

    wait_for("the pause has begun", pauses)
    [pause] = pauses()
    assert (pause.partition_key, pause.reason) == (("acme", "429") if given == "pause" else (None, None))
    assert timedelta(minutes=55) < datetime.fromisoformat(pause.until) - datetime.now(UTC) < timedelta(minutes=61)


@pytest.mark.parametrize("is_answered", [True, False])
def test_a_worker_waits_for_its_pause_before_it_pulls_again_but_not_for_ever(stage, is_answered):
    stage.declare({"fairness": "key"})
    stage.publish(["give", "pause"], key="acme", count=2)
    slow = stage.link()
    slow.pause_delay_s = 0.3 if is_answered else 10
    worker = stage.start(concurrency=1, leaseAhead=False, program={"url": slow.url})
    if not is_answered:
        worker.wait_for_starts(2)
        return
    worker.wait_for("the pause has begun", lambda: stage.client.keys(stage.topic, CONSUMER).pauses)
    stage.publish(key="birch")
    worker.wait_for("the other key goes on", lambda: worker.names("ended")["m2"])
    assert worker.names("started") == Counter(["m0", "m2"])


def test_jobs_that_keep_failing_with_an_error_still_run_side_by_side(stage):
    stage.declare({"retry": {"minMs": 0, "maxMs": 0}})
    stage.publish(["wait"], count=3)
    for _ in range(3):
        pulled = stage.client.pull(stage.topic, CONSUMER, count=3)
        stage.client.settle(stage.topic, CONSUMER, nack=[Nack(each.lease.id, error="refused") for each in pulled])
    stage.start().wait_for_starts(3)


# Nothing passes from one job to the next.


def test_each_job_starts_from_the_same_context(stage):
    for number in range(10):
        stage.publish(["tenant", f"tenant {number}"])
    worker = stage.start(concurrency=1)
    stage.assert_each_ran_once(worker)
    assert {each["tenant"] for each in worker.events("started")} == {"nobody"}


@not_for("typescript", because="A store that a function enters is gone once its caller has awaited it.")
def test_a_failure_is_logged_in_the_context_of_its_job(stage):
    ids = {name: stage.publish(["tenant", name], ["wait"], ["fail", 0])[0] for name in ("ada", "grace", "edsger")}
    worker = stage.start()
    worker.wait_for_starts(3)
    stage.open_gate()
    worker.wait_for("all are logged", lambda: len(worker.logged("failed")) == 3)
    assert all(ids[each["tenant"]] in each["text"] for each in worker.events("log") if each["level"] == "error")


@not_for("typescript", because="JavaScript frees nothing at a known time.")
@pytest.mark.parametrize("end", [["fail", 3], ["reject"], ["exit"], ["give", "error"]])
def test_the_variables_of_a_failed_handler_are_freed(stage, end):
    stage.publish(["keep"], end)
    worker = stage.start()
    worker.wait_for_starts(1)
    stage.wait_until_settled(worker)
    worker.wait_for("the variable is freed", lambda: worker.events("freed"))


def test_a_failure_says_where_it_was_raised(stage):
    stage.declare({"maxDeliveries": 1})
    ids = [each for step in (["fail", 0], ["fail", 200], ["reject"]) for each in stage.publish(step, is_kept=True)]
    stage.start()
    for job_id in ids:
        with pytest.raises(JobFailed) as failure:
            stage.client.wait(stage.topic, job_id)
        assert "origin" in failure.value.traceback
        assert "program." in failure.value.traceback
    assert failure.value.reason == "it is hopeless"


# Results. No value that a handler returns makes its job run again.


def test_what_a_handler_returns_is_the_result_of_a_job_whose_outcome_is_kept(stage):
    values = [{"url": "/exports/ü.csv"}, [1, 2.5], "", 0, False, None]
    ids = [each for value in values for each in stage.publish(["return", value], is_kept=True)]
    ids += stage.publish(is_kept=True)
    [plain] = stage.publish(["return", "unwanted"])
    stage.publish(["odd", 0])
    stage.assert_each_ran_once(stage.start())
    assert json.dumps([stage.client.wait(stage.topic, each).result for each in ids]) == json.dumps([*values, None])
    assert not stage.client.wait(stage.topic, plain).has_result


def test_a_result_that_cannot_be_stored_is_replaced_by_the_reason(stage):
    steps = [["odd", number] for number in range(ODD_RESULT_COUNT)]
    steps += [["large", count] for count in (100_000, 2_000_000, 10_000_000)]
    ids = [each for step in steps for each in stage.publish(step, is_kept=True)]
    [good] = stage.publish(["return", "good"], is_kept=True)
    stage.assert_each_ran_once(stage.start())
    jobs = [stage.client.wait(stage.topic, each) for each in ids]
    assert [(job.has_result, bool(job.result_error)) for job in jobs] == [(False, True)] * len(steps)
    assert stage.client.wait(stage.topic, good).result == "good"


def test_results_that_together_exceed_the_limit_of_a_request_are_all_stored(stage):
    ids = stage.publish(["large", 60_000], count=40, is_kept=True)
    stage.assert_each_ran_once(stage.start(concurrency=40))
    assert {stage.client.wait(stage.topic, each).result for each in ids} == {"x" * 60_000}


@not_for(*SUPERVISED, because="The process is a child of the command.")
def test_a_worker_names_itself_to_the_cluster(stage):
    [job_id] = stage.publish(["wait"])
    worker = stage.start(name="büro; v=2")
    worker.wait_for_starts(1)
    [listed] = stage.client.workers(stage.topic, CONSUMER)
    for each in (listed, stage.client.job(stage.topic, job_id).worker):
        assert (each.host, each.pid, each.name) == (socket.gethostname(), worker.process.pid, "büro; v=2")
    assert listed.oldest_job.id == job_id


# Stops.


@own_program
@not_for("typescript", because="Its `stop` is documented to be for good.")
def test_a_worker_that_was_stopped_can_run_again(stage):
    stage.publish(["stop"])
    worker = stage.start(mode="twice")
    worker.wait_for("the first run has ended", lambda: worker.events("returned"))
    stage.publish()
    stage.assert_each_ran_once(worker)


def test_a_stop_by_a_signal_says_what_it_waits_for_and_lets_it_finish(stage):
    check_stop_lets_job_finish(stage, lambda worker: worker.process.send_signal(signal.SIGINT))


@own_program
def test_an_awaited_stop_says_what_it_waits_for_and_lets_it_finish(stage):
    check_stop_lets_job_finish(stage, lambda worker: worker.tell("stop"))


def check_stop_lets_job_finish(stage, stop):
    [message_id] = stage.publish(["wait"])
    worker = stage.start(stopTimeoutMs=NEVER_MS)
    worker.wait_for_starts(1)
    stop(worker)
    worker.wait_for("the worker names the job", lambda: worker.logged(message_id))
    stage.publish()
    stage.open_gate()
    assert worker.exit_code() == 0
    assert worker.names("started") == worker.names("ended") == {"m0": 1}
    stage.assert_released(1)


def test_a_stop_releases_the_jobs_that_outlast_it(stage):
    stage.publish(["wait"], count=2)
    worker = stage.start(stopTimeoutMs=100)
    worker.wait_for_starts(2)
    worker.process.terminate()
    assert worker.exit_code() == 0
    stage.assert_released(2)


def test_a_stop_ends_the_process_although_a_handler_ignores_it(stage):
    stage.publish(["hang"])
    worker = stage.start(stopTimeoutMs=100)
    worker.wait_for_starts(1)
    worker.process.terminate()
    worker.exit_code()
    stage.assert_released(1)


@not_for("typescript", because="It has no pools, and the program ends its own process.")
def test_a_stop_ends_the_process_although_a_handler_has_left_a_call_in_a_pool(stage):
    stage.publish(["offload"])
    worker = stage.start(stopTimeoutMs=100)
    worker.wait_for_starts(1)
    worker.process.terminate()
    worker.exit_code()
    stage.assert_released(1)


def test_a_second_signal_releases_the_jobs_and_ends_the_process(stage):
    [message_id] = stage.publish(["hang"])
    worker = stage.start(stopTimeoutMs=NEVER_MS)
    worker.wait_for_starts(1)
    worker.process.terminate()
    worker.wait_for("the worker names the job", lambda: worker.logged(message_id))
    worker.process.send_signal(signal.SIGINT)
    assert worker.exit_code() != 0
    stage.assert_released(1)


# What a worker says, and when it is done.


def test_a_worker_says_what_it_works_on_and_that_its_topic_is_missing(stage):
    stage.topic += "-mistyped"
    worker = stage.start(concurrency=7)
    worker.wait_for("the warning", lambda: worker.logged(stage.topic, "not exist"))
    assert worker.logged(stage.node.http_port, stage.topic, CONSUMER, 7, levels=["info"])
    stage.publish()
    worker.wait_for_starts(1)


def test_a_worker_warns_of_a_wrong_address_before_its_timeout(stage):
    [port] = free_ports(1)
    worker = stage.start(program={"url": f"http://127.0.0.1:{port}", "timeoutMs": NEVER_MS})
    worker.wait_for("the warning", lambda: worker.logged(port))


@own_program
@pytest.mark.parametrize("setting", ["rate", "ratePerKey"])
def test_drain_waits_for_a_rate(stage, setting):
    stage.declare(consumer={setting: {"messages": 10, "perMs": 1_000}})
    stage.publish(count=5)
    worker = stage.start(mode="drain")
    assert worker.exit_code() == 0
    assert [each["count"] for each in worker.events("returned")] == [5]
    stage.assert_released(0)


# Leasing ahead.


def lease_ahead(stage, **options):
    """Returns a worker that has handled so many quick jobs that it now requests more than it has handlers."""
    link = stage.link()
    worker = stage.start(concurrency=2, program={"url": link.url}, **options)

    def has_leased_ahead():
        stage.publish(count=50)
        stage.wait_until_settled(worker)
        return max(link.pull_counts) > 2

    wait_for("the worker leases ahead", has_leased_ahead)
    return worker


def test_jobs_that_were_leased_ahead_and_do_not_start_are_released(stage):
    worker = lease_ahead(stage)
    quick_count = len(stage.names)
    stage.publish(["wait"], count=30)
    worker.wait_for_starts(quick_count + 2)
    worker.wait_for("only the running jobs are leased", lambda: stage.consumer().in_flight == 2)
    stage.open_gate()
    stage.assert_each_ran_once(worker)


def test_a_stop_releases_the_jobs_that_were_leased_ahead(stage):
    worker = lease_ahead(stage)
    quick_count = len(stage.names)
    stage.publish(["sleep", 5], count=300)
    worker.wait_for_starts(quick_count + 10)
    worker.process.terminate()
    assert worker.exit_code() == 0
    assert worker.names("started") == worker.names("ended")
    stage.assert_released(len(stage.names) - len(worker.events("ended")))


@pytest.mark.parametrize("is_own", [True, False], ids=["its own limit", "a limit for each key"])
def test_a_key_keeps_its_limit_in_flight_while_the_worker_leases_ahead(stage, is_own):
    stage.declare({"fairness": "key", "maxInFlightPerKey": 500 if is_own else 1})
    if is_own:
        stage.client.limit_key(stage.topic, "acme", max_in_flight=1)
    worker = lease_ahead(stage)
    quick_count = len(stage.names)
    stage.publish(["wait"], count=5, key="acme")
    worker.wait_for_starts(quick_count + 1)
    stage.publish(count=20, key="other")
    worker.wait_for("the other key's jobs have ended", lambda: len(worker.events("ended")) == quick_count + 20)
    assert len(worker.events("started")) == quick_count + 21
    stage.open_gate()
    stage.assert_each_ran_once(worker)


NOT_AHEAD = {
    "slow jobs": {"steps": [["sleep", 60]], "count": 12},
    "the option": {"options": {"leaseAhead": False}},
    "a rate": {"consumer": {"rate": {"messages": 100_000, "perMs": 1_000}}},
    "a rate for each key": {"consumer": {"ratePerKey": {"messages": 100_000, "perMs": 1_000}}},
    "an order": {"consumer": {"ordering": "key"}},
    "the consumer's limit in flight": {"consumer": {"maxInFlight": 500}},
    "the topic's limit in flight": {"topic": {"maxInFlight": 500}},
    "one key's own rate": {"limited_key": "acme"},
    "a single delivery": {"topic": {"maxDeliveries": 1}},
}


@pytest.mark.parametrize("case", NOT_AHEAD.values(), ids=NOT_AHEAD)
def test_nothing_is_leased_ahead_with(stage, case):
    stage.declare(case.get("topic"), case.get("consumer"))
    if key := case.get("limited_key"):
        stage.client.limit_key(stage.topic, key, rate="500/s")
    stage.publish(*case.get("steps", ()), count=case.get("count", 60))
    link = stage.link()
    stage.assert_each_ran_once(stage.start(concurrency=2, program={"url": link.url}, **case.get("options", {})))
    assert max(link.pull_counts) == 2


# A job has progress, can be cancelled, and can forward messages.


@not_for(*SUPERVISED, because="The next scenario kills the child of a supervisor.")
def test_a_worker_that_is_killed_halfway_is_followed_by_one_that_resumes_at_its_progress(stage):
    stage.declare({"retry": {"minMs": 1, "maxMs": 1}})
    [job_id] = stage.publish(["count", 50], ["freeze"], ["oversize"], ["count", 100], is_kept=True)
    first = stage.start(leaseMs=LEASE_MS)
    first.wait_for("its progress is stored", lambda: stage.client.job(stage.topic, job_id).progress == 50)
    first.close()
    stage.open_gate()

    second = stage.start()
    assert stage.client.wait(stage.topic, job_id).progress == 100
    second.wait_for("its handler has ended", lambda: second.events("ended"))
    assert [(each["jobId"], each["progress"]) for each in second.events("started")] == [(job_id, 50)]
    assert len(second.events("refused")) == 2


@not_for("threads", "asyncio", "typescript", "supervised_asyncio", because="This is the supervisor's part.")
def test_the_last_progress_of_a_crashed_process_is_stored(stage):
    [job_id] = stage.publish(["count", 5], ["sleep", 50], ["count", 7], ["die"])
    stage.wait_until_settled(stage.start())
    job = stage.client.job(stage.topic, job_id)
    assert (job.status, job.progress) == ("retrying", 7)


@not_for("supervised_asyncio", because="A supervisor treats both kinds of handler alike here.")
def test_each_outcome_has_the_last_progress_and_a_handler_that_sees_its_cancellation_ends_as_cancelled(stage):
    target = f"{stage.topic}-next"
    ends = {"failed": ["fail", 0], "forwarded": ["forward", target], "stray": ["cancelled"], "plain": ["sleep", 0]}
    ids = {name: stage.publish(["count", 3], end, is_kept=True, key="k")[0] for name, end in ends.items()}
    told = {"heeds": [["heed"], ["cancelled"]], "fails": [["heed"], ["fail", 0]], "returns": [["heed"]]}
    told["forwards"] = [["forward", target], ["heed"]]
    ids |= {name: stage.publish(["count", 3], *steps, is_kept=True)[0] for name, steps in told.items()}
    worker = stage.start(leaseMs=LEASE_MS, concurrency=len(ids))
    worker.wait_for_starts(len(ids))

    assert stage.client.cancel_jobs(stage.topic, CONSUMER, [ids[name] for name in told]).count == len(told)
    stage.wait_until_settled(worker)

    jobs = {name: stage.client.job(stage.topic, each) for name, each in ids.items()}
    statuses = {"failed": "retrying", "forwarded": "acked", "stray": "retrying", "plain": "acked"}
    statuses |= {"heeds": "cancelled", "fails": "cancelled", "returns": "cancelled", "forwards": "cancelled"}
    assert {name: (job.status, job.progress) for name, job in jobs.items()} == {
        name: (status, 3) for name, status in statuses.items()
    }
    assert [(each.message, each.partition_key) for each in stage.client.peek(target).messages] == [("m1", "k")]
    worker.wait_for("the other failures are logged", lambda: len(worker.logged()) >= 2)
    assert [name for name, each in ids.items() if worker.logged(f"message {each} ")] == ["failed", "stray"]
    assert "RejectMessage" in jobs["stray"].error
    assert [each["isRequested"] for each in worker.events("told")] == [True] * len(told)
    assert "progress=3" in repr(jobs["plain"])
    assert "Raw" not in repr(jobs["plain"])


@not_for(*SUPERVISED, because="A supervisor has no part in a cancellation.")
def test_a_cancelled_job_keeps_its_key_until_its_work_has_ended(stage, kind):
    stage.declare(consumer={"ordering": "key", "messagesPerKey": 3})
    [running] = stage.publish(["hang" if kind == "typescript" else "offload"], ["cancelled"], is_kept=True, key="k")
    [waiting, _] = stage.publish(count=2, is_kept=True, key="k")
    [witness] = stage.publish(["heed"], ["cancelled"], is_kept=True)
    stage.publish(
        ["offload"] if kind == "asyncio" else ["sleep", 0], key="other"
    )  # Its thread is none of the witness's.
    worker = stage.start(leaseMs=LEASE_MS, concurrency=5)
    worker.wait_for_starts(3)

    stage.client.cancel_jobs(stage.topic, CONSUMER, [running, waiting, witness])
    with pytest.raises(JobFailed):
        stage.client.wait(stage.topic, witness)
    assert stage.client.job(stage.topic, running).status == "running"
    assert set(worker.names("started")) == {"m0", "m3", "m4"}

    stage.open_gate()
    stage.wait_until_settled(worker)
    worker.wait_for("the key's last job has run", lambda: "m2" in worker.names("ended"))
    assert [stage.client.job(stage.topic, each).status for each in (running, waiting)] == ["cancelled"] * 2
    assert "m1" not in worker.names("started")
