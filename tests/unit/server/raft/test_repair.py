"""A repair gives up data only when something else has all of it."""

import pytest

from falconq_cluster.common.errors import CorruptionError
from falconq_cluster.server.raft import frames as f
from falconq_cluster.server.raft.repair.notes import DamageNote
from falconq_cluster.server.raft.repair.repair import MEASURE_AGAIN_MS, RETRY_MS
from falconq_cluster.server.raft.repair.room import FreeSpace
from tests.unit.server.raft.cluster_helpers import DATA_DIR, Bench, entries
from tests.unit.server.raft.snapshot_source import Source

pytestmark = pytest.mark.rule("P27")
TABLE = f"{DATA_DIR}/store/0/table"
CHECKPOINT = 10


def begin_repair(bench: Bench, table_bytes: int) -> None:
    """The node has flushed up to `CHECKPOINT`, and its disk has one free byte."""
    bench.append(entries(3, CHECKPOINT, 3), term=3, commit=CHECKPOINT)
    bench.driver.installing.flush()
    bench.settle()
    bench.files.replace_file(TABLE, bytes(table_bytes))
    bench.node.damage.notes.write(DamageNote("a table is damaged", 0))
    bench.restart()
    bench.connect()


def serve(bench: Bench, last: int, after_ms: int = RETRY_MS) -> bool:
    """Returns whether the node has asked for a snapshot. It gets the one with this last entry."""
    bench.clock.now_ms += after_ms
    bench.append([], term=3, previous=(CHECKPOINT, 3), commit=CHECKPOINT)
    bench.driver.installing.beat()
    has_asked = bench.driver.installing.is_installing
    source = Source(bench, last=last)
    source.serve()
    source.confirm()
    return has_asked


def test_the_damaged_store_is_not_deleted_for_a_snapshot_that_is_too_old(bench: Bench):
    begin_repair(bench, 100_000)
    assert serve(bench, CHECKPOINT - 1)
    assert bench.files.exists(TABLE)
    assert serve(bench, CHECKPOINT)
    assert not bench.files.exists(TABLE)


def test_the_damaged_store_is_not_deleted_until_that_makes_enough_room(bench: Bench):
    begin_repair(bench, 5000)
    assert serve(bench, 200)
    assert bench.files.exists(TABLE)
    assert "the disk lacks" in bench.driver.installing.repair.explain()[0]
    assert not serve(bench, CHECKPOINT)
    assert serve(bench, CHECKPOINT, after_ms=MEASURE_AGAIN_MS)  # The leader's store has shrunk.
    assert not bench.files.exists(TABLE)


@pytest.mark.parametrize("is_compressed", [False, True])
def test_a_snapshot_that_is_larger_than_expected_is_abandoned_before_the_disk_is_full(bench: Bench, is_compressed):
    begin_repair(bench, 0)
    room = bench.node.replica.damaged.room
    room.space, room.is_compressed = lambda: FreeSpace(1000, 1 << 20, 0), is_compressed
    assert serve(bench, 200)
    assert bench.events("snapshot_given_up") == [{"reason": "the disk has no room for it"}]
    room.space = lambda: FreeSpace(1 << 20, 1 << 20, 0)
    assert serve(bench, 200)
    assert (bench.node.raft.is_repairing, bench.applied_index) == (False, 200)


@pytest.mark.parametrize("pointer", [b"", b"q", b"1"])
def test_a_damaged_pointer_never_leads_to_an_unfinished_snapshot(bench: Bench, pointer):
    bench.files.replace_file(TABLE, b"")
    bench.files.replace_file(f"{DATA_DIR}/store/CURRENT", pointer)
    bench.restart()
    bench.files.replace_file(f"{DATA_DIR}/store/1/table", b"")
    bench.restart(is_power_loss=True)
    assert bench.node.raft.is_repairing
    assert bench.files.exists(TABLE)


def test_a_damaged_pointer_is_not_repaired_while_either_of_two_stores_may_be_the_last_copy(bench: Bench):
    for name in ("0/table", "1/table", "CURRENT"):
        bench.files.replace_file(f"{DATA_DIR}/store/{name}", b"q")
    with pytest.raises(CorruptionError, match="which of its stores"):
        bench.restart()
    assert bench.files.list_directory(f"{DATA_DIR}/store") == ["0", "1", "CURRENT"]


def test_a_repair_of_the_journal_keeps_acknowledged_entries_that_are_not_committed_yet(bench: Bench):
    bench.append(entries(3, 8, 3), term=3, commit=5)
    assert bench.take(f.AppendReply)[-1].next_index == 9
    for name in bench.files.list_directory(f"{DATA_DIR}/journal"):
        bench.files.open_file(f"{DATA_DIR}/journal/{name}").write_at(512, b"????")
    bench.node.data_check.request()
    bench.advance(50)
    assert (len(bench.events("journal_repaired")), len(bench.events("store_checked")), bench.fatal) == (1, 1, [])
    bench.restart(is_power_loss=True)
    assert (bench.applied_index, bench.library.term) == (5, 3)
    assert bench.node.journal.entries(6, 8) == entries(6, 8, 3)
