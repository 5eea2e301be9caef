"""The features that wait for a previous job, when that job has steps."""

import pytest

from tests.cluster.support.waiting import wait_for


def schedule_of(album):
    return album.client.schedule(album.albums, "sync")


def wait_for_a_skipped_run(album):
    before = schedule_of(album).runs["skipped"]
    wait_for("a run is skipped", lambda: schedule_of(album).runs["skipped"] > before)
    assert schedule_of(album).runs["published"] == 1


@pytest.mark.slow
def test_a_schedule_skips_its_runs_until_the_steps_and_the_final_job_of_the_last_one_have_ended(album):
    client = album.client
    client.put_schedule(album.albums, "sync", "all", every_ms="1s", skip_if_unsettled=True, keep_outcome_ms="1h")
    album.forward(
        album.albums, *album.take(album.albums), range(100), final_job=(album.zips, "report"), despite_failures=True
    )
    early, *others, late = sorted(album.take(album.photos, 100), key=lambda job: job.message)
    early.reject("it is blurred")
    for job in others:  # So many forwards take the leader more than one iteration.
        album.forward(album.photos, job, ["part"])
    album.complete(*album.take(album.photos, len(others)))
    wait_for_a_skipped_run(album)
    assert album.get(f"{album.albums}/schedules/sync")["waitsFor"]["reason"] == "steps"

    album.complete(late)
    [final] = album.take(album.zips)
    wait_for_a_skipped_run(album)
    client.retry_jobs(album.photos, "c", [early.id])
    album.complete(final)
    wait_for_a_skipped_run(album)
    album.complete(*album.take(album.photos))
    assert [job.message for job in album.take(album.albums)] == ["all"]


@pytest.mark.parametrize(("of_topic", "of_consumer"), [({}, {"ordering": "key"}), ({"maxInFlightPerKey": 1}, {})])
def test_a_key_and_a_wait_end_with_the_first_job_of_a_flow(album, of_topic, of_consumer):
    client, options = album.client, {"partition_key": "acme", "unique_key": "sync", "keep_outcome_ms": "1h"}
    client.put_topic(album.albums, {"fairness": "key", **of_topic})
    client.put_consumer(album.albums, "c", of_consumer)
    first = client.publish(album.albums, "first", **options).id
    [job] = album.take(album.albums)
    assert client.publish(album.albums, "second", **options).id != first
    assert client.pull(album.albums, "c") == []
    album.forward(album.albums, job, [0])
    assert not client.wait(album.albums, first).has_result
    assert [each.message for each in album.take(album.albums)] == ["second"]
    assert client.flow_progress(album.albums, first).flow_status == "running"


@pytest.mark.slow
def test_a_schedule_skips_its_runs_while_a_dead_run_is_being_retried(album):
    client = album.client
    client.put_schedule(album.albums, "sync", "all", every_ms="1s", skip_if_unsettled=True, keep_outcome_ms="1h")
    [job] = album.take(album.albums)
    client.pause_schedule(album.albums, "sync")
    job.reject("it is broken")
    client.retry_jobs(album.albums, "c", [job.id])
    client.resume_schedule(album.albums, "sync")
    wait_for_a_skipped_run(album)
