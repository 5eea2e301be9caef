"""Takes a backup of a simulated node, and restores a cluster from it.

The restored cluster is a new one, whose log begins where the backup ends. The replaced disks are kept, so that a story
can put one back.
"""

import copy
import io

from falconq_cluster.server.raft.snapshots.backup import restore, write_backup
from tests.sim.world.cluster import Host, SimCluster
from tests.sim.world.nodes import DATA_DIR, RunningNode
from tests.sim.world.store import SimStore
from tests.sim.world.time import Process, ProcessClock


class Backups:
    """Holds the latest backup."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._data = b""
        self.is_restored = False
        self.index = 0
        self.term = 0
        """The index and term of the backup's last entry."""

    def take(self, host: Host) -> None:
        """Takes a backup of the node's current state."""
        node = host.node
        assert isinstance(node, RunningNode)
        machine, store = node.node.replica.machine, node.node.replica.store
        self.index, self.term = machine.applied_index, machine.applied_term
        self._data = b"".join(write_backup(store.snapshot(), node=host.name, cluster_id=machine.cluster_id))

    def for_cluster(self, cluster: SimCluster) -> Backups:
        """Returns the latest backup, to be restored on another cluster."""
        other = copy.copy(self)
        other._cluster = cluster
        return other

    def restore_all(self) -> None:
        """Stops all nodes, and restores the backup on an empty disk for each."""
        self.is_restored = True
        for host in self._cluster.hosts.values():
            self._cluster.crash(host, restart=False)
            host.disk.wipe(keeps=True)
            self._restore(host)

    def _restore(self, host: Host) -> None:
        world = self._cluster.world
        process = Process(world, host.name, ProcessClock(world, rate=1.0, wall_offset_us=host.wall_offset_us))
        files = self._cluster.files(host, process)

        def work() -> None:
            restore(
                files,
                DATA_DIR,
                lambda path: SimStore(process, host.disk, files, path),
                self._source,
                reads_version=host.reads_version,
            )

        world.enter(process, work)
        process.is_alive = False

    def _source(self) -> io.BytesIO:
        return io.BytesIO(self._data)
