"""Flushing the store and cutting the journal behind it: P1 and P8."""

import pytest

from falconq_cluster.server.machine.commands.access import CreateToken, RevokeToken
from falconq_cluster.server.machine.commands.codec import Command, encode_command, encode_entry
from falconq_cluster.server.machine.room.rule import Depth
from falconq_cluster.server.raft import frames as f
from falconq_cluster.server.raft.replica import Replica
from falconq_cluster.server.raft.snapshots.install import CUT_AGAIN_MS, JOURNAL_PINNED_TIMES
from falconq_cluster.server.raft.snapshots.transfer import KEY_SPACE_END
from falconq_cluster.server.raft.times import RaftTimes
from tests.memory_store import MemoryStore
from tests.unit.server.raft.cluster_helpers import BASE, Bench, entries
from tests.unit.server.raft.conftest import MakeBench

Reopen = pytest.MonkeyPatch
SMALL = RaftTimes(flush_entries=5, journal_keep_entries=0, apply_entries_max=10)


def apply_many(bench: Bench, last: int = 40) -> int:
    """Apply much while the flush hangs; the journal's first entry."""
    bench.background.is_held = True
    bench.append(entries(3, last, 2), term=2, commit=last)
    assert bench.applied_index == last
    return bench.node.journal.first_index


@pytest.mark.rule("S6", "P1")
def test_the_journal_is_cut_only_behind_what_a_finished_flush_covers(make_bench: MakeBench):
    bench = make_bench(times=SMALL)
    bench.connect()
    assert apply_many(bench) == BASE[0]
    assert bench.background.waiting_count == 1
    bench.background.is_held = False
    bench.settle()
    flushed = bench.node.replica.flushed_index
    assert BASE[0] < flushed < 40
    assert bench.node.journal.first_index == flushed


@pytest.mark.rule("S6")
def test_without_waiting_for_the_flush_the_journal_lacks_what_the_disk_lacks(
    make_bench: MakeBench, monkeypatch: Reopen
):
    def hasty(replica: Replica) -> tuple[int, object]:
        replica.flushed_index = replica.machine.applied_index
        return replica.machine.applied_index, replica.store.flush

    monkeypatch.setattr(Replica, "flush_job", hasty)
    bench = make_bench(times=SMALL)
    bench.connect()
    apply_many(bench)
    bench.driver.installing.cut_journal()
    assert bench.node.journal.first_index > BASE[0]


@pytest.mark.rule("S6")
def test_what_was_applied_and_not_flushed_is_applied_again_after_a_power_loss(make_bench: MakeBench):
    bench = make_bench(times=SMALL)
    bench.connect()
    apply_many(bench)
    digest = bench.node.machine.digest
    # LevelDB's own log does not count: the store is as the last finished flush left it (P1).
    bench.files.stores["/data/store/0"] = store = MemoryStore()
    bench.form_store(store)
    bench.restart(is_power_loss=True)
    assert bench.applied_index == BASE[0]
    bench.connect()
    bench.append([], term=2, previous=(40, 2), commit=40)
    assert bench.node.machine.digest == digest


def test_a_margin_of_entries_is_kept_for_followers_that_are_a_little_behind(make_bench: MakeBench):
    bench = make_bench(times=RaftTimes(flush_entries=5, journal_keep_entries=10))
    bench.connect()
    apply_many(bench)
    bench.background.is_held = False
    bench.settle()
    assert bench.node.journal.first_index == bench.node.replica.flushed_index - 10


@pytest.mark.rule("P8")
def test_a_running_transfer_keeps_the_journal_from_its_index_on(make_bench: MakeBench):
    bench = make_bench(times=SMALL)
    bench.lead()
    bench.receive("n3", f.SnapshotFetch(1, 0, 1))
    (chunk,) = bench.take(f.SnapshotChunk, "n3")
    assert chunk.index == bench.applied_index
    for number in range(20):
        bench.broker.publish(f"m{number}")
        bench.driver.request_step()
        bench.settle()
        bench.ack("n2", bench.last_index)
    assert bench.node.replica.flushed_index > chunk.index + 5
    assert bench.node.journal.first_index <= chunk.index


