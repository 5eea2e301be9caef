"""Low disks, which refuse new work and make the leader remove the finished messages of logs early."""

from contextlib import AbstractContextManager
from typing import Any
from unittest.mock import patch

from falconq_cluster.server.broker.upkeep import retention
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.views.retention_scan import RetentionScanner
from tests.sim.world.cluster import SimCluster
from tests.sim.world.nodes import DISK_LOW_BYTES

FREED_FAMILIES = ("logs", "fading", "capped", "done", "tenants", "shared")
"""The models of these families follow each removal. The others read their topics' whole history after the run."""


def set_disks(cluster: SimCluster, *, is_low: bool) -> None:
    """A low disk is within the first half of its reserve."""
    cluster.had_low_disks |= is_low
    for host in cluster.hosts.values():
        host.free_bytes, host.disk_bytes = (DISK_LOW_BYTES * 7 // 8, 100 * DISK_LOW_BYTES) if is_low else (1, 1)


def spared_histories() -> AbstractContextManager[object]:
    """Within this context, a leader removes finished messages early only from `FREED_FAMILIES`."""

    def scanner(machine: Machine, topic: TopicState, *, is_room_short: bool, **times: Any) -> RetentionScanner:
        is_freed = topic.name.partition(".")[0] in FREED_FAMILIES
        return RetentionScanner(machine, topic, is_room_short=is_room_short and is_freed, **times)

    return patch.object(retention, "RetentionScanner", scanner)
