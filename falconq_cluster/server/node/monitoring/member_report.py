"""The report of a member about itself: its log, its disk, its pauses.

Rules:
- Averages come from the node's metrics, and cover the last second in which anything was measured.
"""

from contextlib import suppress

from falconq_cluster.common.times import rfc3339
from falconq_cluster.server.clock import Clock
from falconq_cluster.server.gateway.rendering.cluster_shapes import CheckAnswer, DiskAnswer, ReportAnswer
from falconq_cluster.server.node.disk.disk_space import space_of
from falconq_cluster.server.node.node import Node
from falconq_cluster.server.telemetry import Metrics
from falconq_cluster.server.telemetry.collectors import Durations

WINDOW_MS = 1000


class Vitals:
    """Builds the health report that this node sends to the other members and shows in its status."""

    def __init__(
        self, node: Node, metrics: Metrics, clock: Clock, admin_address: str | None, host_name: str = ""
    ) -> None:
        self._host_name = host_name or None
        self._admin_address = admin_address
        self._node = node
        self._clock = clock
        self._started_at = rfc3339(clock.wall_ms())
        self._sync = _RecentMean(metrics.journal_sync_latency)
        self._loop_delay = _RecentMean(metrics.loop_delay)
        self._disk = DiskAnswer(0, 0)

    def report(self) -> ReportAnswer:
        node, raft, now_ms = self._node, self._node.raft, self._clock.monotonic_ms()
        # If the disk can't be measured, report its last known space, because the rest of the report is still needed.
        with suppress(OSError):
            self._disk = DiskAnswer(*space_of(node.settings.data_dir))
        return ReportAnswer(
            age_ms=0,
            started_at=self._started_at,
            reasons=self._node.readiness(),
            term=raft.term,
            first_index=node.journal.first_index,
            last_index=node.journal.last_index,
            commit_index=raft.commit_index,
            applied_index=raft.applied_index,
            lags_ms={name: lag_ms for name in raft.members if (lag_ms := raft.lag_ms(name)) is not None},
            sync_us=self._sync.read_us(now_ms),
            loop_delay_us=self._loop_delay.read_us(now_ms),
            waiting_operations=node.engine.proposer.waiting_count,
            journal_bytes=node.journal.bytes_on_disk,
            disk=self._disk,
            admin_address=self._admin_address,
            host_name=self._host_name,
            peers=[name for name in raft.members if name != raft.node_id and raft.is_connected(name)],
            check=self._check(),
        )

    def _check(self) -> CheckAnswer:
        check, repair = self._node.data_check, self._node.damage.notes.last_repair
        return CheckAnswer(
            checked_at=rfc3339(check.checked_ms) if check.checked_ms else None,
            percent=check.percent,
            repairing=self._node.raft.is_repairing,
            repaired_at=None if repair is None else rfc3339(repair.wall_ms),
        )


class _RecentMean:
    def __init__(self, durations: Durations) -> None:
        self._durations = durations
        self._count = self._sum_ns = self._mean_us = self._due_ms = 0

    def read_us(self, now_ms: int) -> int:
        count, sum_ns = sum(self._durations.counts), self._durations.sum_ns
        if now_ms >= self._due_ms and count > self._count:
            self._mean_us = (sum_ns - self._sum_ns) // (count - self._count) // 1000
            self._count, self._sum_ns, self._due_ms = count, sum_ns, now_ms + WINDOW_MS
        return self._mean_us
