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
    album.forward(album.albums, *album.take(album.albums), range(100), final_job=(album.zips, "report"))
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
