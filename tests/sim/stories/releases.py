"""Story commands for upgrades and rollbacks."""

from abc import ABC, abstractmethod
from collections.abc import Callable

from falconq_cluster.server.machine.versions import LATEST_VERSION
from tests.sim.run import Run
from tests.sim.world.cluster import Host, SimCluster
from tests.sim.world.nodes import RunningNode
from tests.sim.world.time import Violation


class ReleaseCommands(ABC):
    """A mixin of the story player."""

    run: Run
    cluster: SimCluster

    @abstractmethod
    def _host(self, name: str) -> Host: ...

    @abstractmethod
    def _hosts(self, names: tuple[str, ...]) -> list[Host]: ...

    @abstractmethod
    def _pass(self, seconds: float, stop: Callable[[], bool] | None = None) -> bool: ...

    def _install(self, version: str, *names: str) -> None:
        """From their next start on, these nodes run a release that reads cluster versions up to this one."""
        for host in self._hosts(names):
            host.reads_version = _number(version)

    def _expect_version(self, version: str, seconds: str) -> None:
        """Expects every running node to have applied this cluster version."""

        def is_true() -> bool:
            nodes = [host.node for host in self.cluster.live_hosts()]
            found = {node.node.machine.cluster.version for node in nodes if isinstance(node, RunningNode)}
            return found == {_number(version)}

        if not is_true() and not self._pass(float(seconds), is_true):
            raise Violation(self.run.states())

    def _expect_refused(self, name: str, seconds: str) -> None:
        """Expects the node to exit for a reason that an operator must correct."""
        host, before = self._host(name), self.cluster.counts.refusals_to_start
        if not self._pass(float(seconds), lambda: self.cluster.counts.refusals_to_start > before and not host.node):
            raise Violation(self.run.states())


def _number(version: str) -> int:
    """A story names a cluster version by its number, or as `latest` or `next`."""
    return {"latest": LATEST_VERSION, "next": LATEST_VERSION + 1}.get(version) or int(version)
