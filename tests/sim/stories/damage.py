"""Story commands for disks that are always slow, and for replicas that diverge."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable

from msgspec.structs import replace

from tests.sim.run import Run
from tests.sim.world.cluster import Host
from tests.sim.world.disk_tree import files_of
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
