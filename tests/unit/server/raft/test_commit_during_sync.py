"""Entries of an earlier sync are committed and applied while a slow sync runs, and no others (P2)."""

from falconq_cluster.server.raft import frames as f
from falconq_cluster.server.raft.driver import SLOW_SYNC_MS
from tests.unit.server.raft.cluster_helpers import BASE, Bench, entries

FIRST, TERM = BASE[0] + 1, BASE[1] + 1


def hold_slow_disk(bench: Bench) -> None:
    bench.driver.core.disk_health.last_sync_ms = SLOW_SYNC_MS
    bench.disk.is_held = True


def publish(bench: Bench) -> int:
    bench.broker.publish("x")
    bench.driver.request_step()
    bench.settle()
    return bench.last_index


def test_a_leader_applies_what_it_has_synced_while_it_syncs_more(bench: Bench):
    bench.lead()
    synced = publish(bench)
    hold_slow_disk(bench)
    unsynced = publish(bench)
    bench.ack("n2", unsynced)
    bench.ack("n3", unsynced)
    assert bench.applied_index == bench.library.commit_index == synced
    bench.disk.is_held = False
    bench.settle()
    assert bench.applied_index == unsynced


def test_a_new_leader_commits_no_entry_of_an_earlier_term_while_it_syncs_its_no_op(bench: Bench):
    bench.append(entries(FIRST, FIRST, TERM), term=TERM)
    term = bench.become_candidate()
    hold_slow_disk(bench)
    bench.receive("n2", f.Vote(term))
    bench.ack("n2", FIRST + 1)
    assert (bench.library.leads, bench.library.commit_index) == (True, BASE[0])
    bench.disk.is_held = False
    bench.settle()
    assert bench.applied_index == FIRST + 1


def test_a_follower_applies_what_it_has_synced_while_it_syncs_more(bench: Bench):
    bench.append(entries(FIRST, FIRST, TERM), term=TERM)
    hold_slow_disk(bench)
    bench.append(entries(FIRST + 1, FIRST + 1, TERM), term=TERM, previous=(FIRST, TERM))
    bench.append([], term=TERM, previous=(FIRST + 1, TERM), commit=FIRST + 1)
    assert bench.applied_index == FIRST
    bench.disk.is_held = False
    bench.settle()
    assert bench.applied_index == FIRST + 1


def test_a_follower_applies_no_entry_during_a_sync_that_this_leader_has_not_verified(bench: Bench):
    bench.append(entries(FIRST, FIRST + 1, TERM), term=TERM)
    hold_slow_disk(bench)
    bench.append([], term=TERM + 1, leader="n3", previous=(FIRST, TERM))
    bench.append([], term=TERM + 1, leader="n3", previous=(FIRST + 1, TERM + 1), commit=FIRST + 1)
    assert bench.applied_index == FIRST


def test_a_follower_takes_no_commit_index_during_a_sync_from_a_leader_that_is_new_to_it(bench: Bench):
    bench.append(entries(FIRST, FIRST, TERM), term=TERM)
    hold_slow_disk(bench)
    bench.append(entries(FIRST + 1, FIRST + 1, TERM), term=TERM, previous=(FIRST, TERM))
    bench.append(entries(FIRST, FIRST, TERM + 1), term=TERM + 1, leader="n3", commit=FIRST)
    assert bench.applied_index == BASE[0]


def test_a_leader_with_a_fast_disk_commits_after_the_sync(bench: Bench):
    bench.lead()
    synced = publish(bench)
    bench.disk.is_held = True
    publish(bench)
    bench.ack("n2", synced)
    assert bench.applied_index == synced - 1
    bench.disk.is_held = False
    bench.settle()
    assert bench.applied_index == synced


def test_a_leader_that_loses_power_during_a_sync_still_has_all_that_it_applied(bench: Bench):
    bench.lead()
    synced = publish(bench)
    hold_slow_disk(bench)
    unsynced = publish(bench)
    bench.ack("n2", unsynced)
    bench.ack("n3", unsynced)
    assert bench.applied_index == synced
    bench.restart(is_power_loss=True)
    assert bench.applied_index <= bench.last_index == synced
