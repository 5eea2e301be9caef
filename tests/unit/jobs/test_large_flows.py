"""The status, the counts, the result and the report of flows with many steps and a few bad ones."""

import asyncio
from random import Random

import msgspec
import pytest
import urllib3

from falconq_cluster.client import JobFailed, NewMessage, NoResult, Reject, RejectMessage
from falconq_cluster.client.errors import BadRequest, Forbidden, PreconditionFailed
from falconq_cluster.server.broker.jobs import steps, tallies
from falconq_cluster.server.config.settings import Settings
from falconq_cluster.server.machine.views.steps import StepViews
from falconq_cluster.testing import drain_flow, make_job
from tests.unit.jobs.album import ADMIN, Album
from tests.unit.jobs.memory_node import memory_node


@pytest.fixture
def large():
    with memory_node(admin_token=ADMIN) as address:
        made = Album([address], "albums")
        with made.client:
            yield made


@pytest.fixture
def work(monkeypatch):
    """Returns a function that tells how much the node has read of steps for requests since its last call."""
    made = []
    monkeypatch.setattr(steps, "StepViews", lambda *given: (made.append(StepViews(*given)), made[-1])[1])

    def since_last_call():
        total = sum(each.work for each in made)
        made.clear()
        return total

    return since_last_call


def progress(album, first, **options):
    return album.client.flow_progress(album.albums, first, **options)


@pytest.mark.slow
@pytest.mark.parametrize("trouble", ["dead", "running"])
def test_a_poll_reads_only_what_has_changed_whatever_has_failed(large, work, monkeypatch, trouble):
    monkeypatch.setattr(tallies, "BURST_MS", 10**15)  # On a slow machine, the last poll might get an earlier count.
    first = large.client.publish(large.albums, "album", keep_outcome_ms="1h").id
    large.forward(large.albums, *large.take(large.albums), range(400))
    early, *others, late = sorted(large.take(large.photos, 400), key=lambda job: job.message)
    if trouble == "dead":
        early.reject("it is blurred")
    for job in others:
        large.client.forward(large.photos, "c", [job.lease.id], large.zips, ["part"])
    large.client.settle(large.zips, "c", ack=[each.lease.id for each in large.take(large.zips, 398)])
    work()
    assert (progress(large, first).succeeded, work() > 10_000) == (797, True)
    assert (progress(large, first).succeeded, work() < 600) == (797, True)
    late.ack()
    assert (progress(large, first).succeeded, work() < 3000) == (798, True)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_remembered_counts_agree_with_a_list_of_all_steps(large, monkeypatch, seed):
    monkeypatch.setattr(tallies, "SEGMENT_WORK", 40)
    monkeypatch.setattr(tallies, "BURST_MS", 10**15)  # Polls beyond their share of the time may get an earlier count.
    client, random = large.client, Random(seed)
    client.put_topic(large.photos, {"retention": {"acked": False}})
    first, consumers = large.begin(range(150), despite_failures=True), ["c"]
    for turn in range(45):
        consumer, chance = random.choice(consumers), random.random()
        leases = [each.lease.id for each in client.pull(large.photos, consumer, count=9, lease_ms="1h")]
        if chance < 0.3 and leases:
            client.forward(large.photos, consumer, leases[:-1] or leases, large.photos, ["shared"] * 3)
        elif chance < 0.5 and leases:
            client.forward(large.photos, consumer, leases[-1:], large.photos, ["part"] * random.choice((1, 70)))
        elif chance < 0.8 and leases:
            client.settle(large.photos, consumer, ack=leases[1:], reject=[Reject(each) for each in leases[:1]])
        elif chance < 0.92:
            client.retry_flow(large.albums, first)
        elif chance < 0.98:
            client.put_consumer(large.photos, f"c{turn}")
            consumers.append(f"c{turn}")
        else:
            client.purge_topic(large.photos)
        found, listed = progress(large, first), client.steps(large.albums, first)
        statuses = [each.status for each in listed.steps]
        assert not listed.truncated
        assert (found.total, found.succeeded, found.ended) == (len(statuses), statuses.count("acked"), listed.ended)
        assert found.dead == statuses.count("dead")


@pytest.mark.slow
def test_polls_beyond_their_share_get_a_recent_count_and_a_cancellation_does_not_wait(large, work, monkeypatch):
    first = large.client.publish(large.albums, "album", keep_outcome_ms="1h").id
    large.forward(large.albums, *large.take(large.albums), range(100))
    *others, last = large.take(large.photos, 100)
    for job in others:
        large.client.forward(large.photos, "c", [job.lease.id], large.zips, ["part"])
    monkeypatch.setattr(tallies, "LAG_MS", 3_600_000)
    assert progress(large, first).succeeded == 100
    monkeypatch.setattr(tallies, "BURST_MS", -(10**15))
    last.ack()
    work()
    assert (progress(large, first).succeeded, work()) == (100, 0)
    assert large.client.cancel_flow(large.albums, first).succeeded == 101


