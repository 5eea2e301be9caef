"""Space comes back: what is trimmed of a topic leaves LevelDB's files, while the topic goes on."""

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from falconq_cluster.common.errors import StopProcess
from falconq_cluster.server.machine.commands.append import Append, AppendMany, AppendManyKept, Part
from falconq_cluster.server.machine.commands.cluster import Form, RaiseVersion
from falconq_cluster.server.machine.commands.codec import AnyOperation, Command, encode_command, encode_entry
from falconq_cluster.server.machine.commands.deliver import SettleItem, SettleKind, SettleWithDetails
from falconq_cluster.server.machine.commands.edit import CancelMessage
from falconq_cluster.server.machine.commands.topics import (
    DeleteOutcomes,
    DeleteTopic,
    EraseDeleted,
    Purge,
    PurgeWithDelayed,
    SetTopic,
)
from falconq_cluster.server.machine.events import Erased
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.machine.stored_settings import DROP_OLDEST, Retention, TopicSettings
from falconq_cluster.server.machine.versions import LATEST_VERSION
from falconq_cluster.server.node.disk import compaction
from falconq_cluster.server.node.disk.compaction import COMPACTED_BYTES_MIN, Compaction
from falconq_cluster.server.storage.leveldb import LevelStore
from tests.unit.server.broker.manual_clock import ManualClock
from tests.unit.server.machine.leasing import lease_pull
from tests.unit.server.machine.scans import is_due, trim_now

MIB = 1 << 20


class AtOnce:
    """A disk worker without a thread."""

    def submit(self, steps: Sequence[Callable[[], None]], done: Callable[[BaseException | None], None]) -> None:
        for step in steps:
            step()
        done(None)


class Node:
    """A machine over a real store, and what gives its space back."""

    def __init__(self, store: LevelStore) -> None:
        self.store = store
        self.machine = Machine.load(store)
        self.now_ms = 0
        self.clock = ManualClock()
        self.reclaiming = Compaction(lambda: store, AtOnce(), self.clock, self.fatal)

    def fatal(self, error: StopProcess) -> None:
        raise error

    def send(self, operation: AnyOperation, after_ms: int = 0) -> None:
        self.now_ms += 1 + after_ms
        entry = encode_entry(
            encode_command(Command("", 0, 0, [operation])),
            self.now_ms,
            self.now_ms,
        )
        applied = self.machine.apply(self.machine.applied_index + 1, 1, entry)
        self.store.write(applied.changes)
        self.reclaiming.applied(applied.events)

    def trim(self) -> None:
        while is_due(self.machine, "t", self.machine.log_time_ms):
            self.send(trim_now(self.machine, ["t"], self.machine.log_time_ms))


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    store = LevelStore.open(str(tmp_path / "store"))
    yield Node(store)
    store.close()


