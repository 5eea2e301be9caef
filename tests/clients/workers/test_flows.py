"""What every worker promises of flows."""

import pytest

from falconq_cluster.client import JobFailed
from tests.clients.workers.harness import CONSUMER


def test_a_final_job_reads_the_results_of_its_steps_in_their_order(stage):
    large = [[["large", 60_000]]] * 150  # These need two pages.
    [first] = stage.publish(["join", [[["sleep", 300], ["return", "slow"]], [["join", []]], *large]], is_kept=True)
    worker = stage.start()
    worker.wait_for("both final jobs have run", lambda: len(worker.events("gathered")) == 2)
    assert [each["results"] for each in worker.events("gathered")] == [[], ["slow", None, *["xxxx"] * 150]]
    assert stage.client.flow_progress(stage.topic, first, wait_ms=20_000).succeeded == 155
    assert worker.logged() == []


@pytest.mark.parametrize("step", [["odd", 0], ["large", 100_000]])
def test_a_step_succeeds_without_a_result_that_cannot_be_stored_and_reading_that_result_fails(stage, step):
    client = stage.client
    [first] = stage.publish(["join", [[["return", "fine"]], [step]]], is_kept=True)
    worker = stage.start()
    worker.wait_for("it has forwarded", lambda: client.job(stage.topic, first).final_job)
    final_id = client.job(stage.topic, first).final_job.id
    worker.wait_for("the final job has failed", lambda: client.job(stage.topic, final_id).error)
    lost = client.job(stage.topic, client.job(stage.topic, first).forwarded.ids[1])
    assert (lost.status, lost.tries, worker.events("gathered")) == ("acked", 1, [])
    error = client.job(stage.topic, final_id).error
    assert all(each in error for each in ("NoResult", lost.id, lost.result_error))


def test_a_dead_step_holds_the_final_job_back(stage):
    [first] = stage.publish(["join", [[["reject"]], [["return", 1]]]], is_kept=True)
    worker = stage.start()
    flow = stage.client.flow_progress(stage.topic, first, wait_ms=20_000)
    final = stage.client.job(stage.topic, stage.client.job(stage.topic, first).final_job.id)
    assert (flow.flow_status, flow.dead, final.status, worker.events("gathered")) == ("failed", 1, "skipped", [])


def test_reading_the_results_despite_failures_fails_with_the_reason_of_a_dead_step(stage):
    client, rows = stage.client, f"{stage.topic}.rows"
    client.put_consumer(rows, CONSUMER, {})
    [first] = stage.publish(is_kept=True)
    [job] = client.pull(stage.topic, CONSUMER)
    final = stage.topic, {"name": "final", "steps": [["gather"]]}
    client.forward(stage.topic, CONSUMER, [job.lease.id], rows, ["row"], final_job=final, despite_failures=True)
    client.pull(rows, CONSUMER)[0].reject("it is hopeless")
    worker, final_id = stage.start(), client.job(stage.topic, first).final_job.id
    worker.wait_for("its error is stored", lambda: client.job(stage.topic, final_id).error)
    error = client.job(stage.topic, final_id).error
    assert (JobFailed.__name__ in error, "it is hopeless" in error) == (True, True), error
    assert worker.events("gathered") == []


def test_a_final_job_lists_its_steps_with_their_indexes_results_and_failures(stage):
    rows = [[["return", 7]], [["join", [[["reject"]]], "list"]], [["reject"]]]
    [first] = stage.publish(["join", rows, "list"], is_kept=True)
    worker = stage.start()
    worker.wait_for("both final jobs have run", lambda: len(worker.events("listed")) == 2)
    assert [each["steps"] for each in worker.events("listed")] == [
        [[0, "dead", "it is hopeless"]],
        [[0, "acked", 7], [1, "acked", None], [2, "dead", "it is hopeless"]],
    ]
    assert stage.client.flow_progress(stage.topic, first, wait_ms=20_000).flow_status == "succeeded"