def with_dead_steps(album, count):
    """Returns the first job of a flow whose steps have all died."""
    first = album.client.publish(album.albums, "album", keep_outcome_ms="1h").id
    album.forward(album.albums, *album.take(album.albums), range(count))
    album.client.settle(album.photos, "c", reject=[Reject(each.lease.id) for each in album.take(album.photos, count)])
    return first


@pytest.fixture
def small_polls(monkeypatch):
    """Lets a flow of 200 steps be as large as one of 10,000, and lets no poll be late by the clock."""
    for name, value in {"SEGMENT_WORK": 20, "POLL_WORK": 500, "POLLED_MS": 3_600_000}.items():
        monkeypatch.setattr(tallies, name, value)
    monkeypatch.setattr(steps, "POLL_WAIT_MS", 3_600_000)


@pytest.mark.usefixtures("small_polls")
def test_polls_after_a_retry_share_the_work_of_the_count_and_never_show_the_old_end(large, work):
    first = with_dead_steps(large, 200)
    assert large.client.retry_flow(large.albums, first).count == 200
    for is_done in (False, True):
        polls = []
        while not polls or (not polls[-1].ended if is_done else polls[-1].dead):
            work()
            polls.append(progress(large, first))
            assert (work() < 2000, polls[-1].total, len(polls) < 50) == (True, 201, True)
        assert {each.flow_status for each in polls[:-1]} == {"running"}
        if not is_done:
            large.client.settle(large.photos, "c", ack=[each.lease.id for each in large.take(large.photos, 200)])
    assert (polls[-1].flow_status, polls[-1].succeeded) == ("succeeded", 201)


@pytest.mark.usefixtures("small_polls")
@pytest.mark.parametrize(("polled_ms", "wait_ms"), [(0, 0), (3_600_000, 1)])
def test_a_poll_that_is_seldom_or_has_a_wait_gets_a_new_count(large, monkeypatch, polled_ms, wait_ms):
    first = with_dead_steps(large, 200)
    large.client.retry_flow(large.albums, first)
    monkeypatch.setattr(tallies, "POLLED_MS", polled_ms)
    assert progress(large, first, wait_ms=wait_ms).dead == 0


@pytest.mark.usefixtures("small_polls")
def test_a_poll_whose_turn_does_not_come_ends_at_its_deadline(large, monkeypatch):
    counted, uncounted = with_dead_steps(large, 200), with_dead_steps(large, 200)
    large.client.retry_flow(large.albums, counted)
    monkeypatch.setattr(tallies, "BURST_MS", -(10**15))
    monkeypatch.setattr(steps, "RESPONSE_MS", Settings().request_timeout_ms - 50)
    found = progress(large, counted, wait_ms=1)
    assert (found.flow_status, found.dead) == ("running", 200)
    url = f"{large.urls[0]}/v1/topics/{large.albums}/messages/{uncounted}/steps/progress"
    refused = urllib3.request("GET", url, headers={"Authorization": f"Bearer {ADMIN}"}, retries=False)
    assert refused.json()["code"] == "overloaded"
    monkeypatch.undo()
    assert progress(large, uncounted).flow_status == "failed"


def test_a_flow_is_running_until_it_has_ended_and_a_cancellation_outranks_a_dead_step(album):
    first = album.begin([0, 1])
    assert (progress(album, first).flow_status, progress(album, first).status) == ("running", "waiting")
    assert msgspec.json.decode(msgspec.json.encode(progress(album, first)))["flowStatus"] == "running"
    album.client.pull(album.photos, "c")[0].reject("it is blurred")
    album.cancel(first)
    found = progress(album, first)
    assert (found.flow_status, found.status, found.dead, found.failed) == ("cancelled", "dead", 1, 3)
    with pytest.raises(NoResult, match="its status is cancelled"):
        _ = found.result
    with pytest.raises(PreconditionFailed, match="was cancelled"):
        album.client.retry_flow(album.albums, first)


def test_the_result_of_a_flow_is_that_of_its_final_job_for_a_token_that_may_read_it(album):
    first = album.begin(range(60))
    album.client.settle(album.photos, "c", ack=[each.lease.id for each in album.take(album.photos, 60)])
    album.take(album.zips)[0].ack(result=[1, 2])
    assert progress(album, first, result_type=tuple[int, int]).result == (1, 2)
    with album.as_token(f"track:{album.albums}") as web, pytest.raises(NoResult, match="role 'track'"):
        _ = web.flow_progress(album.albums, first).result


