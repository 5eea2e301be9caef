"""Flows on three real nodes. Each fault that other queues have had is tried with a leader that is killed meanwhile."""

import threading
import time

import pytest
import urllib3

from falconq_cluster.broker.room.passes import RENEWAL_MS
from falconq_cluster.client import Client, Completion, JobFailed, JobUnknown, NewMessage, NoResult, WaitTimeout
from falconq_cluster.client.errors import (
    BadRequest,
    Forbidden,
    LeaseLost,
    MessageNotFound,
    PreconditionFailed,
    QuotaExceeded,
    TopicFull,
)
from falconq_cluster.testing import drain_flow
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

ADMIN = "the-admin-token-of-these-tests"
STEPS_PER_RESPONSE, FLOW_STEPS_MAX, DELAYED_MAX = 50, 1000, 50
LEASE_MS = 600_000


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    settings = {"admin_token": ADMIN, "job_steps_max": STEPS_PER_RESPONSE, "flow_steps_max": FLOW_STEPS_MAX}
    settings["delayed_per_topic_max"] = DELAYED_MAX
    cluster = Cluster(tmp_path_factory.mktemp("flows"), Http(), **settings)
    cluster.start()
    yield cluster
    cluster.close()


class Album:
    """Three work queues: a job of `albums` forwards to `photos`, and names a final job in `zips`."""

    def __init__(self, nodes, name):
        self.nodes, self.urls = nodes, [node.url for node in nodes.nodes.values()]
        self.client = Client(self.urls, token=ADMIN, timeout_s=DEADLINE_SECONDS)
        self.topics = self.albums, self.photos, self.zips = name, f"{name}.photos", f"{name}.zips"
        for topic in self.topics:
            self.client.put_topic(topic, {"workQueue": True, "partitions": 4, "retry": {"minMs": 0, "maxMs": 0}})
            self.client.put_consumer(topic, "c")

    def as_token(self, *roles):
        return Client(
            self.urls, token=self.client.create_token(f"{self.albums}-{len(self.client.tokens())}", roles).token
        )

    def brief_client(self):
        """Returns a client that soon gives up a write for which there is no room."""
        return Client(self.urls, token=ADMIN, timeout_s=10)

    def as_worker(self, quotas):
        roles = [f"publish:{self.albums}*", f"consume:{self.albums}*"]
        self.token = self.client.create_token(f"{self.albums}-w", roles, quotas=quotas).token
        return Client(self.urls, token=self.token, timeout_s=DEADLINE_SECONDS)

    def post_forward(self, job, topic=None):
        """Sends a forward with a final job once, with the token of `as_worker`, and returns the response."""
        body = {"ack": [job.lease.id], "topic": topic or self.photos, "messages": [{"message": 0}]}
        body["finalJob"] = {"topic": topic or self.photos, "job": {"message": "z" * 9000}}
        return self.post(f"{self.albums}/consumers/c/forward", body)

    def post(self, path, body, headers=None):
        url = f"{self.nodes[self.client.cluster().leader].url}/v1/topics/{path}"
        return urllib3.request(
            "POST",
            url,
            json=body,
            headers={"Authorization": f"Bearer {self.token}", **(headers or {})},
            retries=False,
            timeout=DEADLINE_SECONDS,
        )

    def cancel(self, album):
        wait_for("it has taken effect", lambda: self.client.cancel_flow(self.albums, album).cancellation == "effective")

    def kill_leader(self):
        self.client.put_consumer(self.zips, "c")
        node = self.nodes[self.client.cluster().leader]
        node.kill()
        self.client.put_consumer(self.zips, "c")  # This waits for the next leader.
        node.start()
        wait_for("it is back", lambda: all(each.connected and each.report for each in self.client.cluster().nodes))

    def take(self, topic, count=1):
        """Returns this many jobs, sorted by their messages."""
        jobs = []
        while len(jobs) < count:
            found = self.client.pull(topic, "c", count=count - len(jobs), lease_ms=LEASE_MS, wait_ms=20_000)
            assert found, f"{topic} has only {jobs}"
            jobs += found
        return sorted(jobs, key=lambda job: repr(job.message))

    def forward(self, topic, job, photos, **more):
        return self.client.forward(topic, "c", [job.lease.id], self.photos, photos, **more)

    def begin(self, photos, keep="1h", key="acme"):
        """Publishes an album, forwards its photos with a final job, and returns its id."""
        published = self.client.publish(self.albums, "album", keep_outcome_ms=keep, partition_key=key)
        self.forward(self.albums, *self.take(self.albums), photos, final_job=(self.zips, "zip"))
        return published.id

    def complete(self, *jobs):
        for job in jobs:
            job.ack(result=job.message)

    def final_status(self, album):
        return self.client.job(self.zips, self.client.job(self.albums, album).final_job.id).status

    def run_final(self, consumer=None):
        """Lets a worker run the final job once it is due. Returns what that has read, or the error that it got."""
        seen, worker = [], self.client.worker(self.zips, "c")

        @worker.handler
        def read(job):
            try:
                seen.append(list(job.step_results(consumer=consumer)))
            except Exception as error:  # noqa: BLE001 (the test looks at it)
                seen.append(error)

        wait_for("the final job has run", worker.drain)
        [outcome] = seen
        return outcome

    def counts(self, album):
        return [
            (each.total, each.succeeded, each.failed) for each in self.client.flow_progress(self.albums, album).stages
        ]

    def dead_letters(self):
        return [letter for topic in self.topics for letter in self.client.dead_letters(topic).dead_letters]


