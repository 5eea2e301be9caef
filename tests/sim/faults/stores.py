"""Damages the stores of any number of members, and decides whether the cluster must heal by itself (P27).

If the rules promise nothing, the damage is undone, as a specialist might salvage the files. The cluster must then go on
from those stores without loss, which shows that no node has destroyed a last copy.
"""

from collections.abc import Callable

from falconq_cluster.server.node.node import Node
from falconq_cluster.server.raft.repair import checkpoints
from falconq_cluster.server.raft.repair.notes import DAMAGE_FILE
from tests.sim.world.cluster import Host, SimCluster
from tests.sim.world.disk_tree import DirectoryNode, FileNode, StoreDamage, StoreImage, directories_of
from tests.sim.world.nodes import DATA_DIR, RunningNode
from tests.sim.world.time import US_PER_S

REVIEW_US = 3 * US_PER_S


class StoreFaults:
    """The damaged stores of one cluster."""

    def __init__(self, cluster: SimCluster, leader: Callable[[], Host | None]) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._leader = leader
        self._is_reviewing = False

    def store_damage(self) -> bool:
        """Prefers the leader, and members that receive a snapshot."""
        world, hosts = self._world, self._cluster.live_hosts()
        pulling = [host for host in hosts if node_of(host).driver.installing.is_installing]
        leading = [host for host in hosts if host is self._leader()]
        hosts = [host for host in world.random.choice((hosts, pulling, leading)) or hosts if _may_repair(host)]
        if not hosts:
            return False
        host = world.random.choice(hosts)
        image = store_directory(host).store
        assert image is not None
        row = StoreDamage(key=world.random.choice(image.keys))
        damage(host, world.random.choice((row, row, StoreDamage(), StoreDamage(is_at_open=True))))
        world.note(host.name, "store is damaged", image.damage)
        if not self._is_reviewing:
            self._is_reviewing = True
            self._review()
        return True

    def are_intact(self) -> bool:
        """Whether every member runs with an intact store."""
        return all(
            host.node is not None and not node_of(host).raft.is_repairing and not store_directory(host).store.damage
            for host in self._staying()
        )

    def _staying(self) -> list[Host]:
        return [host for host in self._cluster.hosts.values() if host.node is not None or not host.is_leaving]

    def _review(self) -> None:
        self._world.at(REVIEW_US, self._review)
        hosts = self._staying()
        if any(host.node is None for host in hosts):
            return
        damaged = [host for host in hosts if node_of(host).raft.is_repairing]
        intact = [node_of(host) for host in hosts if host not in damaged and _counts(node_of(host))]
        if damaged and not any(all(_reaches(node, node_of(host)) for host in damaged) for node in intact):
            for host in damaged:
                self._salvage(host)

    def _salvage(self, host: Host) -> None:
        self._world.note(host.name, "store is salvaged", "")
        self._cluster.crash(host, is_power_loss=True)
        for image in damaged_images(host):
            image.damage = None
        data = _data_directory(host)
        data.names.pop(DAMAGE_FILE, None)
        data.durable.pop(DAMAGE_FILE, None)


def node_of(host: Host) -> Node:
    assert isinstance(host.node, RunningNode)
    return host.node.node


def damage(host: Host, place: StoreDamage) -> None:
    image = store_directory(host).store
    assert image is not None
    image.damage, host.has_store_damage = place, True


def damaged_images(host: Host) -> list[StoreImage]:
    return [each.store for each in directories_of(host.disk.root) if each.store is not None and each.store.damage]


def store_directory(host: Host) -> DirectoryNode:
    """The directory that the pointer names."""
    stores = _data_directory(host).names["store"]
    assert isinstance(stores, DirectoryNode)
    pointer = stores.names.get("CURRENT")
    directory = stores.names[pointer.content.decode() if isinstance(pointer, FileNode) else "0"]
    assert isinstance(directory, DirectoryNode)
    return directory


def _data_directory(host: Host) -> DirectoryNode:
    directory = host.disk.root.names[DATA_DIR.strip("/")]
    assert isinstance(directory, DirectoryNode)
    return directory


def _may_repair(host: Host) -> bool:
    return not node_of(host).raft.is_repairing and checkpoints.FILE_NAME in _data_directory(host).durable


def _counts(node: Node) -> bool:
    return bool(node.machine.cluster_id) and node.driver.core.membership.self_counts()


def _reaches(intact: Node, damaged: Node) -> bool:
    """Whether the intact node's log reaches the start of the other's journal."""
    first_index = damaged.journal.first_index
    is_past = intact.journal.first_index > first_index
    return is_past or intact.journal.term_at(first_index) == damaged.journal.term_at(first_index)