def test_a_flush_that_fails_stops_the_process(make_bench: MakeBench):
    bench = make_bench(times=SMALL)
    bench.connect()
    bench.background.error = OSError(5, "input/output error")
    apply_many(bench)
    bench.background.is_held = False
    bench.settle()
    assert bench.stop.exit_code == 74


def publish_to(bench: Bench, texts: int) -> None:
    """Messages of a kilobyte that n2 holds as well."""
    for _ in range(texts):
        bench.broker.publish("m" * 1000)
        bench.driver.request_step()
        bench.settle()
        bench.ack("n2", bench.last_index)


def test_a_store_that_grows_while_it_is_pulled_keeps_the_journal_behind_the_snapshot_up_to_its_own_size(
    make_bench: MakeBench,
):
    """Else a puller that is slower than that would need the next snapshot when it has one, for ever."""
    bench = make_bench(times=RaftTimes(flush_entries=5, journal_keep_entries=0, journal_bytes_max=4000))
    bench.lead()
    publish_to(bench, 60)
    bench.receive("n3", f.SnapshotFetch(1, 0, 1))
    (chunk,) = bench.take(f.SnapshotChunk, "n3")
    size_bytes = bench.node.store.approximate_bytes(b"", KEY_SPACE_END)
    before_bytes = bench.node.journal.bytes_on_disk
    assert before_bytes < size_bytes / 2
    publish_to(bench, 20)
    assert JOURNAL_PINNED_TIMES * 4000 < bench.node.journal.bytes_on_disk < size_bytes
    assert bench.node.replica.flushed_index > chunk.index
    assert bench.node.journal.first_index <= chunk.index
    publish_to(bench, 60)
    assert bench.node.journal.first_index > chunk.index
    assert bench.node.journal.bytes_on_disk < size_bytes


@pytest.mark.parametrize(("depth", "is_kept"), [(Depth.RESERVE, True), (Depth.LAST_RESERVE, False)])
def test_a_leader_whose_reserve_runs_out_keeps_no_large_journal_for_a_follower(
    make_bench: MakeBench, depth: Depth, *, is_kept: bool
):
    bench = make_bench(times=RaftTimes(flush_entries=5, journal_keep_entries=0, journal_bytes_max=8000))
    bench.lead()
    publish_to(bench, 60)
    held = bench.last_index
    bench.ack("n3", held)
    bench.receive("n3", f.KeepaliveReply(bench.library.term, 1))
    publish_to(bench, 6)
    assert 8000 < bench.node.journal.bytes_on_disk < JOURNAL_PINNED_TIMES * 8000
    bench.driver.core.membership.disk_depth = depth
    bench.driver.installing.cut_journal()
    assert (bench.node.journal.first_index <= held) == is_kept


