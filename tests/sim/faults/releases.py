"""Mixed releases: nodes are upgraded and rolled back while the cluster serves.

`rolling_upgrade` goes from an earlier cluster version to the latest one, so the product's own version gates are used.
Every node runs today's code, and is only told which version it can read. `next_release` goes on to a future release,
whose new operation is played by `AckAndAppend`.

A node is rolled back only while no node has reported that the cluster's version has risen. The version may still rise
before that node is back. It then refuses to start, and gets the release that it asks for.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from unittest.mock import patch

import msgspec

from falconq_cluster.server.broker.proposals import queue
from falconq_cluster.server.machine import machine
from falconq_cluster.server.machine.commands.access import RevokeToken
from falconq_cluster.server.machine.commands.base import Unsupported
from falconq_cluster.server.machine.commands.cluster import Tick
from falconq_cluster.server.machine.commands.codec import (
    Command,
    CommandError,
    Header,
    appendable,
    encode_command,
    read_command,
)
from falconq_cluster.server.machine.commands.deliver import AckAndAppend
from falconq_cluster.server.machine.versions import LATEST_VERSION
from tests.sim.clients.publishers import DONE, Request
from tests.sim.clients.workload import Workload
from tests.sim.world.cluster import Host, SimCluster
from tests.sim.world.nodes import RunningNode
from tests.sim.world.time import Violation

NEXT_VERSION = LATEST_VERSION + 1
ROLLBACK_SHARE = 0.3


class Releases:
    """The faults that restart a node with another release."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster

    def rolling_upgrade(self) -> bool:
        return self._switch(self._cluster.profile.old_version, LATEST_VERSION)

    def next_release(self) -> bool:
        return self._switch(LATEST_VERSION, NEXT_VERSION)

    def heal(self) -> None:
        """Finishes the upgrade to the latest version."""
        for host in self._cluster.hosts.values():
            if host.reads_version < LATEST_VERSION:
                self._install(host, LATEST_VERSION)

    def _switch(self, old: int, new: int) -> bool:
        world, hosts = self._cluster.world, list(self._cluster.hosts.values())
        outdated = [host for host in hosts if host.reads_version < new]
        if self._cluster.version <= old and world.happens(ROLLBACK_SHARE):
            host = world.random.choice(hosts)
            return host not in outdated and self._install(host, old)
        return bool(outdated) and self._install(world.random.choice(outdated), new)

    def _install(self, host: Host, version: int) -> bool:
        host.reads_version = version
        self._cluster.note_release(host)
        self._cluster.crash(host, is_power_loss=self._cluster.world.happens(0.2))
        return True


class FutureOperation(RevokeToken, frozen=True, tag=255):
    """An operation that no release knows."""


class UnknownOperations(Workload):
    """Submits what only other releases would: operations that the leader cannot decode, and `Tick`.

    The leader must refuse the former, and apply the rest of their command.
    """

    def start(self) -> None:
        def then(request: Request) -> None:
            if request.state == DONE or request.code not in ("", "operation_unknown"):
                raise Violation(f"an unknown operation gets {request.result or request.code}")
            self.done_count += request.code == "operation_unknown"
            self._soon(self.start, 1000)

        def tick(host: Host) -> None:
            node = host.node.node
            if node.raft.is_leader:
                node.engine._queue.offer_opening("tick", encode_command(Command("", 0, 0, [Tick()])))
                node.raft.request_step()

        for host in () if self._is_over else self._cluster.live_hosts():
            self._cluster.run_as(host, partial(tick, host))
        self._submit(FutureOperation(0, "unknown"), then)


@contextmanager
def two_releases(cluster: SimCluster) -> Iterator[None]:
    """Within this context, only nodes with the next release know `AckAndAppend`."""

    def knows_all() -> bool:
        process = cluster.world.current
        host = None if process is None else cluster.hosts.get(process.name)
        node = None if host is None else host.node
        return not isinstance(node, RunningNode) or node.node.settings.reads_version >= NEXT_VERSION

    def read(data: bytes) -> Command:
        command = read_command(data)
        return command if knows_all() else _as_older(command)

    def append(data: bytes, header: Header) -> bytes:
        taken = appendable(data, header)
        if knows_all():
            return taken
        try:
            command = read_command(taken)
        except CommandError:
            return taken
        known = _as_older(command)
        return taken if known is command else encode_command(known)

    with (
        patch.object(AckAndAppend, "since", NEXT_VERSION),
        patch.object(machine, "read_command", read),
        patch.object(queue, "appendable", append),
    ):
        yield


def _as_older(command: Command) -> Command:
    """Returns the command as a release without `AckAndAppend` would read it."""
    if not any(type(operation) is AckAndAppend for operation in command.operations):
        return command
    return msgspec.structs.replace(
        command,
        operations=[
            Unsupported() if type(operation) is AckAndAppend else operation for operation in command.operations
        ],
    )