@pytest.fixture
def album(nodes, request):
    made = Album(nodes, "".join(filter(str.isalnum, request.node.name))[-60:])
    with made.client:
        yield made


@pytest.mark.rule("P33")
@pytest.mark.parametrize("fate", ["dead", "cancelled", "expired", "purged", "unknown"])
def test_a_step_that_fails_or_is_removed_does_not_block_the_final_job(album, fate):
    first = album.begin([1, NewMessage(2, priority="high", delay_ms=1500, ttl_ms=100) if fate == "expired" else 2])
    jobs = album.take(album.photos, 1 if fate == "expired" else 2)
    album.complete(jobs[0])
    album.kill_leader()
    if fate == "dead":
        jobs[1].reject("it is blurred")
    elif fate == "cancelled":
        album.client.cancel_jobs(album.photos, "c", [jobs[1].id])
        jobs[1].release()
    elif fate == "purged":
        album.client.purge_topic(album.photos)
    elif fate == "unknown":
        album.client.delete_topic(album.photos)
    error = album.run_final()
    assert (type(error), error.job.status) == (JobUnknown if fate == "unknown" else JobFailed, fate)
    assert album.client.flow_progress(album.albums, first, wait_ms=5000).ended


@pytest.mark.rule("P33")
def test_a_retry_blocks_nothing_and_counts_once_and_a_repeated_forward_adds_no_second_final_job(album):
    first = album.client.publish(album.albums, "album", keep_outcome_ms="1h").id
    [job] = album.take(album.albums)
    steps = album.forward(album.albums, job, [0, 1], final_job=(album.zips, "zip"))
    album.kill_leader()
    assert [each.id for each in album.forward(album.albums, job, [0, 1], final_job=(album.zips, "zip"))] == [
        each.id for each in steps
    ]
    one, two = album.take(album.photos, 2)
    one.nack(error="once more")
    album.complete(*album.take(album.photos))
    assert (album.counts(first), album.final_status(first)) == ([(1, 1, 0), (2, 1, 0), (1, 0, 0)], "delayed")
    album.complete(two)
    assert album.run_final() == [0, 1]
    assert album.counts(first) == [(1, 1, 0), (2, 2, 0), (1, 1, 0)]


@pytest.mark.rule("P33")
def test_the_final_job_waits_for_a_chain_that_fails_early_and_for_its_redrive(album):
    first = album.begin(["a", "b"])
    a, b = album.take(album.photos, 2)
    album.forward(album.photos, a, ["a2"])
    album.take(album.photos)[0].reject("not yet")
    album.kill_leader()
    [dead] = album.client.jobs(album.photos, "c", "dead")
    album.client.retry_jobs(album.photos, "c", [dead.id])
    album.complete(b)
    album.forward(album.photos, *album.take(album.photos), ["a3"])
    [last] = album.take(album.photos)
    assert album.final_status(first) == "delayed"
    album.complete(last)
    assert album.run_final() == ["a3", "b"]


