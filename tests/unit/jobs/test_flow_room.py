"""What a flow may store beyond a limit, and which jobs wait for it."""

import threading
import time

import pytest
import urllib3

from falconq_cluster.client import Client, Completion, NewMessage
from falconq_cluster.client.errors import QuotaExceeded, TopicFull
from falconq_cluster.server.broker.room.passes import RENEWAL_MS
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for
from tests.unit.jobs.album import ADMIN, DELAYED_MAX, LEASE_MS, RESULT

MOST = 1 << 20
LIMITS = {
    "retention": {"retention": {"bytes": MOST}},
    "dropping": {"workQueue": False, "retention": {"bytes": MOST}, "overflow": "drop-oldest"},
    "quota": {"quotas": {"storedBytes": MOST}},
    "token": {},
}


@pytest.mark.rule("P29")
@pytest.mark.parametrize("limit", LIMITS)
def test_results_that_a_final_job_awaits_exceed_a_limit_and_further_flows_wait_for_room(album, limit):
    album.client.put_topic(album.photos, LIMITS[limit])
    album.begin(range(80))
    album.client.publish(album.albums, "next", keep_outcome_ms="1h")
    [following] = album.take(album.albums)
    with album.as_worker({"storedBytes": MOST} if limit == "token" else {}) as client:
        for job in album.take(album.photos, 80):
            client.settle(album.photos, "c", complete=[Completion(job.lease.id, RESULT)])
    assert album.run_final() == [RESULT] * 80
    assert album.post_forward(following).status == 429

    def is_open_again():  # A deletion spares the flow until the leader has seen that it has ended.
        album.client.delete_outcomes(album.photos)
        return album.post_forward(following).status == 200

    wait_for("there is room again", is_open_again)


def refusal_of_publish(album, topic):
    """Publishes once, and returns the status and the later stage that a refusal names."""
    response = album.post(f"{topic}/messages", {"message": 0})
    return response.status, response.json().get("details", {}).get("laterStage")


@pytest.mark.rule("P29")
@pytest.mark.parametrize("limit", LIMITS)
@pytest.mark.parametrize("shares_topic", [False, True])
def test_results_in_a_later_stage_hold_back_new_work_and_no_topic_with_jobs_of_open_flows(album, limit, shares_topic):
    parts = album.albums if shares_topic else f"{album.albums}.parts"
    album.client.put_topic(parts, {"workQueue": True})
    album.client.put_topic(album.photos, LIMITS[limit])
    album.client.publish_batch(album.albums, [NewMessage(name, keep_outcome_ms="1h") for name in "ab"])
    first, following = album.take(album.albums, 2)
    with album.as_worker({"storedBytes": MOST} if limit == "token" else {}) as client:
        client.forward(album.albums, "c", [first.lease.id], parts, range(9), final_job=(album.zips, "zip"))
        for part in album.take(parts, 9):
            client.forward(parts, "c", [part.lease.id], album.photos, range(10))
            photos = album.take(album.photos, 10)
            client.settle(album.photos, "c", complete=[Completion(each.lease.id, RESULT) for each in photos])
    assert album.run_final() == [RESULT] * 90
    refusal = 429, None if limit == "token" else album.photos
    wait_for("new work is refused", lambda: refusal_of_publish(album, parts) == refusal)
    assert album.post_forward(following, parts).status == (200 if shares_topic else 429)

    def is_open_again():
        album.client.delete_outcomes(album.photos)
        return album.post_forward(following, parts).status == 200 and refusal_of_publish(album, parts)[0] < 300

    wait_for("there is room again", is_open_again)


def fill_photos_with_an_open_flow(album):
    """Leaves one result that exceeds the photos' quota, and a final job in the albums' topic. Returns a further job."""
    album.client.put_topic(album.photos, {"quotas": {"storedBytes": 10_000}})
    album.client.publish_batch(album.albums, [NewMessage("a", keep_outcome_ms="1h"), NewMessage("b")])
    first, following = album.take(album.albums, 2)
    album.forward(album.albums, first, [0], final_job=(album.albums, "zip"))
    album.take(album.photos)[0].ack(result=RESULT)
    album.as_worker({}).close()
    return following


