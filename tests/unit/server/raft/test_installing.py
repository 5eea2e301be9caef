"""Getting a snapshot in: S4 to S7, S22 and P8."""

import pytest

from falconq_cluster.server.node.monitoring.history import History
from falconq_cluster.server.raft import frames as f
from falconq_cluster.server.raft import replication
from falconq_cluster.server.raft.disk_worker import HUNG_STALLS
from falconq_cluster.server.raft.frames import SnapshotOffer
from falconq_cluster.server.raft.journal.journal import Journal
from falconq_cluster.server.raft.snapshots.install import SECOND_OPINION_MS, SnapshotInstall
from tests.unit.server.broker.manual_clock import ManualClock
from tests.unit.server.raft.cluster_helpers import BASE, Bench, entries
from tests.unit.server.raft.quiet_cluster import QuietCluster
from tests.unit.server.raft.snapshot_source import SNAPSHOT, Source

Reopen = pytest.MonkeyPatch


def test_a_snapshot_replaces_store_and_journal_and_the_log_goes_on_behind_it(bench: Bench):
    source = Source(bench)
    source.offer()
    assert bench.node.raft.readiness() == ["a snapshot is being installed"]
    source.serve()
    assert bench.applied_index == BASE[0]
    source.confirm()
    assert bench.applied_index == SNAPSHOT[0]
    assert bench.node.machine.digest == source.machine.digest
    assert (bench.node.journal.first_index, bench.last_index) == (SNAPSHOT[0], SNAPSHOT[0])
    assert bench.broker.jumps == 1
    assert bench.take(f.SnapshotInstalled, "n2") == [f.SnapshotInstalled(3, SNAPSHOT[0])]
    bench.append(entries(21, 22, 3), term=3, previous=SNAPSHOT, commit=22)
    assert bench.applied_index == 22


def test_an_installed_snapshot_is_there_after_a_power_loss_with_term_and_vote(bench: Bench):
    source = Source(bench)
    source.offer()
    source.serve()
    source.confirm()
    bench.restart(is_power_loss=True)
    assert (bench.applied_index, bench.last_index, bench.library.term) == (SNAPSHOT[0], SNAPSHOT[0], 3)
    assert set(bench.files.stores) >= {"/data/store/1"}
    assert bench.node.store is bench.files.stores["/data/store/1"]


def test_a_power_loss_during_the_pull_leaves_the_old_store(bench: Bench):
    source = Source(bench)
    source.offer()
    source.serve()
    bench.restart(is_power_loss=True)
    assert bench.applied_index == BASE[0]


def test_the_snapshot_is_announced_after_it_is_on_disk(bench: Bench):
    source = Source(bench)
    source.offer()
    source.serve()
    bench.disk.is_held = True
    source.confirm()
    assert bench.applied_index == BASE[0]
    assert not bench.take(f.SnapshotInstalled)
    bench.disk.is_held = False
    bench.settle()
    assert bench.take(f.SnapshotInstalled)


def test_a_follower_that_hangs_while_it_switches_stores_stops_answering_its_leader(bench: Bench):
    source = Source(bench)
    source.offer()
    source.serve()
    bench.disk.is_held = True
    source.confirm()
    bench.receive("n2", f.Keepalive(3, 1, 0, 0))
    bench.advance(HUNG_STALLS * bench.times.sync_stall_ms, grain_ms=100)
    bench.receive("n2", f.Keepalive(3, 2, 0, 0))
    assert [(reply.term, reply.round) for reply in bench.take(f.KeepaliveReply)] == [(3, 1)]
    bench.disk.is_held = False
    bench.settle()
    bench.receive("n2", f.Keepalive(3, 3, 0, 0))
    assert [(each.term, each.round) for each in bench.take(f.KeepaliveReply)] == [(3, 3)]
    assert bench.applied_index == SNAPSHOT[0]


def snapshot_below_the_journals_end(bench: Bench) -> int:
    """The journal has acknowledged entries behind the snapshot's last one, not committed yet."""
    bench.append(entries(3, 25, 3), term=3)
    source = Source(bench)
    source.offer()
    source.serve()
    source.confirm()
    assert bench.applied_index == SNAPSHOT[0]
    return bench.last_index