@pytest.mark.parametrize("last", ["old", "new"])
def test_the_final_job_waits_for_a_step_that_a_seek_runs_again_and_for_the_steps_of_both_runs(album, last):
    album.client.put_topic(album.photos, {"retention": {"acked": False}})
    first, later = album.begin(["a"]), f"{album.albums}.later"
    album.client.put_consumer(later, "c")

    def run_step(message):
        album.client.forward(album.photos, "c", [album.take(album.photos)[0].lease.id], later, [message])
        return album.take(later)[0]

    def let_the_leader_check():
        """It checks flows in the order of their changes, so it has seen this one when another has ended."""
        album.client.publish(album.albums, "another", keep_outcome_ms="1h")
        album.client.forward(
            album.albums, "c", [album.take(album.albums)[0].lease.id], later, ["x"], final_job=(later, "y")
        )
        for _ in "xy":
            album.complete(*album.take(later))

    old = run_step("old")
    let_the_leader_check()
    album.client.seek(album.photos, "c", "earliest")
    new = run_step("new")
    album.complete(old if last == "new" else new)
    let_the_leader_check()
    assert album.final_status(first) == "delayed"
    album.complete(new if last == "new" else old)
    assert album.run_final() == ["new"]


@pytest.mark.parametrize("second_run", ["forwards", "forwards nothing", "dies and is retried"])
def test_a_flow_lasts_while_a_step_of_an_earlier_run_can_run_and_that_step_decides_nothing(album, second_run):
    client = album.client
    client.put_topic(album.albums, {"retention": {"acked": False}})
    first = client.publish(album.albums, "album", keep_outcome_ms="1h").id
    album.forward(album.albums, *album.take(album.albums), ["old"])
    [old] = album.take(album.photos)
    client.seek(album.albums, "c", "earliest")
    [again] = album.take(album.albums)
    if second_run == "dies and is retried":
        again.reject("not yet")
        client.retry_jobs(album.albums, "c", [first])
        [again] = album.take(album.albums)
    if second_run == "forwards nothing":
        again.ack(result="new")
    else:
        album.forward(album.albums, again, ["new"])
        album.complete(*album.take(album.photos))
    steps = client.steps(album.albums, first)
    assert (steps.ended, steps.status, client.flow_progress(album.albums, first).ended) == (False, "running", False)
    assert [each.id for each in steps.steps if each.status == "running"] == [old.id]
    old.reject("it is outdated")
    assert client.wait_for_steps(album.albums, first).results == ["new"]
    assert not any(failed for _, _, failed in album.counts(first))


def test_a_seek_replaces_the_failure_of_a_large_flow_at_once(album, request):
    client = Client(album.urls[0], token=ADMIN)  # Each node remembers its own counts.
    request.addfinalizer(client.close)
    client.put_topic(album.albums, {"retention": {"acked": False}})
    first = client.publish(album.albums, "album", keep_outcome_ms="1h").id
    album.forward(album.albums, *album.take(album.albums), range(400))
    broken, *others = album.take(album.photos, 400)
    broken.reject("it is broken")
    for job in others:
        client.forward(album.photos, "c", [job.lease.id], album.zips, ["old"])
    client.settle(album.zips, "c", ack=[each.lease.id for each in album.take(album.zips, len(others))])
    assert client.flow_progress(album.albums, first).status == "dead"
    client.seek(album.albums, "c", "earliest")
    assert client.flow_progress(album.albums, first).status == "waiting"
    album.forward(album.albums, *album.take(album.albums), ["new"])
    album.complete(*album.take(album.photos))
    assert client.wait_for_steps(album.albums, first).results == ["new"]


