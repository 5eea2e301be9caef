"""The steps and the final job of a flow, through seeks, retries, cancellations and deletions."""

import pytest

from falconq_cluster.client import NewMessage, NoResult
from falconq_cluster.client.errors import BadRequest, Forbidden, MessageNotFound, PreconditionFailed
from falconq_cluster.testing import drain_flow
from tests.cluster.support.waiting import wait_for
from tests.unit.jobs.album import LEASE_MS, is_forgotten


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


def test_a_seek_replaces_the_failure_of_a_large_flow_at_once(album):
    client = album.client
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


def test_a_final_job_that_goes_on_without_a_failed_step_stands_for_it(album):
    first = album.begin(["part"])
    album.forward(
        album.photos, *album.take(album.photos), ["good", "bad"], final_job=(album.zips, "inner"), despite_failures=True
    )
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


def test_a_forward_beyond_the_limit_or_with_a_delayed_final_job_is_refused_whole(album):
    first = album.begin(range(400))
    jobs = album.take(album.photos, 2)
    album.forward(album.photos, jobs[0], range(400))
    with pytest.raises(PreconditionFailed, match="would wait for 1001 steps, and flow_steps_max is 1000"):
        album.forward(album.photos, jobs[1], range(201))
    album.forward(album.photos, jobs[1], range(200))
    assert album.counts(first)[1] == (1000, 2, 0)
    with pytest.raises(PreconditionFailed, match=f"is a step of job {first}"):
        album.client.cancel_flow(album.photos, jobs[0].id)
    album.client.publish(album.albums, "not kept")
    [job] = album.take(album.albums)
    with pytest.raises(BadRequest, match="no delay"):
        album.forward(album.albums, job, [0], final_job=(album.zips, NewMessage("zip", delay_ms=5)))
    assert album.client.job(album.albums, job.id).status == "running"


def test_a_web_front_follows_and_cancels_only_its_customers_jobs_and_can_delete_nothing(album):
    first = album.begin([0, 1], key="acme")
    with album.as_token(f"track:{album.albums}") as web, album.as_token(f"publish:{album.albums}") as publisher:
        for look_up in (web.job, web.flow_progress, web.steps, web.cancel_flow, album.client.job):
            with pytest.raises(MessageNotFound):
                look_up(album.albums, first, partition_key="globex")
        assert web.job(album.albums, first, partition_key="acme").status == "acked"
        assert not web.job(album.albums, first, partition_key="acme").has_message
        stages = web.flow_progress(album.albums, first, partition_key="acme").stages
        assert [(each.topic, each.total) for each in stages] == [(album.albums, 1), (None, 2), (None, 1)]
        for refused in (
            lambda: publisher.job(album.albums, first),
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