def test_a_handlers_own_publish_passes_the_results_of_a_flow_that_is_behind_it(album):
    fill_photos_with_an_open_flow(album).release()
    worker = album.brief_client().worker(album.albums, "c")
    worker.handler(lambda job: job.message == "b" and bool(album.client.publish(album.photos, 1)))
    wait_for("the job has published", lambda: [worker.drain()] and album.take(album.photos))
    assert refusal_of_publish(album, album.albums) == (429, album.photos)


@pytest.mark.slow
def test_a_topic_with_jobs_of_open_flows_still_waits_for_the_backlog_of_its_next_stage(album):
    following = fill_photos_with_an_open_flow(album)
    album.client.publish_batch(album.zips, [1, 2])
    album.client.put_topic(album.zips, {"retention": {"messages": 1}})
    with album.brief_client() as brief, pytest.raises(TopicFull):
        brief.forward(album.albums, "c", [following.lease.id], album.zips, [3])
    assert refusal_of_publish(album, album.albums)[0] < 300


def test_a_topic_that_holds_up_the_jobs_before_an_open_flow_passes_its_results_too(album):
    following, scans = fill_photos_with_an_open_flow(album), album.zips
    album.client.publish_batch(scans, [1, 2])
    album.client.put_topic(scans, {"retention": {"messages": 1}})
    first, _ = album.take(scans, 2)

    def forward(source, job, target):
        body = {"ack": [job.lease.id], "topic": target, "messages": [{"message": 0}]}
        return album.post(f"{source}/consumers/c/forward", body).status

    assert forward(scans, first, album.photos) == 429
    wait_for(
        "the scan passes",
        lambda: (forward(album.albums, following, scans), forward(scans, first, album.photos)) == (429, 200),
    )


@pytest.mark.slow
def test_a_topic_holds_back_its_jobs_again_once_its_flows_are_over(album):
    album.client.put_topic(album.photos, {"quotas": {"storedBytes": 10_000}})
    album.begin([0])
    album.take(album.photos)[0].ack(result=RESULT)
    album.client.publish(album.albums, "brief", keep_outcome_ms="2s")
    [brief] = album.take(album.albums)
    album.client.forward(album.albums, "c", [brief.lease.id], album.albums, [], final_job=(album.albums, "zip"))
    album.complete(*album.take(album.albums))
    album.as_worker({}).close()

    def is_held_back():
        album.client.publish(album.albums, "album", keep_outcome_ms="1h")
        return album.post_forward(*album.take(album.albums)).status == 429

    wait_for("a forward waits", is_held_back)
    assert refusal_of_publish(album, album.albums)[0] < 300


@pytest.mark.parametrize("limit", ["quota", "own quota", "token", "delayed"])
def test_waiting_final_jobs_hold_back_new_work_and_never_the_jobs_before_their_steps(album, limit):
    zips, count, quotas = album.albums if limit == "own quota" else album.zips, 2 * DELAYED_MAX, {"storedBytes": 50_000}
    album.client.put_topic(zips, {"quotas": quotas} if "quota" in limit else {})
    album.client.publish_batch(album.albums, [NewMessage(number, keep_outcome_ms="1h") for number in range(count)])
    with album.as_worker(quotas if limit == "token" else {}) as client:
        for job in album.take(album.albums, count):
            client.forward(album.albums, "c", [job.lease.id], album.albums, [0], final_job=(zips, "z" * 9000))
    assert refusal_of_publish(album, album.albums) == (429, None if limit == "token" else zips)
    album.complete(*album.take(album.albums, count))
    for job in album.take(zips, count):
        job.ack()
    wait_for("there is room again", lambda: refusal_of_publish(album, album.albums)[0] < 300)