@pytest.mark.parametrize("has_final_job", [False, True])
def test_a_seek_can_replace_steps_that_went_to_a_topic_without_consumers(album, has_final_job):
    album.client.put_topic(album.albums, {"retention": {"acked": False}})
    first, wrong = album.client.publish(album.albums, "album", keep_outcome_ms="1h").id, f"{album.albums}.fotos"
    leases, final_job = [album.take(album.albums)[0].lease.id], (album.zips, "zip") if has_final_job else None
    album.client.forward(album.albums, "c", leases, wrong, ["old"], final_job=final_job)
    album.client.seek(album.albums, "c", "earliest")
    album.forward(album.albums, *album.take(album.albums), ["new"])
    album.complete(*album.take(album.photos))
    assert album.client.wait_for_steps(album.albums, first).results == ["new"]
    album.cancel(first)
    assert album.client.pull(wrong, "late") == []


def test_the_next_try_of_a_final_job_sees_the_result_of_a_retried_step(album):
    album.client.put_topic(album.zips, {"maxDeliveries": 1})
    first = album.begin([0, 1])
    one, two = album.take(album.photos, 2)
    album.complete(one)
    two.reject("it is blurred")
    worker = album.client.worker(album.zips, "c")
    worker.handler(lambda job: list(job.step_results()))
    assert drain_flow(album.client, album.albums, first, worker).failed == 2
    album.kill_leader()
    album.client.retry_jobs(album.photos, "c", [two.id])
    album.complete(*album.take(album.photos))
    [final] = album.client.jobs(album.zips, "c", "dead")
    assert "it is blurred" in final.error
    album.client.retry_jobs(album.zips, "c", [final.id])
    worker.drain()
    assert album.client.wait_for_steps(album.albums, first).results == [[0, 1]]


@pytest.mark.rule("P33")
def test_the_deadline_ends_the_wait_for_a_step_without_a_worker_and_no_result_has_expired(album):
    first = album.begin([0, 1], keep="15s")
    album.complete(*album.take(album.photos))
    album.kill_leader()
    error = album.run_final()
    assert (type(error), error.job.status) == (WaitTimeout, "waiting")
    assert [step.has_result for step in album.client.steps(album.albums, first).steps].count(True) == 2


@pytest.mark.rule("P33")
def test_a_cancellation_stops_a_tree_that_keeps_forwarding_and_makes_no_dead_letter(album):
    first, started, refusals, is_over = album.begin(range(5)), [], [], threading.Event()
    [rejected] = album.take(album.photos)

    def multiply():
        while not is_over.is_set():
            for job in album.client.pull(album.photos, "c", lease_ms=LEASE_MS, wait_ms=100):
                started.append(job.id)
                try:
                    album.forward(album.photos, job, [1, 2])
                except (LeaseLost, PreconditionFailed) as error:
                    refusals.append(error)
                    album.client.settle(album.photos, "c", release=[job.lease.id])

    (worker := threading.Thread(target=multiply)).start()
    try:
        wait_for("the tree has grown", lambda: len(started) > 60)
        album.client.cancel_flow(album.albums, first)
        album.kill_leader()
        album.cancel(first)
    finally:
        is_over.set()
        worker.join()
    assert all(isinstance(each, PreconditionFailed) or each.details["cancelled"] == 1 for each in refusals)
    assert album.client.pull(album.photos, "c") == []
    rejected.reject("too late")
    progress = album.client.flow_progress(album.albums, first, wait_ms=10_000)
    assert (progress.status, progress.ended, album.final_status(first)) == ("cancelled", True, "cancelled")
    assert album.dead_letters() == []


def is_forgotten(client, topic, job):
    try:
        client.job(topic, job)
    except MessageNotFound:
        return True
    return False


@pytest.mark.parametrize("is_first_gone", [False, True])
def test_no_retry_and_no_redrive_starts_a_dead_step_of_a_cancelled_flow(album, is_first_gone):
    first = album.begin([0])
    [dead] = album.take(album.photos)
    dead.reject("it is blurred")
    album.client.publish_batch(album.photos, ["other"] * 8)
    for job in album.take(album.photos, 8):
        job.reject("it is late")
    album.client.purge_topic(album.photos)
    album.cancel(first)
    if is_first_gone:
        album.client.delete_topic(album.albums)
    [failure] = album.client.retry_jobs(album.photos, "c", [dead.id]).failed
    assert (failure.code, "cancelled flow" in failure.detail) == ("precondition_failed", True)
    album.client.redrive(album.photos)
    assert [job.message for job in album.take(album.photos, 8)] == ["other"] * 8
    wait_for("no dead letter is left", lambda: not album.client.dead_letters(album.photos).dead_letters)
    assert album.client.pull(album.photos, "c") == []
    assert album.client.job(album.photos, dead.id).status == "cancelled"


