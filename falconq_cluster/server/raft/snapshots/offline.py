"""Changes to the cluster's members on stopped nodes: `falconq node reconfigure` and `falconq node recover` (P5).

Rules:
- The journal is replayed, or a clean stop has flushed the store, before the change.
- A crash at any point leaves either the old cluster or a command that can be run again.
- Entries from before the change name the old members, so they are never sent to new ones. `FLOOR_FILE` records the
  index up to which no entries are sent, which makes new members pull a snapshot.
"""

from collections.abc import Callable

import msgspec

from falconq_cluster.common.errors import ConfigurationError
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.cluster_rows import ClusterRow, unformed
from falconq_cluster.server.machine.format.row_codec import encode_row
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.versions import LATEST_VERSION, require_readable
from falconq_cluster.server.raft.journal.journal import Journal
from falconq_cluster.server.raft.membership.disk_identity import FILE_NAME, DiskIdentity, read_identity
from falconq_cluster.server.raft.membership.logged_disks import changes_record
from falconq_cluster.server.raft.repair.checkpoints import Checkpoints
from falconq_cluster.server.raft.replica import Replica, refuse_gap
from falconq_cluster.server.storage.files import FileSystem
from falconq_cluster.server.storage.store import Store

FLOOR_FILE = "floor"
"""Contains the index up to which entries are no longer sent."""
RESTORE_FILE = "restore"
"""Contains the id of the recovered data; the cluster that forms with it records it, and has its own id."""


class OfflineReport(msgspec.Struct, frozen=True):
    """The result of an offline change, for people."""

    node_id: str
    applied_index: int
    last_index: int
    members: tuple[str, ...]
    cluster_id: str
    replayed_count: int
    """Number of entries applied by the command: the node had them, and they may have been acknowledged."""
    shard: str = ""
    """The shard that was recovered. It is empty in a cluster that never had shards."""


class OfflineNode(msgspec.Struct, frozen=True):
    """A stopped node's opened data."""

    files: FileSystem
    data_dir: str
    identity: DiskIdentity
    journal: Journal
    replica: Replica

    @classmethod
    def open(
        cls, files: FileSystem, data_dir: str, open_store: Callable[[str], Store], reads_version: int = LATEST_VERSION
    ) -> OfflineNode:
        """Open the data of a stopped node. Raises: ConfigurationError when there is none, CorruptionError."""
        identity = read_identity(files, data_dir)
        if identity is None:
            message = f"{data_dir} holds no node (there is no {FILE_NAME} in it): name the --data-dir of a stopped node"
            raise ConfigurationError(message)
        journal = Journal.open(files, f"{data_dir}/journal", node_id=identity.node_id, disk_id=identity.disk_id)
        replica = Replica(
            files=files,
            directory=f"{data_dir}/store",
            open_store=open_store,
            limits=MachineLimits(),
            reads_version=reads_version,
        )
        return cls(files, data_dir, identity, journal, replica)

    def write_cluster(self, row: ClusterRow) -> None:
        """Durably replace the record of the members."""
        Checkpoints(self.files, self.data_dir).remove()  # A repair must not bring the old members back.
        self.replica.store.write([(keys.CLUSTER, encode_row(row))])
        self.replica.store.flush()

    def raise_floor(self) -> None:
        """Durably stop entries up to the applied index from being sent."""
        index = self.replica.machine.applied_index
        self.files.replace_file(f"{self.data_dir}/{FLOOR_FILE}", str(index).encode())

    def close(self) -> None:
        """Release the files."""
        self.replica.close()
        self.journal._destroy()  # PySyncObj's name for closing