def test_the_final_job_of_an_awaited_step_enters_a_topic_whose_jobs_wait_for_that_step(album):
    album.begin(["part"])
    album.client.publish_batch(album.albums, [1, 2])
    album.client.put_topic(album.albums, {"retention": {"messages": 1}})
    with album.brief_client() as brief:
        brief.forward(
            album.photos, "c", [album.take(album.photos)[0].lease.id], album.zips, [0], final_job=(album.albums, 0)
        )
    assert album.client.topic(album.albums).delayed_count == 1


def test_final_jobs_that_are_due_in_their_own_topic_never_hold_back_the_jobs_before_them(album):
    album.client.put_topic(album.albums, {"quotas": {"storedBytes": 10_000}})
    album.client.publish_batch(album.albums, [NewMessage(number, keep_outcome_ms="1h") for number in range(8)])
    for job in album.take(album.albums, 8):
        album.forward(album.albums, job, [0], final_job=(album.albums, "z" * 9000))
        album.complete(*album.take(album.photos))
        wait_for("the final job is due", lambda: not album.client.topic(album.albums).delayed_count)
    assert len(album.take(album.albums, 8)) == 8


@pytest.mark.parametrize("is_step", [False, True])
def test_a_backlog_of_final_jobs_holds_back_a_job_of_another_topic(album, is_step):
    album.client.publish_batch(album.zips, [1, 2])
    album.client.put_topic(album.zips, {"retention": {"messages": 1}})
    album.client.publish(album.albums, "album", keep_outcome_ms="1h")
    if is_step:
        album.client.forward(album.albums, "c", [album.take(album.albums)[0].lease.id], album.albums, ["part"])
    album.as_worker({}).close()
    [job] = album.take(album.albums)
    body = {"ack": [job.lease.id], "topic": album.photos, "messages": [{"message": 0}]}
    body["finalJob"] = {"topic": album.zips, "job": {"message": "zip"}}
    refusal = album.post(f"{album.albums}/consumers/c/forward", body)
    assert (refusal.status, refusal.json()["details"]) == (429, {"laterStage": album.zips})


@pytest.mark.parametrize("limit", ["quota", "token"])
def test_flows_that_keep_beginning_further_flows_stop_at_a_limit(album, limit):
    quotas = {"storedBytes": 50_000}
    album.client.put_topic(album.photos, {"quotas": quotas} if limit == "quota" else {})
    album.client.publish(album.albums, "album", keep_outcome_ms="1h")

    def run_flow(client):
        [job] = album.take(album.albums)
        body = {"ack": [job.lease.id], "topic": album.albums, "messages": [{"message": "part"}]}
        body["finalJob"] = {"topic": album.albums, "job": {"message": "zip"}}
        if album.post(f"{album.albums}/consumers/c/forward", body).status == 429:
            return False
        client.forward(album.albums, "c", [album.take(album.albums)[0].lease.id], album.photos, [0])
        client.settle(album.photos, "c", complete=[Completion(album.take(album.photos)[0].lease.id, RESULT)])
        client.forward(album.albums, "c", [album.take(album.albums)[0].lease.id], album.albums, ["album"])
        return True

    with album.as_worker(quotas if limit == "token" else {}) as client:
        assert not all(run_flow(client) for _ in range(60))


def publish_in_handler(album, topic, message):
    return album.post(f"{topic}/messages", {"message": message}, {"Use-Reserve": f"{album.albums}/c"}).status


def forward_photo(album, job, consumer="c"):
    body = {"ack": [job.lease.id], "topic": album.photos, "messages": [{"message": 0}]}
    return album.post(f"{album.albums}/consumers/{consumer}/forward", body).status


def first_refused(album, job):
    """Runs a chain in which each job publishes the next and forwards a photo, and returns the job that has to wait."""
    for _ in range(1000):
        assert publish_in_handler(album, album.albums, "next page") == 201
        if forward_photo(album, job) == 429:
            return job
        [job] = album.take(album.albums)
    raise AssertionError("the chain never waits")