def test_no_seek_and_no_new_consumer_starts_a_job_of_a_cancelled_flow(album):
    for topic in album.topics:
        album.client.put_topic(topic, {"retention": {"acked": False}})
    first = album.begin(range(70))
    done, *running = album.take(album.photos, 70)
    album.complete(done)
    album.cancel(first)
    album.client.settle(album.photos, "c", release=[job.lease.id for job in running])
    album.client.seek(album.albums, "c", "earliest")
    assert album.client.pull(album.albums, "c") == []
    album.client.delete_topic(album.albums)
    album.client.seek(album.photos, "c", "earliest")
    album.client.publish(album.photos, "other", keep_outcome_ms="1h")
    for consumer in ("c", "new"):
        assert [job.message for job in album.client.pull(album.photos, consumer, count=100, wait_ms=20_000)] == [
            "other"
        ]


def test_a_cancellation_reaches_the_steps_of_a_job_that_a_seek_has_brought_back(album):
    album.client.put_topic(album.albums, {"retention": {"acked": False}})
    first = album.begin(range(70))
    album.client.seek(album.albums, "c", "earliest")
    album.take(album.albums)[0].reject("it was split already")
    album.cancel(first)
    assert album.counts(first) == [(1, 0, 1), (70, 0, 70), (1, 0, 1)]


MOST, RESULT = 1 << 20, "x" * 60_000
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
    album.client.delete_outcomes(album.photos)
    wait_for("there is room again", lambda: album.post_forward(following).status == 200)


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
    with Client(album.nodes[album.client.cluster().leader].url, token=album.token) as client:
        # This node grants the passes for a short backlog. A token without a quota then adds a longer one.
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


@pytest.mark.parametrize("is_deleted", [False, True])
def test_deleting_outcomes_spares_the_flow_of_a_dead_final_job_only_while_its_dead_letter_exists(album, is_deleted):
    album.begin([0])
    [photo] = album.take(album.photos)
    album.complete(photo)
    album.take(album.zips)[0].reject("it has a bug")
    wait_for("it is a dead letter", album.dead_letters)
    if is_deleted:
        album.client.purge_topic(f"{album.zips}.dead")
    other = album.client.publish(album.photos, "other", keep_outcome_ms="1d").id
    album.complete(*album.take(album.photos))
    wait_for(
        "they are deleted",
        lambda: (
            [album.client.delete_outcomes(album.photos)]
            and all(is_forgotten(album.client, album.photos, each) for each in [other, *[photo.id] * is_deleted])
        ),
    )
    assert is_forgotten(album.client, album.photos, photo.id) == is_deleted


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


@pytest.mark.parametrize("ended", [0, 1])
def test_deleting_outcomes_leaves_a_flow_that_can_be_cancelled_until_all_its_final_jobs_have_ended(album, ended):
    first = album.client.publish(album.albums, "album", keep_outcome_ms="1h").id
    album.client.forward(album.albums, "c", [album.take(album.albums)[0].lease.id], album.albums, [0, 1])
    for part in album.take(album.albums, 2):
        album.forward(album.albums, part, [part.message], final_job=(album.zips, "zip"))
    photos = album.take(album.photos, 2)
    album.complete(photos[ended])
    assert album.run_final() == [ended]
    photos[1 - ended].release()
    other = album.client.publish(album.albums, "other", keep_outcome_ms="1d").id
    album.complete(*album.take(album.albums))
    wait_for(
        "it is deleted",
        lambda: [album.client.delete_outcomes(album.albums)] and is_forgotten(album.client, album.albums, other),
    )
    album.cancel(first)
    assert not album.client.pull(album.photos, "c")


