"""A failed flow names its cause, is reported by `onFailure`, and has no state that an operator can't leave."""

import json

import pytest
import urllib3

from falconq_cluster.client import NoResult, Queue
from falconq_cluster.server.broker.upkeep.flows import FlowRunner
from tests.cluster.support.waiting import wait_for
from tests.unit.jobs.album import ADMIN

FAILURES = "albums.failures"
HOUR_MS = 3_600_000


@pytest.fixture(autouse=True)
def _as_admin(album):
    album.token = ADMIN


def publish(album, message="album", **more):
    body = {"message": message, "partitionKey": "acme", "onFailure": FAILURES, **more}
    found = album.post(f"{album.albums}/messages", body).json()
    return found.get("id") or found["code"]


def split(album, **more):
    album.forward(album.albums, *album.take(album.albums), ["a", "b"], final_job=(album.zips, "zip"), **more)
    return album.take(album.photos, 2)


def notice(album):
    """Returns the message and the cause of the next notice."""
    [job] = album.take(FAILURES)
    job.ack()
    assert job.partition_key == "acme"
    return job.message, json.loads(job.headers["falconq-cause"])


def has_no_notice(album):
    """Lets a later job fail, whose notice must be the next one."""
    publish(album, "later")
    album.take(album.albums)[0].reject("it is broken")
    return notice(album)[0] == "later"


def progress(album, first):
    return album.get(f"{album.albums}/messages/{first}/steps/progress")


def test_a_dead_job_is_reported_again_after_each_failed_retry(album):
    first = publish(album)
    for reason in ("it is broken", "it still is"):
        album.take(album.albums)[0].reject(reason)
        message, cause = notice(album)
        assert (message, cause["status"], cause["reason"]) == ("album", "dead", reason)
        assert cause["firstJob"] == {"topic": album.albums, "id": first}
        album.client.retry_flow(album.albums, first)
    album.complete(*album.take(album.albums))
    assert has_no_notice(album)


def test_a_flow_is_reported_once_all_its_steps_have_ended_and_not_when_its_dead_letter_goes(album):
    first = publish(album)
    good, bad = split(album)
    bad.reject("it is broken")
    assert (progress(album, first)["flowStatus"], progress(album, first)["cause"]["id"]) == ("running", bad.id)
    good.ack()
    assert notice(album)[1]["id"] == bad.id
    found = progress(album, first)
    assert (found["flowStatus"], found["failed"], found["total"]) == ("failed", 1, 4)
    album.client.purge_dead_letters(album.photos)
    assert has_no_notice(album)


def test_an_expiry_is_reported(album):
    publish(album, ttlMs=1)
    assert notice(album)[1]["status"] == "expired"


def test_a_crashed_worker_is_reported(album):
    album.client.put_topic(album.albums, {"workQueue": True, "partitions": 4, "maxDeliveries": 1})
    publish(album)
    assert album.client.pull(album.albums, "c", lease_ms=100)
    assert notice(album)[1]["leaseExpired"]


def test_neither_a_cancellation_nor_a_failure_that_a_final_job_has_handled_is_reported(album):
    album.cancel(publish(album))
    publish(album)
    good, bad = split(album, despite_failures=True)
    good.ack()
    bad.reject("it is broken")
    album.complete(*album.take(album.zips))
    assert has_no_notice(album)


def test_a_notice_has_the_message_that_has_replaced_another(album):
    for message in ("old", "new"):
        publish(album, message, uniqueKey="doc-7", ifWaiting="replace")
    album.take(album.albums)[0].reject("it is broken")
    assert notice(album)[0] == "new"


def test_a_notice_waits_for_room_in_its_topic(album):
    album.client.put_topic(FAILURES, {"workQueue": True, "retention": {"messages": 1}})
    album.client.publish(FAILURES, "other")
    first = publish(album)
    album.take(album.albums)[0].reject("it is broken")
    assert progress(album, first)["flowStatus"] == "failed"
    album.take(FAILURES)[0].ack()
    assert notice(album)[0] == "album"


