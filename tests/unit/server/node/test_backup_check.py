"""`falconq backup check` fails on every backup that `falconq node restore` would refuse, and for the same reason."""

import pytest

from falconq_cluster.common.errors import ConfigurationError, CorruptionError
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.cluster_rows import unformed
from falconq_cluster.server.machine.format.consumer_rows import CursorRow
from falconq_cluster.server.machine.format.row_codec import encode_row
from falconq_cluster.server.machine.versions import LATEST_VERSION
from falconq_cluster.server.node.disk.offline import check_backup, restore_backup
from falconq_cluster.server.raft.snapshots.backup import write_backup
from tests.unit.server.machine.helpers import node_of_version


@pytest.mark.parametrize(
    ("key", "value", "reason"),
    [
        (keys.topic_key("t"), b"\x01\x90", "TopicRow is not readable"),
        (keys.topic_key("t"), None, "neither there nor deleted"),
        (keys.cursor_key(2 << 20, 9, 0), encode_row(CursorRow([])), "does not fit the others"),
        (keys.DUE + b"short", b"t", "does not fit the others"),
        (keys.CLUSTER, encode_row(unformed(LATEST_VERSION + 1)), "install the release that wrote it"),
    ],
)
def test_a_backup_with_good_checksums_and_unreadable_data_is_refused_by_both(tmp_path, key, value, reason):
    node = node_of_version()
    node.publish("a")
    node.store.write([(key, value)])
    backup = tmp_path / "backup"
    backup.write_bytes(b"".join(write_backup(node.store.snapshot(), node="n1", cluster_id="c1")))
    with pytest.raises((ConfigurationError, CorruptionError), match=reason):
        check_backup(backup)
    with pytest.raises((ConfigurationError, CorruptionError), match=reason):
        restore_backup(backup, tmp_path / "data")
    assert not (tmp_path / "data" / "store").exists()