def publish(node: Node, mib: int) -> Iterator[int]:
    """A batch of a MiB each time, that no compression makes smaller; tells what the files have after each."""
    for number in range(mib):
        records = b"".join(pack_record(os.urandom(MIB // 20 - 10)) for _ in range(20))
        node.send(Append(0, "t", 0, number % 2, 20, records, may_create=True))
        node.trim()
        yield node.store.disk_bytes


@pytest.mark.slow
def test_the_files_of_a_topic_with_a_limit_do_not_grow_with_what_is_published(node: Node) -> None:
    given = TopicSettings(retention=Retention(bytes=16 * MIB), overflow=DROP_OLDEST)
    node.send(SetTopic(0, "t", 0, is_change=False, given=given))
    largest = max(publish(node, 150))
    print(f"\n150 MiB published, 16 kept: the files had {largest / MIB:.0f} MiB at most")
    # Beside what is kept: what is gathered for one compaction, and LevelDB's own log.
    assert largest < 16 * MIB + COMPACTED_BYTES_MIN + 32 * MIB


def test_the_files_shrink_when_a_large_topic_is_purged(node: Node) -> None:
    full = list(publish(node, 60))[-1]
    node.store.flush()
    node.send(Purge(0, "t"))
    node.trim()
    node.store.flush()
    print(f"\n{full / MIB:.0f} MiB before the purge, {node.store.disk_bytes / MIB:.0f} after")
    assert full > 60 * MIB
    assert node.store.disk_bytes < 4 * MIB


def test_the_files_shrink_after_a_backup_that_was_written_during_the_purge(node: Node) -> None:
    list(publish(node, 20))
    backup = node.store.snapshot()
    node.send(Purge(0, "t"))
    node.trim()
    node.clock.now_ms += 5_000
    node.clock.run_due()
    backup.close()
    node.clock.now_ms += 5_000
    node.clock.run_due()
    assert node.store.disk_bytes < 4 * MIB


def test_the_files_shrink_when_a_topic_with_many_partitions_is_purged(node: Node) -> None:
    node.send(SetTopic(0, "t", 0, is_change=False, given=TopicSettings(partitions=256)))
    for number in range(512):
        node.send(Append(0, "t", number // 2, number % 2, 1, pack_record(os.urandom(50_000)), may_create=True))
    node.store.compact(b"", b"\xff")  # As in a store that has run for a while.
    assert node.store.disk_bytes > 20 * MIB
    node.send(Purge(0, "t"))
    node.trim()
    assert node.store.disk_bytes < 4 * MIB


def with_results(node):
    node.send(SetTopic(0, "t", 0, is_change=False, given=TopicSettings(retention=Retention(acked=True))))
    node.send(AppendManyKept(0, "t", [Part(0, 0, 300, pack_record(b"1") * 300)], False, keeps_ms=[60_000]))
    node.send(lease_pull(300, in_flight_max=300))
    for offset in range(300):
        node.send(
            SettleWithDetails(0, "t", "c", [SettleItem(SettleKind.ACK, 0, offset, bytes(16))], [os.urandom(60_000)])
        )


def with_delayed_messages(node):
    for _ in range(20):
        node.send(AppendMany(0, "t", [Part(0, 0, 1, pack_record(os.urandom(900_000)), delay_ms=60_000)], True))


@pytest.mark.parametrize(
    ("fill", "removal", "after_ms"),
    [
        (with_results, DeleteOutcomes(0, "t"), 0),
        (with_results, EraseDeleted(), 70_000),
        (with_results, DeleteTopic(0, "t", 0), 0),
        (with_delayed_messages, PurgeWithDelayed(0, "t"), 0),
    ],
)
def test_the_files_shrink_when_other_things_than_batches_are_removed(node, fill, removal, after_ms):
    node.send(Form("c1", {"n1": "d1"}))
    for version in range(1, LATEST_VERSION):
        node.send(RaiseVersion(version + 1))
    fill(node)
    node.store.compact(b"", b"\xff")
    assert node.store.disk_bytes > 16 * MIB
    node.send(removal, after_ms)
    while node.machine.state.deletions:
        node.send(EraseDeleted())
    if "t" in node.machine.state.topics:
        node.trim()
    assert node.store.disk_bytes < 4 * MIB


def test_the_files_shrink_when_delayed_messages_are_cancelled(node):
    with_delayed_messages(node)
    node.store.compact(b"", b"\xff")
    for index in range(1, 21):
        node.send(CancelMessage(0, "t", index, 0))
    node.send(EraseDeleted())
    assert node.store.disk_bytes < 4 * MIB


def test_the_records_of_compactions_do_not_grow_with_the_traffic(node, tmp_path, monkeypatch):
    monkeypatch.setattr(compaction, "HISTORY_BYTES_MAX", 4096)
    for _ in range(15):
        list(publish(node, 2))
        node.send(Purge(0, "t"))
        node.trim()
    files = [*tmp_path.glob("store/LOG*"), *tmp_path.glob("store/MANIFEST-*")]
    assert sum(file.stat().st_size for file in files) < 8192
    assert Machine.load(node.store).digest == node.machine.digest


def test_the_store_keeps_its_records_while_a_scan_or_a_snapshot_reads_it(node):
    list(publish(node, 2))
    scan = node.store.scan_keys(b"", b"\xff")
    first = next(scan)
    node.store.drop_history(0)
    everything = [first, *scan]
    del scan
    snapshot = node.store.snapshot()
    node.store.drop_history(0)
    assert list(snapshot.scan_keys(b"", b"\xff")) == everything
    snapshot.close()
    node.store.drop_history(0)
    assert list(node.store.scan_keys(b"", b"\xff")) == everything


def test_many_small_deletions_between_live_keys_start_a_compaction(node: Node, monkeypatch) -> None:
    compacted = []
    monkeypatch.setattr(LevelStore, "compact", lambda _store, start, stop, _bytes_max: compacted.append((start, stop)))
    gap, count = keys.BATCH + b"a", compaction.HOLES_MAX // 200
    for number in range(200):
        node.reclaiming.applied([Erased(((gap, gap + bytes((number,))),), 0, is_over=False, hole_count=count)])
    assert compacted == [(gap, gap + bytes((199,)))]


@pytest.mark.slow
def test_a_few_deletions_that_span_the_store_are_compacted_in_slices(tmp_path: Path) -> None:
    def tables() -> set[Path]:
        return set(tmp_path.glob("*.ldb"))

    def submit(steps, done) -> None:
        before = tables()
        AtOnce().submit(steps, lambda _error: None)
        written.append(sum(table.stat().st_size for table in tables() - before))
        done(None)

    written: list[int] = []
    rows = [keys.BATCH + number.to_bytes(8, "big") for number in range(1000)]
    with closing(LevelStore.open(str(tmp_path))) as store:
        for key in rows:
            store.write([(key, bytes(100_000))])
        store.compact(b"", b"\xff")
        full_bytes = sum(table.stat().st_size for table in tables())
        store.write([(key, None) for key in rows[::20]])
        worker = SimpleNamespace(submit=submit)
        reclaiming = Compaction(lambda: store, worker, ManualClock(), pytest.fail, mark_bytes=lambda: 64 * MIB)
        reclaiming.applied([Erased(((rows[0], rows[-1]),), 50 * 100_000, is_over=True)])
        assert sum(table.stat().st_size for table in tables()) < full_bytes - 49 * 100_000
    assert max(written) < 32 * MIB, "one step has needed more than half of the mark"


def test_a_small_disk_gets_its_space_back_while_retention_has_more_to_delete(node: Node, monkeypatch) -> None:
    compacted = []
    monkeypatch.setattr(LevelStore, "compact", lambda _store, start, stop, _bytes_max: compacted.append((start, stop)))
    reclaiming = Compaction(lambda: node.store, AtOnce(), node.clock, node.fatal, mark_bytes=lambda: 64 * MIB)
    trimmed = keys.BATCH + b"a", keys.BATCH + b"b"
    reclaiming.applied([Erased((trimmed,), 8 * MIB, is_over=False)])
    assert compacted == [trimmed]


def compaction_of_three_ranges():
    """Returns a compaction that has begun, its list of stores, and two functions.

    The first submits another job with a name. The second runs all jobs, and returns the names of the ranges and jobs.
    """

    def run_jobs():
        while queue:
            AtOnce().submit(*queue.pop(0))
        return ran

    queue, ran = [], []
    stores = [SimpleNamespace(has_snapshots=False, compact=lambda start, *_: ran.append(start[-1:]), drop_history=id)]
    worker = SimpleNamespace(submit=lambda steps, done: queue.append((steps, done)))
    reclaiming = Compaction(lambda: stores[-1], worker, ManualClock(), pytest.fail)
    for name in (b"a", b"c", b"e"):
        reclaiming._add((keys.BATCH + name, keys.BATCH + name + b"z"))
    reclaiming._size_bytes = COMPACTED_BYTES_MIN
    reclaiming._consider()
    return reclaiming, stores, lambda name: worker.submit([lambda: ran.append(name)], lambda _: None), run_jobs


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_flush_waits_for_only_one_range_and_a_replaced_store_gets_no_further_one(is_replaced) -> None:
    _, stores, submit, run_jobs = compaction_of_three_ranges()
    submit("flush")
    stores += [SimpleNamespace(drop_history=id)] * is_replaced
    assert run_jobs() == [b"a", "flush"] + ([] if is_replaced else [b"c", b"e"])


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_stop_finishes_the_compaction_before_the_store_is_closed(is_replaced) -> None:
    reclaiming, stores, submit, run_jobs = compaction_of_three_ranges()
    stores += [SimpleNamespace(drop_history=id)] * is_replaced
    reclaiming.stop()
    submit("close")
    assert run_jobs() == [b"a", *([] if is_replaced else [b"c", b"e"]), "close"]