@pytest.mark.parametrize(
    ("count", "size", "reason"), [(10_001, 0, "at most 10000 messages"), (5_000, 1_000, "bytes")], ids=["many", "large"]
)
def test_a_forward_that_can_never_pass_makes_a_dead_letter_at_once(stage, count, size, reason):
    [first] = stage.publish(["spawn", [f"{stage.topic}-rows", count, size]], is_kept=True)
    worker = stage.start()
    worker.wait_for("its forward has failed", lambda: worker.logged("could not be forwarded", levels=("error",)))
    job = stage.client.job(stage.topic, first, wait_ms=20_000)
    assert (job.status, job.tries, reason in job.reason) == ("dead", 1, True), job


def test_a_final_job_does_not_report_a_retried_step_before_that_has_ended(stage):
    client, rows = stage.client, f"{stage.topic}.rows"
    client.put_consumer(rows, CONSUMER, {})
    [first] = stage.publish(is_kept=True)
    [job] = client.pull(stage.topic, CONSUMER)
    final = stage.topic, {"name": "final", "steps": [["list"]]}
    client.forward(stage.topic, CONSUMER, [job.lease.id], rows, ["row"], final_job=final, despite_failures=True)
    for topic in rows, stage.topic:
        client.pull(topic, CONSUMER, wait_ms=20_000)[0].reject("the database is down")
    assert client.retry_flow(stage.topic, first).count == 2
    client.forward(rows, CONSUMER, [client.pull(rows, CONSUMER)[0].lease.id], rows, ["part"])
    worker, final_id = stage.start(), client.job(stage.topic, first).final_job.id
    worker.wait_for("the final job has run", lambda: worker.events("listed") or client.job(stage.topic, final_id).error)
    assert worker.events("listed") == []
    assert "because it was retried" in client.job(stage.topic, final_id).error

    client.pull(rows, CONSUMER)[0].reject("it is invalid")
    assert client.retry_jobs(stage.topic, CONSUMER, [final_id]).failed == []
    worker.wait_for("the final job has run again", lambda: worker.events("listed"))
    assert [each["steps"] for each in worker.events("listed")] == [[[0, "dead", "it is invalid"]]]


def test_a_job_of_a_cancelled_flow_forwards_nothing_and_logs_no_lost_lease(stage):
    [first] = stage.publish(["wait"], ["join", [[], []]], is_kept=True)
    worker = stage.start()
    worker.wait_for("it has started", lambda: worker.events("started"))
    assert stage.client.cancel_flow(stage.topic, first).cancellation == "effective"
    stage.open_gate()
    progress = stage.client.flow_progress(stage.topic, first, consumer=CONSUMER, wait_ms=20_000)
    assert (progress.status, progress.total) == ("cancelled", 1)
    stage.wait_until_settled(worker)
    assert worker.logged("lease") == []


def test_a_final_job_runs_behind_any_number_of_jobs_that_need_the_room_of_its_flow(stage):
    client, photos = stage.client, f"{stage.topic}-photos"
    client.put_topic(photos, {"workQueue": True, "quotas": {"storedBytes": 10_000}})
    client.put_consumer(stage.topic, CONSUMER, {"maxInFlight": 2})
    client.publish(stage.topic, "album", keep_outcome_ms="1h")
    [album] = client.pull(stage.topic, CONSUMER)
    final_job = stage.topic, {"name": "zip", "steps": [["gather"]]}
    client.forward(stage.topic, CONSUMER, [album.lease.id], photos, ["photo"], final_job=final_job)
    stage.publish(["forward", photos], count=20)
    stage.names.append("zip")
    client.pull(photos, CONSUMER)[0].ack(result="x" * 60_000)
    worker = stage.start(concurrency=1)
    worker.wait_for("the final job has run", lambda: worker.events("gathered"))
    worker.wait_for("all are forwarded", lambda: client.topic(photos).stored_count == 20)
    stage.assert_each_ran_once(worker)