def test_no_step_of_a_cancelled_flow_starts_even_if_no_job_leads_to_it_any_more(album):
    first = album.client.publish(album.albums, "album", keep_outcome_ms="1h").id
    album.forward(album.albums, *album.take(album.albums), ["part"])
    album.client.forward(album.photos, "c", [album.take(album.photos)[0].lease.id], album.zips, range(400))
    album.client.put_consumer(album.zips, "reader")
    album.client.delete_topic(album.photos)
    album.cancel(first)
    album.client.publish(album.zips, "other")
    assert [job.message for job in album.take(album.zips)] == ["other"]
    read = []
    wait_for(
        "it has a message", lambda: read.extend(album.client.consume(album.zips, "reader", count=300).messages) or read
    )
    assert [each.message for each in read] == ["other"]


def test_deleting_outcomes_spares_a_flow_until_its_final_job_has_succeeded(album):
    def delete_outcomes_until_gone(topic, job):
        wait_for(
            "it is deleted", lambda: [album.client.delete_outcomes(topic)] and is_forgotten(album.client, topic, job)
        )

    first = album.begin(["part"])
    album.forward(album.photos, *album.take(album.photos), [0, 1])
    album.complete(*(steps := album.take(album.photos, 2)))
    [final] = album.take(album.zips)
    final.reject("the disk is full")
    for topic in (album.albums, album.photos):
        other = album.client.publish(topic, "other", keep_outcome_ms="1d")
        album.complete(*album.take(topic))
        delete_outcomes_until_gone(topic, other.id)
    album.client.retry_jobs(album.zips, "c", [final.id])
    assert album.run_final() == [0, 1]
    delete_outcomes_until_gone(album.photos, steps[0].id)
    progress = album.client.flow_progress(album.albums, first)
    assert (progress.status, progress.failed, progress.unknown > 0) == ("acked", 0, True)
    delete_outcomes_until_gone(album.albums, first)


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


def test_a_deleted_consumer_does_not_fail_a_step_that_another_one_has_done(album):
    album.client.put_consumer(album.photos, "old")
    first = album.begin([0, 1])
    dead, _ = album.client.pull(album.photos, "old", count=2, lease_ms=LEASE_MS)
    dead.reject("it is blurred")
    album.client.delete_consumer(album.photos, "old")
    album.complete(*album.take(album.photos, 2))
    assert album.run_final() == [0, 1]
    assert album.counts(first)[1] == (2, 2, 0)


def test_a_final_job_chooses_between_the_results_of_two_consumers(album):
    album.client.put_consumer(album.photos, "audit")
    album.begin([0])
    album.complete(*album.take(album.photos))
    album.client.pull(album.photos, "audit", wait_ms=20_000)[0].ack(result="seen")
    assert album.run_final(consumer="c") == [0]


@pytest.mark.parametrize("owner", ["token", "topic"])
def test_a_final_job_does_not_use_up_the_rate_that_its_own_forward_needs(album, owner):
    rate = {"bytesPerSecond": 1024}
    album.client.put_topic(album.photos, {"quotas": rate} if owner == "topic" else {})
    album.client.publish(album.albums, "album", keep_outcome_ms="1h")
    with album.as_worker(rate if owner == "token" else {}):
        assert album.post_forward(*album.take(album.albums)).status == 200


def test_a_final_job_that_goes_on_without_a_failed_step_stands_for_it(album):
    first = album.begin(["part"])
    album.forward(album.photos, *album.take(album.photos), ["good", "bad"], final_job=(album.zips, "inner"))
    bad, good = album.take(album.photos, 2)
    album.complete(good)
    bad.reject("it is blurred")
    [inner] = album.take(album.zips)
    steps = album.client.steps(album.zips, inner.id, awaited=True).steps
    assert [step.status for step in steps] == ["acked", "dead"]
    album.complete(inner)
    assert album.run_final() == ["inner"]
    assert album.client.wait_for_steps(album.albums, first).results == [None]
    progress = album.client.cancel_flow(album.albums, first)
    assert (progress.status, progress.failed, progress.cancellation) == ("acked", 1, None)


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


