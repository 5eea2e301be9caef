"""Story commands for disks that are always slow, for replicas that diverge, and for damaged stores."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import replace as replace_fields

from msgspec.structs import replace

from tests.sim.faults.stores import damage, damaged_images, node_of, store_directory
from tests.sim.run import Run
from tests.sim.world.cluster import Host
from tests.sim.world.disk_tree import FileNode, StoreDamage, files_of
from tests.sim.world.nodes import RunningNode
from tests.sim.world.time import US_PER_MS, Violation


class DamageCommands(ABC):
    """A mixin of the story player."""

    run: Run

    @abstractmethod
    def _host(self, name: str) -> Host: ...

    @abstractmethod
    def _pass(self, seconds: float, stop: Callable[[], bool] | None = None) -> bool: ...

    def _slow_disk(self, step_ms: str, *names: str) -> None:
        """Each write and each sync of these nodes takes this long."""
        for host in map(self._host, names):
            host.speed.step_us = int(step_ms) * US_PER_MS

    def _expect_unsynced(self, name: str, seconds: str) -> None:
        """Stops when the node has written to its journal and has not synced yet."""
        disk = self._host(name).disk

        def is_true() -> bool:
            return any(file.pending for path, file in files_of(disk.root, "") if path.endswith(".seg"))

        if not self._pass(float(seconds), is_true):
            raise Violation(self.run.states())

    def _diverge(self, name: str) -> None:
        """Corrupts the node's rolling hash. The invariants ignore the node until it is wiped."""
        host = self._host(name)
        assert isinstance(host.node, RunningNode)
        machine = host.node.node.machine
        machine._meta = replace(machine._meta, digest=bytes(len(machine.digest)))
        host.is_stranger = True

    def _damage(self, *names: str) -> None:
        """Damages the last row of each node's store. Only a snapshot, a start or a check will notice."""
        for host in map(self._host, names):
            damage(host, StoreDamage(key=max(node_of(host).store.scan_keys(b"", b"\xff"))))

    def _hide_damage(self, *names: str) -> None:
        """Damages each node's store where only a check will notice."""
        for host in map(self._host, names):
            damage(host, StoreDamage())

    def _check(self, *names: str) -> None:
        for host in map(self._host, names):
            self.run.cluster.run_as(host, node_of(host).data_check.request)

    def _set(self, name: str, value: str) -> None:
        """Changes a number of the profile for all later starts."""
        self.run.cluster.profile = replace_fields(self.run.cluster.profile, **{name: int(value)})

    def _crowd(self, name: str) -> None:
        """Makes the node's store larger than the free space of its disk, and than a snapshot."""
        directory, table = store_directory(self._host(name)), FileNode()
        table.content, table.durable = bytearray(100_000), bytearray(100_000)
        directory.names["table"] = directory.durable["table"] = table

    def _fill_disk(self, name: str) -> None:
        """Leaves the node's disk no room for a snapshot, so that it restarts when it receives one."""
        host = self._host(name)
        host.free_bytes, host.disk_bytes, host.has_store_damage = 0, 100, True

    def _expect_store_kept(self, name: str) -> None:
        """Expects that the store which `crowd` has enlarged is still in place."""
        if "table" not in store_directory(self._host(name)).names:
            raise Violation(f"{name} has deleted its store")

    def _enlarge(self, name: str) -> None:
        """Gives the node's disk room for a second store."""
        self._host(name).free_bytes = 1 << 40

    def _await(self, is_true: Callable[[], bool], seconds: str) -> None:
        if not is_true() and not self._pass(float(seconds), is_true):
            raise Violation(self.run.states())

    def _expect_repairing(self, name: str, seconds: str) -> None:
        host = self._host(name)
        self._await(lambda: host.node is not None and node_of(host).raft.is_repairing, seconds)

    def _expect_intact(self, name: str) -> None:
        """Expects the node to run with its store."""
        if node_of(self._host(name)).raft.is_repairing:
            raise Violation(f"{name} has not opened its store")

    def _expect_repaired(self, name: str, seconds: str) -> None:
        """Expects the node to be ready with an intact store, on the disk that it had."""
        host = self._host(name)
        host.is_stranger = False
        self._await(lambda: host.node is not None and not node_of(host).raft.readiness(), seconds)
        if store_directory(host).store in damaged_images(host):
            raise Violation(f"{host.name} still uses its damaged store")

    def _expect_damaged_stores(self, name: str, count: str) -> None:
        """Expects this many on the node's disk, in place or set aside."""
        if (found := len(damaged_images(self._host(name)))) != int(count):
            raise Violation(f"{found} damaged stores")

    def _expect_refusal(self, name: str, seconds: str) -> None:
        """Expects the node to exit, and to refuse its next start."""
        counts, host = self.run.cluster.counts, self._host(name)
        host.may_refuse_repair, before = True, counts.refusals_to_start
        self._await(lambda: counts.refusals_to_start > before, seconds)