def assert_no_renewal(album, job):
    refused_at = time.monotonic()
    while time.monotonic() < refused_at + 1.5 * RENEWAL_MS / 1000:
        assert forward_photo(album, job) == 429
        album.client.pull(album.zips, "c", wait_ms=500)


@pytest.mark.slow
def test_a_chain_of_jobs_gets_new_passes_only_while_a_final_job_is_unfinished(album):
    following = fill_photos_with_an_open_flow(album)
    [final] = album.take(album.albums)
    following = first_refused(album, following)
    wait_for("it has new passes", lambda: forward_photo(album, following) == 200)
    following = first_refused(album, *album.take(album.albums))
    assert publish_in_handler(album, album.photos, "of the final job") == 201
    final.ack()
    assert_no_renewal(album, following)
    assert publish_in_handler(album, album.photos, "of the chain") == 429


@pytest.mark.slow
def test_a_chain_gets_no_new_passes_because_its_backlog_is_large(album):
    following = fill_photos_with_an_open_flow(album)
    album.take(album.albums)[0].ack()
    following = first_refused(album, following)
    for _ in range(40):
        assert publish_in_handler(album, album.albums, "x" * 250_000) == 201
    assert_no_renewal(album, following)


def test_a_chain_that_forwards_its_next_job_and_publishes_the_rest_stops_at_a_limit(album):
    job = fill_photos_with_an_open_flow(album)
    album.take(album.albums)[0].ack()
    for _ in range(100):
        if publish_in_handler(album, album.photos, 0) == 429:
            return
        body = {"ack": [job.lease.id], "topic": album.albums, "messages": [{"message": "next page"}]}
        assert album.post(f"{album.albums}/consumers/c/forward", body).status == 200
        [job] = album.take(album.albums)
    raise AssertionError("the chain never waits")


@pytest.mark.slow
def test_a_consumer_gets_new_passes_for_its_flow_while_another_one_keeps_asking_first(album):
    album.client.put_consumer(album.albums, "slow", {"start": "earliest"})
    following = fill_photos_with_an_open_flow(album)
    album.take(album.albums)[0].ack()
    following = first_refused(album, following)
    [held_up] = album.client.pull(album.albums, "slow", lease_ms=LEASE_MS)

    def has_passed():
        if forward_photo(album, held_up, "slow") == 200:
            return True
        # The other consumer is the one that asks when the renewal is due.
        until = time.monotonic() + 1.2 * RENEWAL_MS / 1000
        while time.monotonic() < until and forward_photo(album, following) == 429:
            album.client.pull(album.zips, "c", wait_ms=200)
        return False

    assert any(has_passed() for _ in range(3))


@pytest.mark.parametrize("settings", [{"maxInFlight": 2}, {"ordering": "key"}])
@pytest.mark.slow
def test_jobs_that_hold_up_an_open_flow_get_new_passes_and_run_once(album, settings):
    def publish(messages):
        album.client.publish_batch(album.albums, [NewMessage(each, partition_key="acme") for each in messages])

    album.client.put_consumer(album.albums, "c", settings)
    album.client.publish(album.albums, "album", keep_outcome_ms="1h")
    final_job = album.albums, NewMessage("zip", partition_key="acme")
    album.forward(album.albums, *album.take(album.albums), [0, 1], final_job=final_job)
    early, late = album.take(album.photos, 2)
    early.ack(result=RESULT)
    started, results = [], []

    def handle(job):
        if job.message == "zip":
            results.extend(job.step_results())
        else:
            started.append(job.message)
            job.forward(album.zips, [job.message])

    album.as_worker({"storedBytes": 10_000}).close()
    with Client(album.urls, token=album.token) as client:
        # The node grants the passes for a short backlog. A token without a quota then adds a longer one.
        publish([-1])
        client.forward(album.albums, "c", [album.take(album.albums)[0].lease.id], album.photos, [3])
        publish(range(60))
        album.complete(late)
        worker = client.worker(album.albums, "c")
        worker.handler(handle)
        (thread := threading.Thread(target=worker.run)).start()
        try:
            wait_for("all have run", lambda: results and album.client.topic(album.zips).stored_count == 60)
        finally:
            worker.stop()
            thread.join()
    assert (results, sorted(started)) == ([RESULT, 1], list(range(60)))