def reconfigure(
    files: FileSystem, data_dir: str, open_store: Callable[[str], Store], *, members: tuple[str, ...]
) -> OfflineReport:
    """Add members to a stopped node's record; run it on each old node, then start all with the new members.

    A new member counts once the others have confirmed its disk. Raises: ConfigurationError, CorruptionError.
    """
    node = OfflineNode.open(files, data_dir, open_store)
    try:
        machine = node.replica.machine
        _check_growth(node, machine.cluster_id, machine.members, members)
        _check_applied(node)
        node.raise_floor()
        recorded = {name: machine.members.get(name, "") for name in sorted(members)}
        node.write_cluster(msgspec.structs.replace(machine.cluster, members=recorded))
        return OfflineReport(
            node_id=node.identity.node_id,
            applied_index=machine.applied_index,
            last_index=node.journal.last_index,
            members=tuple(sorted(members)),
            cluster_id=machine.cluster_id,
            replayed_count=0,
        )
    finally:
        node.close()


def _check_applied(node: OfflineNode) -> None:
    """Raises ConfigurationError if an unapplied entry changes the membership record.

    Such an entry must be applied to the same list of members on every node, or their hashes would differ.
    """
    applied_index = node.replica.machine.applied_index
    refuse_gap(node.journal.first_index, applied_index)
    if any(changes_record(entry) for entry, _, _ in node.journal.entries(applied_index + 1, node.journal.last_index)):
        raise ConfigurationError(
            f"{node.data_dir} has not stored a change of the cluster's members or version yet: start the cluster once "
            f"with its old members, stop every node with SIGTERM, and try again"
        )


def _check_growth(node: OfflineNode, cluster_id: str, recorded: dict[str, str], members: tuple[str, ...]) -> None:
    if not cluster_id:
        message = (
            f"{node.data_dir} has not stored its cluster yet: start the cluster once with its old members, "
            f"stop every node with SIGTERM, and try again"
        )
        raise ConfigurationError(message)
    missing = sorted(set(recorded) - set(members))
    if missing:
        message = (
            f"--members leaves out {', '.join(missing)}: members can be added, not removed, because what was "
            f"acknowledged may be on the removed ones only"
        )
        raise ConfigurationError(message)
    needed = len(members) // 2 + 1
    if len(recorded) < needed:
        message = (
            f"{len(recorded)} members can't grow to {len(members)} in one step: {needed} of the new cluster must hold "
            f"data from the start. From one node, run 'falconq node recover --sole-survivor' on it and start all"
        )
        raise ConfigurationError(message)


def recover(
    files: FileSystem,
    data_dir: str,
    open_store: Callable[[str], Store],
    *,
    restore_id: str,
    reads_version: int = LATEST_VERSION,
) -> OfflineReport:
    """Make this stopped node's data the start of a new cluster; the other members must be empty, or wiped.

    All its entries are kept, applied or not; entries that only the lost nodes had are lost.
    Raises: ConfigurationError, CorruptionError.
    """
    node = OfflineNode.open(files, data_dir, open_store, reads_version)
    try:
        machine = node.replica.machine
        refuse_gap(node.journal.first_index, machine.applied_index)
        first = machine.applied_index + 1
        for entry, index, term in node.journal.entries(first, node.journal.last_index):
            node.replica.apply(index, term, entry)
            require_readable(machine.cluster.version, reads_version)
        node.replica.store.flush()
        if not machine.cluster_id and not node.files.exists(f"{data_dir}/{RESTORE_FILE}"):
            message = (
                f"{data_dir} holds no data of a formed cluster, so there is nothing to recover: just start the nodes"
            )
            raise ConfigurationError(message)
        members = tuple(sorted(machine.members))
        node.raise_floor()
        files.replace_file(f"{data_dir}/{RESTORE_FILE}", restore_id.encode())
        node.write_cluster(unformed(machine.cluster.version))
        return OfflineReport(
            node_id=node.identity.node_id,
            applied_index=machine.applied_index,
            last_index=node.journal.last_index,
            members=members,
            cluster_id=machine.cluster_id,
            replayed_count=machine.applied_index - first + 1,
            shard=machine.state.directory.copy.shard,
        )
    finally:
        node.close()
