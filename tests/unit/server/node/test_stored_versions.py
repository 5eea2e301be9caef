"""Files of earlier releases stay readable for ever: each was written once, by `tests/stored/make.py`."""

from collections import Counter
from pathlib import Path

import pytest

from falconq_cluster.server.machine.format import consumer_rows, rows, topic_rows
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.machine.state.leases_in_flight import Phase
from falconq_cluster.server.machine.stored_settings import NO_QUOTAS
from falconq_cluster.server.machine.versions import LATEST_VERSION
from falconq_cluster.server.machine.views.topics import Views
from falconq_cluster.server.node.disk.offline import check_backup, restore_backup
from falconq_cluster.server.node.disk.verification import verify
from falconq_cluster.server.raft.journal.journal import Journal
from falconq_cluster.server.raft.membership.disk_identity import read_identity
from falconq_cluster.server.storage.files import RealFileSystem
from tests.memory_store import MemoryStore
from tests.stored import histories
from tests.stored.make import QUOTAS, write
from tests.stored.opened import archive_of, unpack
from tests.stored.replicas import pairs_of, replica_of
from tests.unit.server.machine.golden import ROWS

HELD = {
    "jobs": ["0", "1", "2", "10", "11", "12", "13", "14", "3", "15", "0", "4"],
    "jobs.dead": ["1"],
    "mail": ["20", "24", "21"],
    "shares": ["40", "41", "42"],
    "short": ["32", "33"],
}
"""Topic -> its messages."""
IN_FLIGHT = {
    "workers": [(0, 2, Phase.LEASED), (0, 3, Phase.LEASED), (0, 5, Phase.WAITING), (1, 0, Phase.LEASED)],
    "ordered": [(0, 4, Phase.LEASED), (0, 5, Phase.BLOCKED), (1, 0, Phase.LEASED)],
    "reader": [],
    "late": [],
}
"""Consumer of `jobs` -> (partition, offset, phase) of what it has in flight."""


@pytest.fixture(params=range(1, LATEST_VERSION + 1))
def data(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    return unpack(archive_of(request.param), tmp_path)


def test_a_data_directory_is_read_with_all_that_it_holds(data: Path) -> None:
    assert verify(data, lambda *_: None).problems == []
    with replica_of(data) as replica:
        state, views = replica.machine.state, Views(replica.machine, replica.store)
        held = {
            name: [
                found.message.decode()
                for number in range(topic.config.partitions)
                for found in views.peek(name, partition=number, offset=0, count=100)
            ]
            for name, topic in state.topics.items()
        }
        if state.cluster.version >= 4:
            large = ["7" * 2000] if state.cluster.version >= 7 else []
            assert held.pop("runs") == ["60", "61", "62", "63", '"YmluYXJ5"', *large]
            assert [each.offset for each in state.topics["runs"].consumers["c"].in_flight] == [0, 3, 4]
        assert {name: held[name] for name in HELD} == HELD
        assert state.cluster.version >= 8 or held.keys() == HELD.keys()
        in_flight = {
            name: sorted((held.partition, held.offset, held.phase) for held in consumer.in_flight)
            for name, consumer in state.topics["jobs"].consumers.items()
        }
        assert in_flight == IN_FLIGHT
        has_sizes = state.cluster.version >= 6
        assert sum(state.topics[name].delayed_count for name in HELD) == 2 + has_sizes
        assert state.cluster.version >= 8 or len(state.deletions) == 2
        assert bool(state.topics["shares"].delayed_bytes) == has_sizes
        tokens = {name: token.quotas for name, token in state.tokens.items() if not token.token_set}
        declared = [name for name, token in state.tokens.items() if token.token_set == "release"]
        assert declared == (["kept"] if state.cluster.version >= 14 else [])
        assert tokens == {"ci": NO_QUOTAS} | ({"limited": QUOTAS} if state.cluster.version > 1 else {})
        assert state.topics["shares"].quotas == tokens.get("limited", NO_QUOTAS)


def test_a_journal_writes_the_same_bytes_as_then(data: Path) -> None:
    """A node replays its journal after a crash, and would lose answered requests otherwise.

    If this fails, the cluster version has to say from when on the new bytes are written (machine/versions.py).
    """
    files = RealFileSystem()
    identity = read_identity(files, str(data))
    assert identity is not None
    journal = Journal.open(files, str(data / "journal"), node_id=identity.node_id, disk_id=identity.disk_id)
    assert (journal.getCurrentTerm(), journal.getVotedForNodeId()) == (1, "n1")
    store = MemoryStore()
    machine = Machine.load(store)
    for entry, index, term in journal:
        store.write(machine.apply(index, term, entry).changes)
    journal._destroy()
    with replica_of(data) as replica:
        assert pairs_of(store) == pairs_of(replica.store)
        assert machine.digest == replica.machine.digest


@pytest.mark.parametrize("version", histories.RECORDED)
def test_recorded_histories_give_the_hashes_that_their_release_gave(version: int) -> None:
    versions = Counter[int]()
    for history in histories.read(version):
        for machine, recorded in zip(history.replay(), history.hashes, strict=True):
            assert machine.digest.startswith(recorded), f"seed {history.seed} differs at entry {machine.applied_index}"
            versions[machine.cluster.version] += 1
    assert max(versions) == version
    assert versions[version] > 5000


def test_a_backup_is_restored_pair_for_pair(data: Path, tmp_path: Path) -> None:
    backup, restored = data.with_name("backup"), tmp_path / "restored"
    restore_backup(backup, restored)
    assert verify(restored, lambda *_: None).problems == []
    with replica_of(data) as old, replica_of(restored) as new:
        assert check_backup(backup).head.index == old.machine.applied_index
        assert pairs_of(new.store) == pairs_of(old.store)


def test_the_file_of_the_latest_version_has_all_that_its_script_writes(tmp_path: Path) -> None:
    """If this fails, run `python -m tests.stored.make`."""
    write(tmp_path)
    stored = unpack(archive_of(LATEST_VERSION), tmp_path / "stored")
    with replica_of(stored) as old, replica_of(tmp_path / "data") as new:
        assert old.machine.cluster.version == LATEST_VERSION
        assert pairs_of(new.store) == pairs_of(old.store)


def test_every_kind_of_row_has_golden_bytes() -> None:
    within_others = {
        topic_rows.RedriveRow,
        topic_rows.LevelCounts,
        consumer_rows.CursorPosition,
        consumer_rows.KeyPosition,
    }
    in_test_lease_runs = {consumer_rows.LeaseRunRow}
    direct = rows.Row.__subclasses__()
    every = {*direct, *(child for kind in direct for child in kind.__subclasses__())}
    kinds = {kind for kind in every if kind.__module__.startswith(rows.__package__)}
    assert {type(row) for row, _ in ROWS} | within_others | in_test_lease_runs == kinds
