"""All that is done to a store is done in one order, and nothing of it on the loop: P8."""

import pytest

from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.raft import frames as f
from falconq_cluster.server.raft.frames import SnapshotOffer
from falconq_cluster.server.raft.replica import Replica
from falconq_cluster.server.raft.times import RaftTimes
from falconq_cluster.server.storage.store import Store
from tests.unit.server.raft.cluster_helpers import BASE, Bench, entries
from tests.unit.server.raft.conftest import MakeBench
from tests.unit.server.raft.hand_parts import HandStore
from tests.unit.server.raft.snapshot_source import SNAPSHOT, Source


def test_a_pull_that_is_given_up_while_its_store_is_flushed_changes_nothing(bench: Bench):
    source = Source(bench)
    source.offer()
    bench.background.is_held = True
    source.serve()
    given_up = bench.files.stores["/data/store/1"]
    assert isinstance(given_up, HandStore)
    bench.receive("n3", SnapshotOffer(4, 30))
    assert not given_up.is_closed, "it was closed on the loop, beside the flush"
    bench.background.is_held = False
    bench.settle()
    assert not bench.fatal
    assert bench.applied_index == BASE[0]
    assert bench.take(f.SnapshotFetch, "n3")
    assert not list(bench.files.stores["/data/store/1"].scan(b"", b"\xff"))


def test_a_node_that_is_stopped_closes_its_store_behind_the_flush_that_runs(make_bench: MakeBench):
    bench = make_bench(times=RaftTimes(flush_entries=5, journal_keep_entries=0, apply_entries_max=10))
    bench.connect()
    bench.background.is_held = True
    bench.append(entries(3, 40, 2), term=2, commit=40)
    assert bench.background.waiting_count == 1
    ends: list[BaseException | None] = []
    bench.node.stop(ends.append)
    bench.settle()
    store = bench.files.stores["/data/store/0"]
    assert isinstance(store, HandStore)
    assert not store.is_closed
    bench.background.is_held = False
    bench.settle()
    assert store.is_closed
    assert ends == [None]


def test_a_node_that_is_stopped_while_it_switches_stores_leaves_both(bench: Bench):
    source = Source(bench)
    source.offer()
    source.serve()
    bench.disk.is_mute = True
    source.confirm()
    bench.node.stop(lambda error: None)
    bench.settle()
    assert set(bench.files.stores) == {"/data/store/0", "/data/store/1"}
    bench.restart(is_power_loss=True)
    assert bench.applied_index == SNAPSHOT[0]


def test_the_same_offer_after_the_source_was_away_starts_the_pull_again_at_once(bench: Bench):
    source = Source(bench)
    source.offer()
    assert bench.take(f.SnapshotFetch, "n2")
    bench.disconnect("n2")
    assert not bench.driver.installing.is_installing
    bench.connect("n2")
    source.offer()
    source.serve()
    source.confirm()
    assert bench.applied_index == SNAPSHOT[0]


def test_a_connection_that_takes_the_place_of_the_sources_starts_the_pull_again_at_once(bench: Bench):
    source = Source(bench)
    source.offer()
    first = bench.take(f.SnapshotFetch, "n2")
    bench.connect("n2")
    source.offer()
    second = bench.take(f.SnapshotFetch, "n2")
    assert second[0].transfer_id > first[0].transfer_id


def test_a_leader_that_is_none_any_more_serves_no_snapshot(bench: Bench):
    bench.lead()
    bench.receive("n3", f.SnapshotFetch(1, 0, 1))
    assert bench.take(f.SnapshotChunk, "n3")
    bench.append([], term=bench.library.term + 1, leader="n2", commit=0)
    bench.advance(bench.times.heartbeat_ms)
    bench.receive("n3", f.SnapshotFetch(1, 1, 1))
    assert bench.take(f.SnapshotFailed, "n3")


def test_the_store_of_a_snapshot_is_read_into_memory_by_the_background_worker(bench: Bench):
    source = Source(bench)
    source.offer()
    bench.background.is_held = True
    source.serve()
    with pytest.MonkeyPatch.context() as patch:
        loads: list[Store] = []
        load = Replica.load

        def seen(replica: Replica, store: Store) -> Machine:
            loads.append(store)
            return load(replica, store)

        patch.setattr(Replica, "load", seen)
        while bench.background.waiting_count > 1:
            run_one(bench)
        assert not loads
        run_one(bench)
        assert loads == [bench.files.stores["/data/store/1"]]
        bench.background.is_held = False
        bench.settle()
        patch.setattr(Machine, "load", refuse)
        source.confirm()
    assert bench.applied_index == SNAPSHOT[0]


def run_one(bench: Bench) -> None:
    """One job of the background worker, and what it reports."""
    bench.background.is_held = False
    bench.background.run()
    bench.background.is_held = True
    bench.background.run()


def refuse(*_args: object) -> Machine:
    raise AssertionError("a whole store is read into memory on the loop")
