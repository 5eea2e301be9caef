"""The rule for room, with a limit of 160 and a reserve of 80."""

import pytest
from msgspec.structs import replace

from falconq_cluster.server.machine.room.rule import NEW_WORK, Claim, Usage, count_that_fits, fits, leases_that_fit

pytestmark = pytest.mark.rule("P29")
MOST = 160
ACCEPTED, FORWARD = Claim(50), Claim(50, "source")


def filled_by(claim, *, backlog=None, remains=0):
    """Returns how much is used once writes of one unit are refused. Without a `backlog`, they go to one topic."""
    used = remains
    while fits(Usage(MOST, used, used - remains if backlog is None else backlog, remains), 1, claim):
        used += 1
    return used


def test_new_work_stops_at_the_limit_and_accepted_work_in_the_middle_of_the_reserve():
    assert (filled_by(NEW_WORK), filled_by(ACCEPTED)) == (160, 200)


def test_the_rest_of_the_reserve_is_for_a_topic_that_is_nearly_empty():
    assert (filled_by(ACCEPTED, backlog=11), filled_by(ACCEPTED, backlog=10)) == (200, 240)
    assert filled_by(NEW_WORK, backlog=0) == 160


def test_a_write_that_its_own_topic_waits_for_may_use_the_rest_too():
    circular = Claim(50, "source", is_circular=True)
    assert filled_by(circular) == filled_by(circular.under(covers_source=False)) == 240


@pytest.mark.parametrize(("above_mark", "added", "passes"), [(0, 10_000, True), (39, 1, True), (40, 1, False)])
def test_such_a_write_may_add_half_a_reserve_to_the_mark_however_high_that_is(above_mark, added, passes):
    usage = Usage(MOST, 1000, 1000, above_mark=above_mark)
    assert fits(usage, added, Claim(50, "source", is_circular=True)) == passes
    assert not fits(usage, added, FORWARD)
    assert not fits(usage, 41, Claim(50, "source", is_circular=True), count=2)


def test_one_accepted_write_of_any_size_passes_while_the_reserve_is_unused():
    assert fits(Usage(MOST, 160, 160), 10_000, ACCEPTED)
    assert not fits(Usage(MOST, 161, 161), 10_000, ACCEPTED)


@pytest.mark.parametrize("claim", [NEW_WORK, FORWARD])
def test_a_write_that_adds_no_more_than_it_frees_passes_far_beyond_the_limit(claim):
    assert fits(Usage(MOST, 640, 640), 5, claim, freed=5)
    assert not fits(Usage(MOST, 640, 640), 6, claim, freed=5)


def test_the_credit_of_a_forward_ends_at_four_times_the_limit():
    assert [fits(Usage(MOST, used, used), 5, FORWARD, freed=5) for used in (645, 646)] == [True, False]


def test_what_ended_jobs_have_left_holds_up_the_jobs_under_the_same_limit_only_at_four_times_that_limit():
    assert filled_by(FORWARD, remains=640) == 640 + 200
    assert filled_by(FORWARD, remains=641) == 641
    assert not fits(Usage(MOST, 651, 10, 641), 5, FORWARD, freed=5)
    assert filled_by(ACCEPTED, remains=300) == 300


def test_what_ended_jobs_have_left_never_holds_up_a_forward_that_a_final_job_awaits():
    assert filled_by(replace(ACCEPTED, is_awaited=True), remains=6400) == 6400 + 200


def test_a_claim_frees_nothing_under_a_limit_that_does_not_cover_its_source():
    claim = ACCEPTED.freeing("source", 1, 100)
    assert (claim.under(covers_source=True), claim.under(covers_source=False)) == (claim, ACCEPTED)


def test_the_smallest_limit_on_a_count_has_a_reserve_too():
    assert (count_that_fits(1, 1, NEW_WORK), count_that_fits(1, 1, ACCEPTED)) == (0, 1)
    assert count_that_fits(MOST, MOST, ACCEPTED) == 40


def test_a_consumer_that_can_free_room_gets_one_lease_when_waiting_jobs_hold_all_others():
    assert leases_that_fit(MOST, 200, ACCEPTED, own_count=0) == 1
    assert leases_that_fit(MOST, 200, ACCEPTED, own_count=1) == 0
    assert leases_that_fit(MOST, 160, NEW_WORK, own_count=0) == 0
