"""Who is asked what it wrote before a snapshot is installed (P8, P18)."""

import pytest

from falconq_cluster.server.raft import frames as f
from falconq_cluster.server.raft.snapshots.install import SECOND_OPINION_MS
from tests.unit.server.raft.cluster_helpers import BASE, Bench
from tests.unit.server.raft.conftest import MakeBench
from tests.unit.server.raft.snapshot_source import SNAPSHOT, Source


def test_a_snapshot_that_the_second_node_disagrees_with_is_given_up(bench: Bench):
    source = Source(bench)
    source.offer()
    source.serve()
    (query,) = bench.take(f.HashQuery, "n3")
    bench.receive("n3", f.HashReply(query.index, b"x" * 16))
    bench.advance(SECOND_OPINION_MS + 10)
    assert bench.applied_index == BASE[0]
    assert bench.events("snapshot_disagrees")


def test_without_a_second_node_that_knows_the_snapshot_is_installed_after_a_moment(bench: Bench):
    source = Source(bench)
    source.offer()
    source.serve()
    (query,) = bench.take(f.HashQuery, "n3")
    bench.receive("n3", f.HashReply(query.index, b""))
    bench.advance(SECOND_OPINION_MS + 10)
    assert bench.applied_index == SNAPSHOT[0]


def five_members(make_bench: MakeBench) -> tuple[Bench, Source]:
    """The source's snapshot is whole at n1, and the three others are asked what they wrote."""
    bench = make_bench(member_count=5)
    bench.connect()
    source = Source(bench)
    source.offer()
    source.serve()
    assert [peer for peer, frame in bench.network.sent if isinstance(frame, f.HashQuery)] == ["n3", "n4", "n5"]
    return bench, source


@pytest.mark.rule("P8")
def test_one_confused_witness_of_three_ends_no_install(make_bench: MakeBench):
    bench, source = five_members(make_bench)
    bench.receive("n3", f.HashReply(SNAPSHOT[0], b"x" * 16))
    for _ in range(3):
        bench.receive("n4", f.HashReply(SNAPSHOT[0], source.machine.digest))
    assert bench.applied_index == BASE[0]
    bench.receive("n5", f.HashReply(SNAPSHOT[0], source.machine.digest))
    assert bench.applied_index == SNAPSHOT[0]


def test_a_source_in_the_minority_of_five_is_not_believed(make_bench: MakeBench):
    bench, source = five_members(make_bench)
    bench.receive("n3", f.HashReply(SNAPSHOT[0], source.machine.digest))
    bench.receive("n4", f.HashReply(SNAPSHOT[0], b"x" * 16))
    bench.receive("n5", f.HashReply(SNAPSHOT[0], b"x" * 16))
    assert bench.events("snapshot_disagrees")
    bench.advance(SECOND_OPINION_MS + 10)
    assert bench.applied_index == BASE[0]


def test_a_disk_that_does_not_count_is_no_witness(make_bench: MakeBench):
    bench = make_bench()
    bench.connect("n2")
    bench.connect_as("n3", disk_id="another")
    source = Source(bench)
    source.offer()
    source.serve()
    bench.receive("n3", f.HashReply(SNAPSHOT[0], b"x" * 16))
    bench.advance(SECOND_OPINION_MS + 10)
    assert bench.applied_index == SNAPSHOT[0]
