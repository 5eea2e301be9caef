"""When a node suspects its disk (P7)."""

import pytest

from falconq_cluster.server.raft.disk_worker import DiskHealth

SLOW_MS = 300


class Hand:
    """A disk's health on a clock that moves by hand."""

    def __init__(self) -> None:
        self.now_ms = 1000
        self.health = DiskHealth(slow_ms=SLOW_MS, stall_ms=800, now_ms=lambda: self.now_ms)

    def sync(self, ms: int) -> int:
        """A sync whose end is noticed only when the loop hears of it."""
        self.health.sync_started([lambda: None])
        self.now_ms += ms
        return self.health.sync_finished()


@pytest.fixture
def hand() -> Hand:
    return Hand()


def test_a_sync_that_lasts_too_long_makes_the_disk_suspect_until_one_is_not_slow(hand: Hand):
    hand.health.sync_started([lambda: None])
    hand.now_ms += 799
    assert not hand.health.is_stalled()
    assert not hand.health.is_suspect
    hand.now_ms += 1
    assert hand.health.is_stalled()
    assert hand.health.is_suspect
    assert hand.health.sync_finished() == 800
    hand.sync(SLOW_MS)
    assert not hand.health.is_stalled()
    assert hand.health.is_suspect
    hand.sync(SLOW_MS - 1)
    assert not hand.health.is_suspect


def test_slow_syncs_make_the_disk_suspect_only_if_they_come_in_a_row(hand: Hand):
    for ms in [799, SLOW_MS - 1] * 3 + [700]:
        hand.sync(ms)
        assert not hand.health.is_suspect
    hand.health.sync_started([lambda: None])
    hand.now_ms += SLOW_MS - 1
    assert not hand.health.is_suspect
    hand.now_ms += 1
    assert hand.health.is_suspect


def test_a_stall_that_nobody_looked_at_is_seen_when_the_sync_ends(hand: Hand):
    hand.sync(5000)
    assert hand.health.is_suspect


def test_a_disk_is_not_blamed_for_a_loop_that_hears_late_that_it_was_done(hand: Hand):
    hand.sync(800)
    for _ in range(3):
        (step,) = hand.health.sync_started([lambda: None])
        hand.now_ms += SLOW_MS - 1
        step()
        hand.now_ms += 5000
        assert hand.health.waited_ms() == SLOW_MS - 1
        assert hand.health.sync_finished() == SLOW_MS - 1
        assert not hand.health.is_suspect


def test_the_steps_of_a_sync_run_in_their_order_and_are_timed_at_the_last(hand: Hand):
    ran: list[str] = []
    for step in hand.health.sync_started([lambda: ran.append("write"), lambda: ran.append("sync")]):
        assert not hand.health.is_stalled()
        hand.now_ms += 500
        step()
    assert ran == ["write", "sync"]
    assert hand.health.is_stalled()
    assert hand.health.sync_finished() == 1000
