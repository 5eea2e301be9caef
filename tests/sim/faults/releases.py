"""Two releases in one cluster: nodes that are upgraded and rolled back, and what the older release does not know.

What lives here: the fault that changes a node's release, and the next release's operation: `AckAndAppend`, for as long
as `two_releases` lasts.
Rules: nodes begin with the older release. One is rolled back only while nobody says that the cluster's version has
risen. It may rise all the same before that node is back: then the node asks for the newer release, and gets it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

import msgspec

from falconq_cluster.broker.proposals import queue
from falconq_cluster.machine import machine
from falconq_cluster.machine.commands.base import Unsupported
from falconq_cluster.machine.commands.codec import (
    Command,
    CommandError,
    Header,
    appendable,
    encode_command,
    read_command,
)
from falconq_cluster.machine.commands.deliver import AckAndAppend
from falconq_cluster.machine.versions import LATEST_VERSION
from tests.sim.world.cluster import SimCluster
from tests.sim.world.nodes import RunningNode

NEXT_VERSION = LATEST_VERSION + 1
ROLLS_BACK = 0.3
"""How often a node with the newer release gets the older one again, if it may."""


class Releases:
    """The fault of one run."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster

    def other_release(self) -> bool:
        """A node is restarted with the other release, not always cleanly."""
        world = self._cluster.world
        host = world.random.choice(list(self._cluster.hosts.values()))
        if host.reads_version == NEXT_VERSION:
            if self._cluster.version == NEXT_VERSION or not world.happens(ROLLS_BACK):
                return False
            host.reads_version = LATEST_VERSION
        else:
            host.reads_version = NEXT_VERSION
        self._cluster.note_release(host)
        self._cluster.crash(host, is_power_loss=world.happens(0.2))
        return True


@contextmanager
def two_releases(cluster: SimCluster) -> Iterator[None]:
    """Only nodes with the newer release know the operation."""

    def knows_all() -> bool:
        process = cluster.world.current
        node = None if process is None else cluster.host_of(process).node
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
    """The command as a release reads it that does not know the operation."""
    if not any(isinstance(operation, AckAndAppend) for operation in command.operations):
        return command
    return msgspec.structs.replace(
        command,
        operations=[
            Unsupported() if isinstance(operation, AckAndAppend) else operation for operation in command.operations
        ],
    )