@pytest.mark.parametrize("event", ["seek", "deletion"])
def test_a_final_job_finds_its_steps_whatever_becomes_of_the_job_that_named_it(album, event):
    album.client.put_topic(album.albums, {"retention": {"acked": False}})
    first = album.begin([0, 1])
    if event == "seek":
        album.client.seek(album.albums, "c", "earliest")
        assert album.counts(first) == [(1, 0, 0), (2, 0, 0), (1, 0, 0)]
    else:
        album.client.delete_topic(album.albums)
    album.complete(*album.take(album.photos, 2))
    assert album.run_final() == [0, 1]


def test_siblings_run_on_after_a_failure_until_a_worker_cancels_the_flow(album):
    first = album.begin([0, 1, 2])
    album.take(album.photos)[0].reject("it is blurred")
    album.kill_leader()
    [running] = album.take(album.photos)
    assert album.client.cancel_flow(album.albums, first).cancellation == "effective"
    assert album.client.cancel_flow(album.albums, first) == album.client.flow_progress(album.albums, first)
    assert album.client.job(album.photos, running.id).cancel_requested
    album.complete(running)
    assert album.counts(first) == [(1, 1, 0), (3, 1, 2), (1, 0, 1)]


def test_workers_join_stages_and_nested_flows_and_an_album_without_photos(album):
    splitter, resizer, zipper = (album.client.worker(topic, "c") for topic in album.topics)

    def split(job):
        if isinstance(job.message, list):
            job.forward(album.photos, job.message)
            job.set_final_job(album.zips, "zip", keep_key=True)
        return job.message

    splitter.handler(split)
    resizer.handler(split)

    @zipper.handler
    async def join(job):
        return f"({' '.join([each async for each in job.step_results_async(str)])})"

    first = album.client.publish(album.albums, ["a", ["b", [], "c"], "d"], keep_outcome_ms="1h").id
    assert drain_flow(album.client, album.albums, first, splitter, resizer, zipper).status == "acked"
    assert album.client.wait_for_steps(album.albums, first).results == ["(a (b () c) d)"]


def test_steps_beyond_one_response_are_waited_for_and_read_in_the_order_of_their_forwards(album):
    first = album.client.publish(album.albums, "album", keep_outcome_ms="1h").id
    album.forward(album.albums, *album.take(album.albums), [0, 1, 2])
    for part in reversed(album.take(album.photos, 3)):
        album.forward(album.photos, part, [part.message * 100 + n for n in range(100)])
    *others, last = sorted(album.take(album.photos, 300), key=lambda job: job.message)
    album.complete(*others)
    found = album.client.steps(album.albums, first)
    assert (found.status, found.ended, found.truncated, found.cause.id) == ("running", False, True, last.id)
    album.complete(last)
    assert album.client.wait_for_steps(album.albums, first).results == list(range(300))
    part = album.client.steps(album.albums, first)
    assert (part.status, part.ended, part.steps[-1].has_result) == ("acked", True, False)
    with pytest.raises(NoResult):
        _ = part.results
    with pytest.raises(BadRequest):
        album.client.steps(album.albums, first, after="0-7")


