"""Story commands for membership changes."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial

from falconq_cluster.server.machine.commands.cluster import DropMember
from falconq_cluster.server.machine.commands.codec import decode_command, decode_entry
from falconq_cluster.server.machine.machine import NO_OP
from tests.sim.faults.member_changes import MemberChanges
from tests.sim.run import Run
from tests.sim.world.cluster import Host
from tests.sim.world.nodes import RunningNode
from tests.sim.world.time import Violation


class MemberCommands(ABC):
    """A mixin of the story player."""

    run: Run

    @abstractmethod
    def _host(self, name: str) -> Host: ...

    @abstractmethod
    def _pass(self, seconds: float, stop: Callable[[], bool] | None = None) -> bool: ...

    @property
    def _member_changes(self) -> MemberChanges:
        return self.run.nemesis.member_changes

    def _add(self, name: str, via: str) -> None:
        """Requests a new member, without starting it."""
        self._member_changes.add(name, self._host(via))

    def _remove(self, name: str, via: str) -> None:
        self._member_changes.remove(self._host(name), self._host(via))

    def _flush(self, name: str) -> None:
        """Flushes the store and compacts the journal now."""
        host = self._host(name)
        assert isinstance(host.node, RunningNode)
        self.run.cluster.run_as(host, partial(host.node.node.driver.installing.flush, is_urgent=True))

    def _reconnect(self, first: str, second: str) -> None:
        """Replaces the connection between two nodes, which loses the frames that a block has held back."""
        self.run.cluster.network.reconnect(self._host(first).name, self._host(second).name)

    def _expect_members(self, seconds: str, *names: str) -> None:
        """Expects every running node to have exactly these members, with no removal pending."""
        wanted = {self._host(name).name for name in names}

        def is_true() -> bool:
            self._member_changes.drop_removed_hosts()
            nodes = [host.node for host in self.run.cluster.live_hosts() if host.name in wanted]
            rows = [node.node.machine.cluster for node in nodes if isinstance(node, RunningNode)]
            are_settled = all(not (row.changes and row.changes.leaving) and set(row.members) == wanted for row in rows)
            return bool(rows) and are_settled

        if not is_true() and not self._pass(float(seconds), is_true):
            raise Violation(self.run.states())

    def _expect_same_leader(self, name: str, seconds: str) -> None:
        """Expects the node to remain the leader for this long."""
        if self._pass(float(seconds), lambda: self.run.leader() is not self._host(name)):
            raise Violation(self.run.states())

    def _expect_counted(self, name: str, seconds: str) -> None:
        """Stops as soon as the leader's log has the entry that makes the node a member."""

        def is_true() -> bool:
            leader = self.run.leader()
            node = None if leader is None else leader.node
            return isinstance(node, RunningNode) and self._host(name).name in node.node.driver.core.membership.voters

        if not self._pass(float(seconds), is_true):
            raise Violation(self.run.states())

    def _expect_dropped(self, name: str, seconds: str) -> None:
        """Stops as soon as the leader's log has the entry that drops the node."""
        dropped = self._host(name).name

        def is_true() -> bool:
            leader = self.run.leader()
            node = None if leader is None else leader.node
            if not isinstance(node, RunningNode):
                return False
            entries = node.journal.entries(node.applied_index + 1, node.journal.last_index)
            return any(_drops(entry, dropped) for entry, _, _ in entries)

        if not is_true() and not self._pass(float(seconds), is_true):
            raise Violation(self.run.states())


def _drops(entry: bytes, name: str) -> bool:
    operations = decode_command(decode_entry(entry)[-1]).operations if len(entry) > len(NO_OP) else []
    return any(isinstance(operation, DropMember) and operation.node == name for operation in operations)
