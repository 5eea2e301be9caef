"""A job that forwards itself needs constant room, and its flow can still be counted and cancelled."""

import pytest

from tests.cluster.support.waiting import wait_for


def go_round(album, count):
    for _ in range(count):
        album.forward(album.photos, *album.take(album.photos), ["poll"])


def go_round_with_a_failure(album, count):
    for _ in range(count):
        [job] = album.take(album.photos)
        final = album.photos, "poll"
        album.client.forward(album.photos, "c", [job.lease.id], album.zips, [0], final_job=final, despite_failures=True)
        album.take(album.zips)[0].reject("it is broken")


def listed_count(album, first):
    return len(album.client.steps(album.photos, first).steps)


@pytest.mark.slow
def test_a_circle_forgets_its_earlier_rounds_but_not_their_number(album):
    first = album.client.publish(album.photos, "poll", keep_outcome_ms=100).id
    for rounds in range(100, 301, 100):
        go_round(album, 100)
        found = album.client.flow_progress(album.photos, first)
        assert (found.flow_status, found.total, found.succeeded) == ("running", rounds + 1, rounds)

    def is_small():
        go_round(album, 1)
        return album.client.topic(album.photos).outcome_bytes < 6000

    wait_for("the earlier rounds are forgotten", is_small)
    assert album.client.cancel_flow(album.photos, first).flow_status == "cancelled"


@pytest.mark.slow
def test_a_circle_of_final_jobs_forgets_the_failures_that_they_have_handled(album):
    first = album.client.publish(album.photos, "poll", keep_outcome_ms=100).id
    go_round_with_a_failure(album, 20)
    found = album.client.flow_progress(album.photos, first)
    assert (found.flow_status, found.total, found.failed) == ("running", 41, 20)
    assert listed_count(album, first) < 30


@pytest.mark.slow
def test_a_short_chain_keeps_all_its_steps_however_long_it_lasts(album):
    first = album.client.publish(album.photos, "poll", keep_outcome_ms=100).id
    go_round(album, 7)
    other = album.client.publish(album.albums, "other", keep_outcome_ms=500).id
    album.take(album.albums)[0].ack()
    wait_for("a later job is forgotten", lambda: "code" in album.get(f"{album.albums}/messages/{other}"))
    assert listed_count(album, first) == 8


def test_the_limit_on_steps_holds_for_each_final_job_and_not_for_the_whole_night(album):
    first = album.client.publish(album.albums, "night", keep_outcome_ms="1h").id
    album.client.forward(album.albums, "c", [album.take(album.albums)[0].lease.id], album.albums, [1, 2, 3])
    for document in album.take(album.albums, 3):
        album.forward(album.albums, document, range(600), final_job=(album.zips, "zip"))
    assert album.client.flow_progress(album.albums, first).total == 1 + 3 * 602