def test_a_flow_that_ends_in_several_jobs_has_no_result(album):
    first = album.client.publish(album.albums, "album", keep_outcome_ms="1h").id
    album.forward(album.albums, *album.take(album.albums), [0, 1])
    album.complete(*album.take(album.photos, 2))
    with pytest.raises(NoResult, match="ends in several jobs"):
        _ = progress(album, first).result


@pytest.mark.parametrize("is_async", [False, True])
def test_a_report_names_its_failed_rows_across_pages_and_further_stages(album, is_async):
    splitter, importer, reporter = (album.client.worker(topic, "c") for topic in album.topics)

    @splitter.handler
    def split(job):
        job.forward(album.photos, list(range(40)))
        job.set_final_job(album.zips, "report", despite_failures=True)

    @importer.handler
    def import_row(job):
        if job.message in (3, "29b"):
            raise RejectMessage(f"{job.message} is invalid")
        if isinstance(job.message, int):
            job.forward(album.photos, [f"{job.message}a", f"{job.message}b"])
        return job.message

    def report(job):
        return [(step.item_index, step.failure or step.result) for step in job.steps(str)]

    async def report_async(job):
        await asyncio.sleep(0)
        return [(step.item_index, step.failure or step.result) async for step in job.steps_async(str)]

    reporter.handler(report_async if is_async else report)
    first = album.client.publish(album.albums, "album", keep_outcome_ms="1h").id
    found = drain_flow(album.client, album.albums, first, splitter, importer, reporter)
    rows = [[row, f"{row}{part}"] for row in range(40) for part in "ab"]
    rows[59], rows[6:8] = [29, "29b is invalid"], [[3, "3 is invalid"]]
    assert (found.flow_status, found.dead, found.result) == ("succeeded", 2, rows)


@pytest.mark.slow
def test_ten_thousand_steps_are_forwarded_atomically_and_once_and_can_be_cancelled(large):
    first = large.client.publish(large.albums, "album", keep_outcome_ms="1h").id
    [job], rows = large.take(large.albums), [{"row": number, "text": "x" * 200} for number in range(10_000)]
    with pytest.raises(BadRequest, match="exclude each other"):
        large.forward(large.albums, job, [*rows[1:], NewMessage("last", partition=0, partition_key="both")])
    assert large.counts(first) == [(1, 0, 0)]
    stored, again = (large.forward(large.albums, job, rows, final_job=(large.zips, "zip")) for _ in range(2))
    assert (
        [each.id for each in stored]
        == [each.id for each in again]
        == large.client.job(large.albums, first).forwarded.ids
    )
    assert large.client.job(large.photos, stored[7777].id).message == rows[7777]
    large.cancel(first)
    assert large.counts(first) == [(1, 1, 0), (10_000, 0, 10_000), (1, 0, 1)]


def test_a_job_for_a_test_has_failed_steps_too():
    job = make_job("report", step_results=[7, RejectMessage("it is invalid"), KeyError("email")])
    assert [(step.item_index, step.failure) for step in job.steps(int)] == [
        (0, None),
        (1, "it is invalid"),
        (2, "KeyError: 'email'"),
    ]
    with pytest.raises(JobFailed, match="it is invalid"):
        job.step_results()


@pytest.mark.slow
def test_one_call_retries_all_dead_steps_of_its_flow_and_no_others(large):
    other, client = large.begin([0], despite_failures=True), large.client
    large.take(large.photos)[0].reject("it is another flow's")
    large.complete(*large.take(large.zips))
    first = large.begin([0, 1], despite_failures=True)
    for part in large.take(large.photos, 2):
        large.forward(large.photos, part, range(225))
    for _ in range(5):
        client.settle(large.photos, "c", reject=[Reject(each.lease.id) for each in large.take(large.photos, 90)])
    large.take(large.zips)[0].reject("a step has failed")
    found = progress(large, first, wait_ms="20s")
    assert (found.flow_status, found.dead) == ("failed", 451)
    listed = large.get(f"{large.albums}/consumers/c/jobs?status=acked&flows=true")["jobs"]
    assert [(each["flow"]["flowStatus"], each["flow"]["dead"]) for each in listed] == [
        ("failed", 451),
        ("succeeded", 1),
    ]
    with large.as_token(f"manage:{large.albums}") as manager, pytest.raises(Forbidden):
        manager.retry_flow(large.albums, first)

    retried = client.retry_flow(large.albums, first)
    assert (retried.count, retried.failed) == (451, [])
    assert client.retry_flow(large.albums, first).count == 0
    assert [(each.flow_status, each.dead) for each in (progress(large, first), progress(large, other))] == [
        ("running", 0),
        ("succeeded", 1),
    ]
