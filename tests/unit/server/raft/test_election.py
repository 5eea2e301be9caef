"""When a node may campaign (P6)."""

from collections.abc import Callable
from random import Random

import pytest

from falconq_cluster.server.raft.elections.timer import LATE_GRACE_MS, LATE_MS, LOST_LEADER_MS, Election, ElectionTimes


class Hand:
    """An election timer on a clock that moves by hand."""

    def __init__(self, seed: int = 1) -> None:
        self.now_ms = 1000
        times = ElectionTimes(timeout_min_ms=300, timeout_max_ms=600)
        self.election = Election(times, now_ms=lambda: self.now_ms, rng=Random(seed))


@pytest.fixture
def hand() -> Hand:
    return Hand()


@pytest.mark.parametrize("ends", [Election.won, Election.leader_heard])
def test_each_campaign_in_a_row_lasts_longer_until_there_is_a_leader(hand: Hand, ends: Callable[[Election], None]):
    def longer_ms() -> int:
        hand.election.ask(term=2)
        usual_ms = hand.election.deadline_ms
        hand.election.round_is_over()
        return hand.election.deadline_ms - usual_ms

    assert [longer_ms() for _ in range(7)] == [0, 300, 600, 900, 1200, 1500, 1500]
    ends(hand.election)
    assert longer_ms() == 0


def test_the_timeout_is_random_between_its_limits():
    waits = {Hand(seed).election.deadline_ms - 1000 for seed in range(200)}
    assert min(waits) < 320
    assert max(waits) > 580
    assert all(300 <= wait <= 600 for wait in waits)


def test_a_leader_that_is_heard_puts_the_timeout_off(hand: Hand):
    for _ in range(20):
        hand.now_ms += 250
        hand.election.leader_heard()
        assert not hand.election.is_due()
    hand.now_ms = hand.election.deadline_ms
    assert hand.election.is_due()


def test_a_timer_that_fires_late_lets_waiting_frames_be_read_first(hand: Hand):
    hand.now_ms = hand.election.deadline_ms + LATE_MS + 1
    assert not hand.election.is_due()
    hand.now_ms += LATE_GRACE_MS - 1
    assert not hand.election.is_due()
    hand.now_ms += 1
    assert hand.election.is_due()


@pytest.mark.parametrize("period_ms", [105, 110, 150, 200, 250, 300])
def test_a_loop_that_always_comes_round_late_campaigns_all_the_same(period_ms: int):
    for seed in range(100):
        hand = Hand(seed)
        was_due = []
        while hand.now_ms < 4000:
            hand.now_ms += period_ms
            was_due.append(hand.election.is_due())
        assert any(was_due)


def test_the_sockets_get_their_moment_again_after_the_leader_was_heard(hand: Hand):
    hand.now_ms = hand.election.deadline_ms + LATE_MS + 1
    assert not hand.election.is_due()
    hand.election.leader_heard()
    hand.now_ms = hand.election.deadline_ms + LATE_MS + 1
    assert not hand.election.is_due()
    hand.now_ms += 10 * LATE_MS
    assert hand.election.is_due()


def test_a_lost_connection_that_changes_no_timer_gives_no_second_moment(hand: Hand):
    hand.now_ms = hand.election.deadline_ms + LATE_MS + 1
    assert not hand.election.is_due()
    hand.now_ms += 10 * LATE_MS
    hand.election.leader_lost()
    assert hand.election.is_due()


def test_a_lost_connection_to_the_leader_brings_the_campaign_within_a_moment():
    waits = set()
    for seed in range(200):
        hand = Hand(seed)
        hand.election.leader_heard()
        hand.election.leader_lost()
        assert not hand.election.hears_live_leader()
        waits.add(hand.election.deadline_ms - hand.now_ms)
    assert all(LOST_LEADER_MS[0] <= wait <= LOST_LEADER_MS[1] for wait in waits)
    assert len(waits) > 30


def test_a_lost_connection_puts_no_campaign_off(hand: Hand):
    hand.now_ms = hand.election.deadline_ms - 5
    hand.election.leader_lost()
    assert hand.election.deadline_ms - hand.now_ms == 5


def test_a_leader_counts_as_live_for_the_minimum_timeout(hand: Hand):
    assert not hand.election.hears_live_leader()
    hand.election.leader_heard()
    hand.now_ms += 299
    assert hand.election.hears_live_leader()
    hand.now_ms += 1
    assert not hand.election.hears_live_leader()


def test_grants_count_once_a_voter_and_only_in_their_round_and_term(hand: Hand):
    first = hand.election.ask(term=5)
    assert hand.election.grant_received(voter="n2", round_number=first, term=5) == 1
    assert hand.election.grant_received(voter="n2", round_number=first, term=5) == 1
    assert hand.election.grant_received(voter="n3", round_number=first, term=6) == 0
    second = hand.election.ask(term=5)
    assert hand.election.grant_received(voter="n3", round_number=first, term=5) == 0
    assert hand.election.grant_received(voter="n3", round_number=second, term=5) == 1
    hand.election.round_is_over()
    assert hand.election.grant_received(voter="n2", round_number=second, term=5) == 0