def test_results_that_exceed_one_response_are_read_by_pages(album):
    first = album.begin(range(45))
    for job in album.take(album.photos, 45):
        album.forward(album.photos, job, [job.message] * 2)
    for job in album.take(album.photos, 90):
        job.ack(result=[job.message, "x" * 60_000])
    assert [number for number, _ in album.run_final()] == [number // 2 for number in range(90)]
    assert len(album.client.wait_for_steps(album.albums, first).steps) == 137


def test_jobs_that_are_forwarded_together_never_get_each_others_results(album):
    def forward_both(*, has_sources):
        ids = [album.client.publish(album.albums, name, keep_outcome_ms="1h").id for name in ("alice", "bob")]
        leases = [job.lease.id for job in album.take(album.albums, 2)]
        sources = [leases[1], leases[0], leases[1]] if has_sources else None
        steps = album.client.forward(album.albums, "c", leases, album.photos, ["b1", "a", "b2"], sources=sources)
        album.complete(*album.take(album.photos, 3))
        return ids, album.client.job(album.photos, steps[0].id).forwarded_by

    (alice, bob), source = forward_both(has_sources=True)
    assert [album.client.wait_for_steps(album.albums, each).results for each in (alice, bob)] == [["a"], ["b1", "b2"]]
    assert source.id == bob
    (alice, _), source = forward_both(has_sources=False)
    assert source is None
    with pytest.raises(NoResult, match="may be another job's"):
        _ = album.client.wait_for_steps(album.albums, alice).results


def test_a_forward_beyond_the_limit_or_without_a_kept_outcome_is_refused_whole(album):
    first = album.begin(range(400))
    jobs = album.take(album.photos, 2)
    album.forward(album.photos, jobs[0], range(400))
    with pytest.raises(PreconditionFailed, match="would have 1001 steps, and flow_steps_max is 1000"):
        album.forward(album.photos, jobs[1], range(201))
    album.forward(album.photos, jobs[1], range(200))
    assert album.counts(first)[1] == (1000, 2, 0)
    with pytest.raises(PreconditionFailed, match=f"is a step of job {first}"):
        album.client.cancel_flow(album.photos, jobs[0].id)
    album.client.publish(album.albums, "not kept")
    [job] = album.take(album.albums)
    with pytest.raises(PreconditionFailed, match="keepOutcomeMs"):
        album.forward(album.albums, job, [0], final_job=(album.zips, "zip"))
    with pytest.raises(BadRequest, match="no delay"):
        album.forward(album.albums, job, [0], final_job=(album.zips, NewMessage("zip", delay_ms=5)))
    assert album.client.job(album.albums, job.id).status == "running"


def test_a_web_front_follows_and_cancels_only_its_customers_jobs_and_can_delete_nothing(album):
    first = album.begin([0, 1], key="acme")
    with album.as_token(f"track:{album.albums}") as web, album.as_token(f"publish:{album.albums}") as publisher:
        for look_up in (web.job, web.flow_progress, web.steps, web.cancel_flow, publisher.job, album.client.job):
            with pytest.raises(MessageNotFound):
                look_up(album.albums, first, partition_key="globex")
        assert publisher.job(album.albums, first, partition_key="acme").status == "acked"
        assert not web.job(album.albums, first, partition_key="acme").has_message
        stages = web.flow_progress(album.albums, first, partition_key="acme").stages
        assert [(each.topic, each.total) for each in stages] == [(album.albums, 1), (None, 2), (None, 1)]
        for refused in (
            lambda: publisher.cancel_flow(album.albums, first),
            lambda: publisher.flow_progress(album.albums, first),
            lambda: web.steps(album.albums, first),
            lambda: web.delete_topic(album.albums),
            lambda: web.purge_topic(album.albums),
            lambda: web.pull(album.albums, "c"),
            lambda: web.publish(album.albums, 1),
        ):
            with pytest.raises(Forbidden):
                refused()
        with album.as_token(f"manage:{album.albums}") as manager, pytest.raises(Forbidden):
            manager.cancel_flow(album.albums, first)
        assert web.cancel_flow(album.albums, first, partition_key="acme").failed == 3


def test_the_start_of_a_running_job_does_not_move_with_an_outage(album):
    first = album.client.publish(album.albums, "album").id
    album.take(album.albums)[0].nack(error="once more")
    album.take(album.albums)
    started_at = album.client.job(album.albums, first).started_at
    album.nodes.kill_all()
    album.nodes.start()
    album.client.put_consumer(album.zips, "c")
    assert album.client.job(album.albums, first).started_at == started_at


def test_the_commands_count_and_cancel_a_flow(album):
    first, where = album.begin([0, 1]), ("--url", ",".join(album.urls))
    shown = album.nodes.cli("job", "show", album.albums, first, "--progress", *where, token=ADMIN)
    assert shown.stdout.split()[-4:] == ["1", "0", "0", "0"], shown
    cancelled = album.nodes.cli("job", "cancel", album.albums, first, "--steps", *where, token=ADMIN)
    assert (cancelled.returncode, "effective" in cancelled.stdout) == (0, True), cancelled
    assert album.counts(first) == [(1, 1, 0), (2, 0, 2), (1, 0, 1)]
