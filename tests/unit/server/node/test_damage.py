"""A node with damaged data ends once and says why. Its next start repairs the store or is refused."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from falconq_cluster.common.errors import EXIT_DISK, REPLACE_DATA, CorruptionError, StopProcess
from falconq_cluster.server.machine.format.cluster_rows import ClusterRow
from falconq_cluster.server.node.disk.damage import DamageGuard, RepairLimits, RestartProcess
from falconq_cluster.server.raft.repair.checkpoints import FILE_NAME, Checkpoint, Checkpoints
from falconq_cluster.server.raft.repair.notes import DAMAGE_FILE, OUTDATED, SET_ASIDE
from falconq_cluster.server.raft.repair.room import FreeSpace
from falconq_cluster.server.storage.files import RealFileSystem
from falconq_cluster.server.storage.store import StoreDamageError
from tests.table_damage import flip

DAY_MS = 86_400_000
PLENTY = FreeSpace(1 << 40, 1 << 40, 0)
RECORD = ClusterRow("c", {"n1": "a", "n2": "b", "n3": "c"}, 3)
CHECKPOINT = Checkpoint(10, 2, RECORD)


def guard_of(path: Path, wall_ms: int = DAY_MS, **limits) -> tuple[DamageGuard, list[StopProcess]]:
    ends: list[StopProcess] = []
    clock = SimpleNamespace(wall_ms=lambda: wall_ms)
    return DamageGuard(RealFileSystem(), str(path), "n1", RepairLimits(**limits), clock, ends.append), ends


def meet_damage(path: Path, record: ClusterRow = RECORD, generation: int = 0, **options) -> StopProcess:
    guard, ends = guard_of(path, **options)
    machine = SimpleNamespace(applied_index=10, applied_term=2, cluster=record)
    guard.store_damaged(StoreDamageError(f"{path}/store/{generation}", "a table"), machine)
    (end,) = ends
    assert end.exit_code == EXIT_DISK
    return end


def switch_without_finishing(path: Path) -> None:
    for generation in ("0", "1"):
        (path / "store" / generation).mkdir(parents=True)
    (path / "store/0/table").touch()
    (path / "store/CURRENT").write_text("1")


@pytest.mark.rule("P27")
def test_a_damaged_store_restarts_the_process_and_is_not_opened_again(tmp_path):
    assert isinstance(meet_damage(tmp_path), RestartProcess)
    assert guard_of(tmp_path)[0].read_note() == f"{tmp_path}/store/0: the store is damaged (a table)"


@pytest.mark.parametrize(
    ("record", "limits", "cause"),
    [
        (RECORD, {"store_repair": False}, "store_repair is off"),
        (ClusterRow("c", {"n1": "a"}, 3), {}, "no other member"),
        (ClusterRow("", {}, 0), {}, "no record"),
    ],
)
def test_a_node_that_may_not_repair_ends_and_is_refused_with_the_reason(tmp_path, record, limits, cause):
    end = meet_damage(tmp_path, record, **limits)
    assert not isinstance(end, RestartProcess)
    assert cause in end.reason
    guard, _ = guard_of(tmp_path, **limits)
    with pytest.raises(CorruptionError, match=f"{tmp_path}/{DAMAGE_FILE}.*{cause}"):
        guard.begin_repair(guard.read_note(), Checkpoint(10, 2, record), lambda: PLENTY)


@pytest.mark.rule("P27")
def test_a_start_finishes_a_repair_that_crashed_after_its_switch_and_counts_the_day_from_there(tmp_path):
    meet_damage(tmp_path)
    switch_without_finishing(tmp_path)
    assert guard_of(tmp_path)[0].read_note() is None
    assert (tmp_path / SET_ASIDE / "table").exists()
    assert not (tmp_path / DAMAGE_FILE).exists()
    assert "store_repair_interval_ms" in meet_damage(tmp_path, generation=1, wall_ms=2 * DAY_MS - 1).reason
    assert isinstance(meet_damage(tmp_path, generation=1, wall_ms=2 * DAY_MS), RestartProcess)


@pytest.mark.rule("P27")
def test_only_the_next_start_replaces_an_outdated_store(tmp_path):
    guard, ends = guard_of(tmp_path)
    guard.store_outdated(CHECKPOINT)
    assert [type(end) for end in ends] == [RestartProcess]
    assert [guard_of(tmp_path)[0].take_request(CHECKPOINT) for _ in range(2)] == [OUTDATED, None]
    assert guard_of(tmp_path)[0].read_note() is None


@pytest.mark.rule("P27")
@pytest.mark.parametrize(("checkpoint", "limits"), [(None, {}), (CHECKPOINT, {"store_repair": False})])
def test_an_outdated_store_stays_in_use_if_a_repair_is_not_allowed(tmp_path, checkpoint, limits):
    guard, ends = guard_of(tmp_path, **limits)
    guard.store_outdated(checkpoint)
    assert ends == []
    guard.notes.request_replacement()
    assert guard.take_request(checkpoint) is None


@pytest.mark.rule("P27")
def test_replacing_an_outdated_store_neither_waits_after_a_repair_nor_counts_as_one(tmp_path):
    (tmp_path / "store/0").mkdir(parents=True)
    guard_of(tmp_path)[0].notes.finish("a table", 7, DAY_MS)
    guard, _ = guard_of(tmp_path, wall_ms=DAY_MS + 1)
    outdated = guard.begin_repair(OUTDATED, CHECKPOINT, lambda: PLENTY)
    outdated.delete()
    assert guard_of(tmp_path)[0].read_note() == OUTDATED, "a start would open the emptied store"
    for step in outdated.replacing([]):
        step()
    later, _ = guard_of(tmp_path)
    assert (later.read_note(), later.notes.last_repair.wall_ms) == (None, DAY_MS)
    assert not (tmp_path / SET_ASIDE).exists()


def test_a_damaged_journal_refuses_the_next_start(tmp_path):
    guard, ends = guard_of(tmp_path)
    guard.journal_damaged(CorruptionError(f"a segment; {REPLACE_DATA}"))
    assert [(type(end), end.reason) for end in ends] == [(StopProcess, f"a segment; {REPLACE_DATA}")]
    with pytest.raises(CorruptionError, match=f"a segment.*{tmp_path}/{DAMAGE_FILE}"):
        guard_of(tmp_path)[0].read_note()


def test_the_note_of_an_earlier_release_refuses_the_start(tmp_path):
    (tmp_path / DAMAGE_FILE).write_text("a table is damaged\n")
    with pytest.raises(CorruptionError, match="a table is damaged"):
        guard_of(tmp_path)[0].read_note()


def test_threads_that_find_damage_at_once_agree_on_the_restart(tmp_path):
    guard, ends = guard_of(tmp_path)
    machine = SimpleNamespace(applied_index=10, applied_term=2, cluster=RECORD)
    with ThreadPoolExecutor(4) as threads:
        list(
            threads.map(guard.store_damaged, [StoreDamageError(f"{tmp_path}/store/0", "a table")] * 12, [machine] * 12)
        )
    assert {type(end) for end in ends} == {RestartProcess}


def test_a_disk_that_takes_no_note_ends_the_process_without_a_restart(tmp_path):
    end = meet_damage(tmp_path / "gone")
    assert not isinstance(end, RestartProcess)
    assert "this could not be noted in " in end.reason


@pytest.mark.rule("P27")
def test_a_repair_takes_the_latest_checkpoint_whose_entry_the_journal_holds(tmp_path):
    written, later = Checkpoints(RealFileSystem(), str(tmp_path)), Checkpoint(20, 3, RECORD)
    for checkpoint in (CHECKPOINT, later, Checkpoint(15, 2, RECORD)):
        written.advance(checkpoint)
    read = Checkpoints(RealFileSystem(), str(tmp_path))
    assert read.held_by({10: 2, 15: 2, 20: 3}.get) == later
    assert read.held_by({10: 2, 15: 2, 20: 2}.get) == CHECKPOINT
    assert read.held_by({21: 3}.get) is None
    flip(tmp_path / FILE_NAME, 12)
    assert Checkpoints(RealFileSystem(), str(tmp_path)).held_by({10: 2, 20: 3}.get) is None