def test_a_batch_and_a_schedule_can_name_a_topic_for_failures(album):
    message = {"partitionKey": "acme", "onFailure": FAILURES}
    album.post(f"{album.albums}/messages:batch", [{"message": name, **message} for name in "ab"])
    schedule = {"message": "c", "everyMs": HOUR_MS, **message}
    url = f"{album.urls[0]}/v1/topics/{album.albums}/schedules/night"
    shown = urllib3.request("PUT", url, json=schedule, headers={"Authorization": f"Bearer {ADMIN}"}).json()
    assert (shown["onFailure"], shown["headers"]) == (FAILURES, None)
    album.client.run_schedule(album.albums, "night")
    for job in album.take(album.albums, 3):
        job.reject("it is broken")
    assert [each.message for each in album.take(FAILURES, 3)] == ["a", "b", "c"]


@pytest.mark.parametrize(
    ("roles", "is_allowed"),
    [
        (["publish:albums*"], True),
        (["publish:albums"], False),
        (["publish:albums*", f"consume:{FAILURES}"], False),
        (["publish:albums*", "consume:albums*"], True),
    ],
)
def test_a_token_can_neither_reach_another_topic_nor_read_errors_through_a_notice(album, roles, is_allowed):
    album.token = album.client.create_token("web", roles).token
    assert (publish(album) != "forbidden") == is_allowed


def test_no_publisher_can_forge_a_cause_or_smuggle_a_topic_for_failures(album):
    album.client.publish(album.albums, "album", headers={"falconq-cause": "{}", "falconq-on-failure": album.zips})
    assert not album.take(album.albums)[0].headers


def test_a_held_final_job_can_be_started_by_hand_but_not_one_whose_steps_still_run(album):
    first = album.begin(["a", "b"])
    final = album.client.job(album.albums, first).final_job.id
    good, bad = album.take(album.photos, 2)
    bad.reject("it is broken")
    assert album.client.retry_jobs(album.zips, "c", [final]).count == 0
    good.ack()
    wait_for("the final job is held", lambda: album.final_status(first) == "skipped")
    album.client.purge_dead_letters(album.photos)
    assert album.client.retry_jobs(album.zips, "c", [final]).count == 1
    album.complete(*album.take(album.zips))
    assert progress(album, first)["flowStatus"] == "succeeded"


@pytest.mark.parametrize("sent", [{"result": "x" * 70_000}, {"resultError": "it is no JSON"}])
@pytest.mark.parametrize("has_auditor", [False, True])
def test_a_step_whose_result_cannot_be_stored_succeeds_and_its_final_job_is_told(album, sent, has_auditor):
    if has_auditor:
        album.client.put_topic(album.photos, {"workQueue": False, "partitions": 4})
        album.client.put_consumer(album.photos, "auditor")
    first = album.begin(["a"])
    [step] = album.take(album.photos)
    album.post(f"{album.photos}/consumers/c/ack", {"complete": [{"id": step.lease.id, **sent}]})
    if has_auditor:
        album.client.pull(album.photos, "auditor")[0].ack(result=None)
    assert progress(album, first)["failed"] == 0
    error = album.run_final()
    assert isinstance(error, NoResult)
    assert f"step {step.id} in topic {album.photos}" in str(error)
    assert sent.get("resultError", "result_bytes_max") in str(error)


def test_flows_are_listed_by_status_and_customer(album):
    failed = album.begin(["a"], key="acme")
    album.take(album.photos)[0].reject("it is broken")
    wait_for("the final job is held", lambda: album.final_status(failed) == "skipped")
    running, other = album.begin(["b"], key="acme"), album.begin(["c"], key="birch")

    def listed(query):
        page = album.get(f"{album.albums}/flows?{query}")
        return [each["id"] for each in page["flows"]], page["next"]

    assert listed("") == ([other, running, failed], None)
    assert listed("status=running&partitionKey=acme") == ([running], None)
    assert listed("max=2") == ([other, running], running)
    assert listed(f"after={running}") == listed("status=failed") == ([failed], None)
    assert album.get(f"{album.photos}/flows")["flows"] == []