@pytest.mark.parametrize("end", ["the follower is gone", "the disk is low"])
def test_a_follower_that_answers_keeps_the_journal_up_to_the_size_of_the_store(make_bench: MakeBench, end: str):
    """After a snapshot it reads the journal that was kept for it, which can take longer than the transfer's pin."""
    bench = make_bench(times=RaftTimes(flush_entries=5, journal_keep_entries=0, journal_bytes_max=4000))
    bench.lead()
    publish_to(bench, 60)
    held = bench.last_index
    bench.ack("n3", held)
    bench.receive("n3", f.KeepaliveReply(bench.library.term, 1))
    publish_to(bench, 25)
    assert bench.node.journal.bytes_on_disk > JOURNAL_PINNED_TIMES * 4000
    assert bench.node.journal.first_index <= held
    if end == "the disk is low":
        bench.driver.core.membership.disk_depth = Depth.RESERVE
    else:
        bench.disconnect("n3")
    for _ in range(CUT_AGAIN_MS // 100 + 1):
        bench.advance(100)
        for peer in bench.network.connected:
            bench.receive(peer, f.KeepaliveReply(bench.library.term, 1))
    assert bench.library.leads
    assert bench.node.journal.first_index > held


def test_a_node_that_starts_without_a_leader_knows_each_change_of_tokens_that_it_had_applied(bench: Bench):
    changes: list[CreateToken | RevokeToken] = [CreateToken(0, "app", b"d" * 32, ("admin",), 0), RevokeToken(0, "app")]
    for index, previous, operation, names in zip((3, 4), (BASE, (3, 2)), changes, (["app"], []), strict=True):
        bench.connect()
        command = encode_command(Command("", 0, 0, [operation]))
        bench.append([(encode_entry(command, 0, 0), index, 2)], term=2, previous=previous, commit=index)
        bench.restart(is_power_loss=True)
        assert (bench.applied_index, list(bench.node.machine.state.tokens)) == (index, names)


def cut_many_segments(bench: Bench) -> list[str]:
    """Cut a journal of many segments while the background worker is held; return the files from before."""
    for first in range(3, 603, 50):
        bench.append(entries(first, first + 49, 2), term=2, previous=(first - 1, 1 if first == 3 else 2), commit=602)
    files = bench.files.list_directory("/data/journal")
    bench.driver.installing.flush()
    bench.background.run()
    bench.background.is_held = True
    bench.settle()
    return files


def test_no_sync_waits_for_the_removal_of_old_segments(make_bench: MakeBench):
    bench = make_bench(times=RaftTimes(journal_keep_entries=0))
    bench.connect()
    before = cut_many_segments(bench)
    bench.append(entries(603, 603, 2), term=2, previous=(602, 2), commit=603)
    assert (bench.node.journal.first_index, bench.applied_index) == (602, 603)
    assert len(bench.files.list_directory("/data/journal")) >= len(before) > 5
    bench.background.is_held = False
    bench.settle()
    assert len(bench.files.list_directory("/data/journal")) <= 3


def test_old_segments_that_a_power_loss_kept_are_removed_after_the_start(make_bench: MakeBench):
    bench = make_bench(times=RaftTimes(journal_keep_entries=0))
    bench.connect()
    cut_many_segments(bench)
    bench.restart(is_power_loss=True)
    bench.connect()
    bench.append(entries(603, 603, 2), term=2, previous=(602, 2), commit=603)
    assert bench.applied_index == 603
    assert len(bench.files.list_directory("/data/journal")) <= 3


def test_a_segment_that_can_not_be_removed_stops_the_node(make_bench: MakeBench):
    bench = make_bench(times=RaftTimes(journal_keep_entries=0))
    bench.connect()
    cut_many_segments(bench)
    bench.background.error, bench.background.is_held = OSError(5, "Input/output error"), False
    bench.settle()
    assert "old segments of the journal could not be removed" in bench.stop.reason


def applying_takes(bench: Bench, ms: int) -> None:
    def take_time(_applied) -> None:
        bench.clock.now_ms += ms

    bench.broker.when_applied = take_time


@pytest.mark.rule("P1")
def test_the_store_is_flushed_once_applying_has_taken_long_and_the_journal_stays(make_bench: MakeBench):
    bench = make_bench(times=RaftTimes(flush_ms=20, journal_keep_entries=0))
    bench.connect()
    applying_takes(bench, 5)
    bench.append(entries(3, 5, 2), term=2, commit=5)
    assert bench.node.replica.flushed_index == BASE[0]
    bench.append(entries(6, 6, 2), term=2, previous=(5, 2), commit=6)
    assert (bench.node.replica.flushed_index, bench.node.journal.first_index) == (6, BASE[0])


@pytest.mark.rule("P1")
def test_work_that_found_a_flush_running_is_flushed_although_no_entry_follows(make_bench: MakeBench):
    bench = make_bench(times=RaftTimes(flush_ms=20))
    bench.connect()
    applying_takes(bench, 5)
    apply_many(bench, 12)
    bench.background.is_held = False
    bench.settle()
    assert bench.node.replica.flushed_index < 12
    bench.advance(300)
    assert bench.node.replica.flushed_index == 12


def test_flushes_for_time_do_not_keep_the_journal_from_being_cut(make_bench: MakeBench):
    bench = make_bench(times=RaftTimes(flush_ms=5, flush_entries=10, journal_keep_entries=0))
    bench.connect()
    applying_takes(bench, 5)
    for index in range(3, 16):
        bench.append(entries(index, index, 2), term=2, previous=BASE if index == 3 else (index - 1, 2), commit=index)
    assert bench.node.journal.first_index == BASE[0] + 10
