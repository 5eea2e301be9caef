"""Data of a later release is refused before it is read, wherever an older one meets them (P18)."""

import io

import pytest
from msgspec.structs import replace

from falconq_cluster.common.errors import EXIT_CONFIGURATION, ConfigurationError
from falconq_cluster.server.machine.commands.cluster import RaiseVersion
from falconq_cluster.server.machine.commands.codec import Command, encode_command, encode_entry
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.row_codec import encode_row
from falconq_cluster.server.machine.machine import Machine, read_version
from falconq_cluster.server.machine.versions import FIRST_VERSION, LATEST_VERSION
from falconq_cluster.server.raft.snapshots.backup import restore, write_backup
from falconq_cluster.server.raft.snapshots.offline import reconfigure, recover
from falconq_cluster.server.storage.store import Store
from tests.unit.server.broker.manual_clock import START_MS
from tests.unit.server.raft.cluster_helpers import CLUSTER, DATA_DIR, Bench, entries
from tests.unit.server.raft.hand_parts import Files
from tests.unit.server.raft.snapshot_source import Source

LATER = LATEST_VERSION + 1
NEW = "/restored"
REFUSAL = f"cluster version {LATER}, and release .* reads up to {LATEST_VERSION}: install the release that wrote it"


def upgrade(store: Store, machine: Machine) -> None:
    """The store is of the next version, and has a row that this release can't read."""
    store.write([(keys.CLUSTER, encode_row(replace(machine.cluster, version=LATER)))])
    store.write([(keys.TOPIC + b"t", b"\x02 in another format")])


def stop(bench: Bench) -> None:
    bench.node.stop(lambda _: None)
    bench.settle()
    bench.node.journal._destroy()


def test_a_start_and_the_commands_for_a_stopped_node_name_the_release_and_do_not_call_the_data_damaged(bench: Bench):
    upgrade(bench.node.store, bench.node.machine)
    stop(bench)
    with pytest.raises(ConfigurationError, match=REFUSAL):
        bench.start()
    with pytest.raises(ConfigurationError, match=REFUSAL):
        reconfigure(bench.files, DATA_DIR, bench.files.open_store, members=("n1", "n2", "n3", "n4", "n5"))
    with pytest.raises(ConfigurationError, match=REFUSAL):
        recover(bench.files, DATA_DIR, bench.files.open_store, restore_id="r")


def test_a_snapshot_of_a_later_version_ends_the_node_with_its_own_store_unchanged(bench: Bench):
    source, before = Source(bench), read_version(bench.node.store)
    upgrade(source.store, source.machine)
    source.offer()
    source.serve()
    assert bench.stop.exit_code == EXIT_CONFIGURATION
    assert "install the release that wrote it" in bench.stop.reason
    bench.fatal.clear()
    bench.restart()
    assert read_version(bench.node.store) == before


def test_a_backup_of_a_later_version_is_refused_and_nothing_is_written(bench: Bench):
    upgrade(bench.node.store, bench.node.machine)
    backup, files = b"".join(write_backup(bench.node.store.snapshot(), node="n1", cluster_id=CLUSTER)), Files()
    with pytest.raises(ConfigurationError, match=REFUSAL):
        restore(files, NEW, files.open_store, lambda: io.BytesIO(backup))
    assert not files.exists(NEW)


def test_restored_data_keep_their_version_so_that_no_older_member_joins_the_new_cluster(bench: Bench):
    bench.node.store.write([(keys.CLUSTER, encode_row(replace(bench.node.machine.cluster, version=LATER)))])
    backup, files = b"".join(write_backup(bench.node.store.snapshot(), node="n1", cluster_id=CLUSTER)), Files()
    restore(files, NEW, files.open_store, lambda: io.BytesIO(backup), reads_version=LATER)
    restored = Machine.load(files.open_store(f"{NEW}/store/1"))
    assert (restored.cluster_id, restored.members, restored.cluster.version) == ("", {}, LATER)


def test_a_sole_survivor_keeps_the_version_that_its_journal_has_raised(bench: Bench):
    rises = [RaiseVersion(version) for version in range(FIRST_VERSION + 1, LATER + 1)]
    raised = encode_entry(encode_command(Command("", 0, 0, [*rises])), START_MS, START_MS)
    bench.append([(raised, 3, 2), *entries(4, 5, 2)], term=2)
    stop(bench)
    with pytest.raises(ConfigurationError, match=REFUSAL):
        recover(bench.files, DATA_DIR, bench.files.open_store, restore_id="r")
    recover(bench.files, DATA_DIR, bench.files.open_store, restore_id="r", reads_version=LATER)
    bench.record, bench.reads_version = {}, LATER
    bench.start()
    assert (bench.node.machine.cluster_id, bench.node.hello().cluster_version) == ("", LATER)