def test_the_leader_is_told_after_the_journal_behind_the_snapshot_is_on_disk(bench: Bench):
    source = Source(bench)
    source.offer()
    source.serve()
    bench.background.is_held = True

    def hold_the_disk() -> None:
        bench.disk.is_held = True

    bench.broker.when_jumped = hold_the_disk
    source.confirm()
    assert bench.applied_index == SNAPSHOT[0]
    assert not bench.take(f.SnapshotInstalled)
    bench.disk.is_held = False
    bench.settle()
    assert bench.take(f.SnapshotInstalled, "n2")


def test_a_snapshot_is_flushed_before_it_is_put_in_place(bench: Bench):
    source = Source(bench)
    source.offer()
    bench.background.is_held = True
    source.serve()
    bench.advance(SECOND_OPINION_MS + 10)
    assert bench.applied_index == BASE[0]
    assert not bench.take(f.HashQuery)


@pytest.mark.rule("S22")
def test_the_journals_tail_is_kept_when_it_holds_the_snapshots_last_entry(bench: Bench):
    assert snapshot_below_the_journals_end(bench) == 25
    assert bench.node.journal.first_index == SNAPSHOT[0]


@pytest.mark.rule("S22")
def test_clearing_the_journal_for_a_snapshot_would_erase_acknowledged_entries(bench: Bench, monkeypatch: Reopen):
    monkeypatch.setattr(Journal, "cut_front", lambda journal, index: journal.restart_at(index, SNAPSHOT[1]))
    assert snapshot_below_the_journals_end(bench) == SNAPSHOT[0]


AHEAD = [*entries(3, 20, 3), *entries(21, 30, 4)]
"""What the next leader has: all that the snapshot holds, and more."""


def late_snapshot(bench: Bench) -> list[int]:
    """A snapshot is whole when the next leader's entries are committed and applied; the indexes that were applied."""
    source = Source(bench)
    source.offer()
    source.serve()
    bench.append(AHEAD, term=4, leader="n3", commit=25)
    assert bench.take(f.AppendReply)[-1].next_index == 31
    source.confirm()
    bench.advance(SECOND_OPINION_MS + 10)
    return [applied.index for applied in bench.broker.applied_entries]


@pytest.mark.rule("S22", "P8")
def test_a_late_snapshot_of_an_old_leader_takes_nothing_back(bench: Bench):
    assert late_snapshot(bench) == list(range(3, 26))
    assert bench.last_index == 30
    assert not bench.take(f.SnapshotInstalled)
    assert not bench.driver.installing.is_installing
    assert bench.files.read_file("/data/store/CURRENT") is None


def test_a_snapshot_of_an_earlier_term_is_not_installed_although_it_is_newer(bench: Bench):
    source = Source(bench)
    source.offer()
    source.serve()
    bench.append(AHEAD, term=4, leader="n3")
    source.confirm()
    assert (bench.applied_index, bench.last_index) == (BASE[0], 30)


def test_a_journal_that_holds_another_entry_at_the_snapshots_index_begins_anew_there(bench: Bench):
    bench.append(entries(3, 25, 2), term=2)
    source = Source(bench)
    source.offer()
    source.serve()
    source.confirm()
    assert (bench.node.journal.first_index, bench.last_index) == (SNAPSHOT[0], SNAPSHOT[0])
    assert bench.node.journal.last_term == SNAPSHOT[1]


def test_nobody_campaigns_while_it_installs_a_snapshot(bench: Bench):
    Source(bench).offer()
    bench.advance(3000)
    assert not bench.take(f.PreVote)


@pytest.mark.rule("P8")
def test_without_the_check_a_late_snapshot_takes_back_what_was_applied(bench: Bench, monkeypatch: Reopen):
    monkeypatch.setattr(SnapshotInstall, "may_install", lambda *_args: True)
    assert late_snapshot(bench) == [*range(3, 26), *range(21, 26)]


@pytest.mark.parametrize("commit", [20, 24])
def test_a_snapshot_that_is_not_above_the_applied_index_is_not_installed(bench: Bench, commit: int):
    source = Source(bench)
    source.offer()
    source.serve()
    bench.append(entries(3, 24, 3), term=3, commit=commit)
    source.confirm()
    assert (bench.applied_index, bench.last_index) == (commit, 24)
    assert bench.broker.jumps == 0


def test_a_snapshot_is_installed_under_the_leader_that_offered_it_alone(bench: Bench):
    """A term has one leader, so the term alone would do; whoever else is followed in it is a defect to be seen here."""
    source = Source(bench)
    source.offer()
    source.serve()
    assert bench.driver.installing.puller.pull is not None
    assert bench.driver.installing.may_install(bench.driver.installing.puller.pull)
    bench.library.follow("n3")
    assert not bench.driver.installing.may_install(bench.driver.installing.puller.pull)