@pytest.mark.slow
def test_each_full_stage_holds_back_a_flow_that_begins_with_only_a_final_job(album):
    def begin(client, job):
        client.forward(album.albums, "c", [job.lease.id], album.zips, [], final_job=(album.zips, "zip"))

    def stage_that_refuses(job):
        with album.brief_client() as brief, pytest.raises(QuotaExceeded) as refusal:
            begin(brief, job)
        return refusal.value.details["laterStage"]

    stages = album.photos, f"{album.albums}.scans"
    for stage in stages:
        album.client.put_topic(stage, {"workQueue": True, "quotas": {"storedBytes": 10_000}})
    album.client.publish_batch(album.albums, [NewMessage(name, keep_outcome_ms="1h") for name in "ab"])
    first, following = album.take(album.albums, 2)
    begin(album.client, first)
    for stage in stages * 2:
        [final] = album.take(album.zips)
        album.client.forward(album.zips, "c", [final.lease.id], stage, [0], final_job=(album.zips, "zip"))
        album.take(stage)[0].ack(result="x" * 50_000)
    for stage in stages:
        assert stage_that_refuses(following) == stage
        album.client.put_topic(stage, {"quotas": {"storedBytes": 1_000_000}})
    begin(album.client, following)


def test_a_full_queue_names_what_takes_its_room(album):
    def refusal():
        url = f"{album.urls[0]}/v1/topics/{album.photos}/messages"
        return urllib3.request(
            "POST",
            url,
            json={"message": 0},
            headers={"Authorization": f"Bearer {ADMIN}"},
            retries=False,
            timeout=DEADLINE_SECONDS,
        ).json()["detail"]

    album.client.put_consumer(album.photos, "audit")
    album.begin(range(20))
    album.complete(*album.client.pull(album.photos, "audit", count=20, lease_ms=LEASE_MS))
    album.client.put_topic(album.photos, {"retention": {"messages": 20}})
    assert "'audit'" not in refusal()
    album.client.put_topic(album.photos, {"retention": {"bytes": 1 << 20}})
    dead, *others = album.take(album.photos, 20)
    dead.reject("it is blurred")
    for job in others:
        job.ack(result="x" * 60_000)
    assert "delete-outcomes" in refusal()


@pytest.mark.parametrize("owner", ["token", "topic"])
def test_a_final_job_does_not_use_up_the_rate_that_its_own_forward_needs(album, owner):
    rate = {"bytesPerSecond": 1024}
    album.client.put_topic(album.photos, {"quotas": rate} if owner == "topic" else {})
    album.client.publish(album.albums, "album", keep_outcome_ms="1h")
    with album.as_worker(rate if owner == "token" else {}):
        assert album.post_forward(*album.take(album.albums)).status == 200


@pytest.mark.slow
def test_final_jobs_that_fill_their_topic_leave_room_for_those_that_they_wait_for(album):
    album.client.put_topic(album.zips, {"quotas": {"storedBytes": 2048}})
    firsts = []
    with album.brief_client() as brief, pytest.raises(QuotaExceeded):  # noqa: PT012 (the number of flows is unknown)
        while len(firsts) < 100:
            first = album.client.publish(album.albums, "album", keep_outcome_ms="1h", partition_key="acme").id
            [job] = album.take(album.albums)
            brief.forward(album.albums, "c", [job.lease.id], album.photos, ["part"], final_job=(album.zips, "zip"))
            firsts.append(first)
    for part in album.take(album.photos, len(firsts)):
        album.forward(album.photos, part, [0], final_job=(album.zips, "inner"))
    for topic in (album.photos, album.zips, album.zips):
        for job in album.take(topic, len(firsts)):
            job.ack()
    assert {album.client.flow_progress(album.albums, each).status for each in firsts} == {"acked"}