def test_a_batch_whose_leases_have_run_out_is_halved(album):
    album.client.put_consumer(album.albums, "c", {"batchSize": 4})
    for message in "abcd":
        album.client.publish(album.albums, message, partition_key="acme")
    assert len(album.client.pull(album.albums, "c", count=4, lease_ms=100)) == 4
    assert len(album.client.pull(album.albums, "c", count=4, wait_ms=20_000)) == 2


def test_a_list_by_status_has_the_flows_that_the_whole_list_shows_with_it(album):
    def listed(query=""):
        return [(each["id"], each["flowStatus"]) for each in album.get(f"{album.albums}/flows{query}")["flows"]]

    def end_next(how):
        publish(album)
        how(album.take(album.albums)[0])

    end_next(lambda job: job.ack())
    end_next(lambda job: job.reject("it is broken"))
    first = publish(album)
    for step in split(album):  # Its first job has succeeded, but the flow fails.
        step.reject("it is broken")
    wait_for("the flow has failed", lambda: progress(album, first)["flowStatus"] == "failed")
    end_next(lambda _job: None)
    publish(album)
    whole = listed()
    assert [status for _, status in whole] == ["running", "running", "failed", "failed", "succeeded"]
    for status in ("running", "succeeded", "failed", "cancelled"):
        assert listed(f"?status={status}") == [each for each in whole if each[1] == status]


@pytest.mark.parametrize("end", ["cancelled", "deleted", "retried"])
def test_a_flow_outlives_its_keep_time_for_its_notice_unless_a_retry_has_succeeded(album, end):
    reported = publish(album, keepOutcomeMs=1000)
    album.take(album.albums)[0].reject("it is broken")
    notice(album)
    if end == "cancelled":
        album.client.cancel_flow(album.albums, reported)
    elif end == "deleted":
        album.client.purge_dead_letters(album.albums)
    else:
        album.client.retry_flow(album.albums, reported)
        album.complete(*album.take(album.albums))
    plain = publish(album, keepOutcomeMs=4000)
    album.complete(*album.take(album.albums))
    wait_for("the later job is forgotten", lambda: progress(album, plain).get("code") == "message_not_found")
    assert progress(album, reported).get("code") == ("message_not_found" if end == "retried" else None)


def test_a_log_cannot_have_a_queue_for_failures():
    with pytest.raises(ValueError, match="each of its subscribers fails by itself"):
        Queue("events", int, log=True, on_failure=Queue(FAILURES, int))


def test_a_flow_holds_its_key_until_its_notice_has_found_room(album):
    album.client.put_topic(FAILURES, {"workQueue": True, "retention": {"messages": 1}})
    album.client.publish(FAILURES, "other")
    first = publish(album, uniqueKey="doc-7")
    for step in split(album):
        step.reject("it is broken")
    publish(album, "again", uniqueKey="doc-7")
    wait_for("the flow has failed", lambda: progress(album, first)["flowStatus"] == "failed")
    assert not album.client.pull(album.albums, "c", wait_ms=1000)
    album.take(FAILURES)[0].ack()
    assert (notice(album)[0], album.take(album.albums)[0].message) == ("album", "again")


def test_refused_notices_follow_without_the_periodic_scan_once_there_is_room(album, monkeypatch):
    monkeypatch.setattr(FlowRunner, "_queue_next", lambda *_: True)
    monkeypatch.setattr(FlowRunner, "_scan_fast", lambda _: None)
    album.client.put_topic(FAILURES, {"workQueue": True, "retention": {"messages": 2}})
    for number in range(6):
        publish(album, number)
    for job in album.take(album.albums, 6):
        job.reject("it is broken")
    wait_for("the topic is full", lambda: album.client.topic(FAILURES).stored_count == 2)
    assert not album.client.pull(album.albums, "c", wait_ms=1000)
    assert sorted(notice(album)[0] for _ in range(6)) == list(range(6))