def test_entries_that_come_while_the_switch_is_written_are_taken_behind_it(bench: Bench):
    source = Source(bench)
    source.offer()
    source.serve()
    bench.disk.is_held = True
    source.confirm()
    bench.append(AHEAD, term=4, leader="n3", commit=25)
    bench.disk.is_held = False
    bench.settle()
    assert (bench.applied_index, bench.last_index) == (25, 30)


@pytest.mark.rule("S22")
def test_another_offer_while_the_switch_is_written_changes_nothing_about_it(bench: Bench):
    source = Source(bench)
    source.offer()
    source.serve()
    bench.disk.is_mute = True
    source.confirm()
    bench.receive("n3", SnapshotOffer(4, 30))
    bench.disk.is_mute = False
    bench.settle()
    assert bench.applied_index == SNAPSHOT[0]
    bench.restart(is_power_loss=True)
    assert bench.applied_index == SNAPSHOT[0]
    assert bench.node.machine.digest == source.machine.digest


def test_an_offer_of_an_older_term_is_ignored(bench: Bench):
    bench.append([], term=5, leader="n3")
    Source(bench).offer(term=3)
    assert not bench.take(f.SnapshotFetch)


@pytest.mark.rule("S7")
def test_a_damaged_chunk_ends_the_pull_and_nothing_of_it_is_installed(bench: Bench):
    source = Source(bench)
    source.offer()
    (asked,) = bench.take(f.SnapshotFetch, "n2")
    bench.receive("n2", f.SnapshotChunk(asked.transfer_id, 0, 20, 3, [(b"k", b"v")], True, b"wrong"))
    assert bench.events("snapshot_given_up")
    assert not bench.driver.installing.is_installing
    source.offer()
    source.serve()
    source.confirm()
    assert bench.applied_index == SNAPSHOT[0]


# In a cluster.


def test_a_follower_that_is_behind_the_log_comes_back_by_snapshot_while_writes_go_on():
    with QuietCluster.formed(flush_entries=5, journal_keep_entries=0) as cluster:
        host = cluster.followers[0]
        cluster.run_.cluster.crash(host, restart=False)
        cluster.publish_many(60)
        cluster.run_.cluster.start(host)
        cluster.publish_many(10)
        cluster.until_equal()
        assert cluster.node(host.name).node.driver.core.counters.snapshots_installed == 1
        machines = [cluster.node(name).node.machine for name in cluster.hosts]
        assert len({machine.digest for machine in machines}) == 1


@pytest.mark.parametrize(
    ("count", "bytes_per_entry", "snapshot_count"), [(120, 2048, 1), (20, 2048, 0), (120, 1, 0)], ids=str
)
def test_an_empty_member_copies_the_store_only_if_that_is_cheaper_than_the_log(
    count: int, bytes_per_entry: int, snapshot_count: int, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(replication, "COPIED_BYTES_PER_ENTRY", bytes_per_entry)
    with QuietCluster.formed() as cluster:
        cluster.publish_many(count)
        host = cluster.followers[0]
        cluster.run_.cluster.crash(host, restart=False)
        host.disk.wipe(keeps=False)
        host.is_lossy = True
        cluster.run_.cluster.start(host)
        cluster.until_equal()
        assert cluster.node(cluster.leader.name).journal.first_index == 1
        assert cluster.node(host.name).node.driver.core.counters.snapshots_installed == snapshot_count


def test_what_is_logged_of_a_snapshot_that_fails_and_of_one_that_is_installed_becomes_events(bench: Bench):
    source = Source(bench)
    source.offer()
    (asked,) = bench.take(f.SnapshotFetch, "n2")
    bench.receive("n2", f.SnapshotChunk(asked.transfer_id, 0, 20, 3, [(b"k", b"v")], True, b"wrong"))
    source.offer()
    source.serve()
    source.confirm()
    history = History("n1", ManualClock(), lambda *_, **__: None, lambda: (0, 0))
    for event, fields in bench.log:
        history.log(event, **fields)
    [given_up] = bench.events("snapshot_given_up")
    assert [event.text for event in history.unsent if event.event.startswith("snapshot")] == [
        f"n1 abandoned a snapshot: {given_up['reason']}",
        f"n1 installed a snapshot from n2, up to index {SNAPSHOT[0]}",
    ]
