"""A frame that takes longer than a timeout: its bytes are signs of life (P6, P8)."""

import pytest

from falconq_cluster.server.raft import frames as f
from falconq_cluster.server.raft.snapshots.transfer import IDLE_MS
from tests.unit.server.raft.cluster_helpers import Bench
from tests.unit.server.raft.transport_rig import Member, on_both_loops, started, stopped, until


def trickle(bench: Bench, peer: str, ms: int, *, is_bulk: bool = False) -> None:
    for _ in range(ms // 100):
        bench.driver.frame_arriving(peer, is_bulk=is_bulk)
        bench.advance(100, grain_ms=50)


@pytest.mark.parametrize("is_bulk", [False, True])
def test_a_leader_keeps_its_majority_by_the_bytes_of_a_main_connection(bench: Bench, *, is_bulk: bool):
    bench.lead()
    trickle(bench, "n2", 3 * bench.times.leader_fallback_ms, is_bulk=is_bulk)
    assert bench.library.leads is not is_bulk


@pytest.mark.parametrize("sender", ["n2", "n3"])
def test_only_the_bytes_of_its_leader_keep_a_follower_from_campaigning(bench: Bench, sender: str):
    bench.append([], term=2, leader="n2")
    trickle(bench, sender, 3 * bench.times.election_timeout_max_ms)
    assert bool(bench.take(f.PreVote)) is (sender == "n3")


def test_a_follower_tells_its_leader_that_it_lives_while_a_frame_arrives_and_confirms_no_read(bench: Bench):
    bench.append([], term=2, leader="n2")
    trickle(bench, "n2", 3 * bench.times.election_timeout_min_ms)
    assert [(each.term, each.round) for each in bench.take(f.KeepaliveReply, "n2")] == [(2, f.NO_ROUND)] * 3


def test_a_pull_waits_for_a_chunk_whose_bytes_arrive(bench: Bench):
    bench.receive("n2", f.SnapshotOffer(2, 9))
    trickle(bench, "n2", 2 * IDLE_MS, is_bulk=True)
    assert bench.driver.installing.is_installing
    assert len([fetch for fetch in bench.take(f.SnapshotFetch) if fetch.count]) == 1


@on_both_loops
async def test_the_transport_tells_of_the_parts_of_a_large_frame_on_each_connection():
    a, b = Member("a", "b"), Member("b", "a")
    await started(a, b)
    await until(lambda: a.transport.is_connected("b") and b.transport.is_connected("a"))
    large = f.Forward(1, 1, bytes(3 << 20))
    a.transport.send("b", large)
    await until(lambda: len(b.events.frames) == 1)
    assert b.events.arriving == {("a", False)}
    a.transport.send_bulk("b", large)
    await until(lambda: len(b.events.frames) == 2)
    assert b.events.arriving == {("a", False), ("a", True)}
    await stopped(a, b)
