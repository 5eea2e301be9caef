"""Node metrics: copies the counters of raft, broker and storage to telemetry.

Rules:
- Counters are read at each scrape, so counting costs one addition.
"""

from collections.abc import Iterator

from falconq_cluster.server.broker.broker import Broker
from falconq_cluster.server.node.disk.disk_space import space_of
from falconq_cluster.server.node.monitoring.topic_metrics import TopicMetrics
from falconq_cluster.server.node.node import Node
from falconq_cluster.server.storage.leveldb import LevelStore
from falconq_cluster.server.telemetry import Metrics


class NodeMetrics:
    """Copies one node's counters into its metrics before each scrape."""

    def __init__(self, node: Node, service: Broker, metrics: Metrics, topics: TopicMetrics) -> None:
        self._node = node
        self._service = service
        self._metrics = metrics
        self._topics = topics
        self._seen: dict[str, int] = {}
        metrics.before_scrape(self.update)

    def update(self) -> Iterator[None]:
        """Updates every metric, step by step."""
        self._update_raft()
        yield
        self._update_broker()
        yield
        yield from self._topics.update()
        self._update_disk()

    def _grown(self, name: str, value: int) -> int:
        grown = value - self._seen.get(name, 0)
        self._seen[name] = value
        return grown

    def _update_raft(self) -> None:
        metrics, raft = self._metrics, self._node.raft
        core = self._node.driver.core
        counters = core.counters
        metrics.term.set(raft.term)
        metrics.is_leader.set(1 if raft.leads else 0)
        metrics.commit_index.set(raft.commit_index)
        metrics.applied_index.set(raft.applied_index)
        metrics.elections.inc(self._grown("campaigns", counters.campaigns))
        metrics.snapshots_sent.inc(self._grown("snapshots_served", counters.snapshots_served))
        metrics.snapshots_installed.inc(self._grown("snapshots_installed", counters.snapshots_installed))
        metrics.is_ready.set(0 if self._node.readiness() else 1)
        metrics.rivals.inc(self._grown("rivals", core.admission.rivals_count))
        metrics.members.set(1 + len(core.others))
        metrics.peers_connected.set(sum(raft.is_connected(peer) for peer in core.others))
        log_time_ms = raft.log_time_ms()
        metrics.log_time_skew.set((log_time_ms - core.clock.wall_ms()) / 1000 if log_time_ms else 0)

    def _update_broker(self) -> None:
        metrics, counted = self._metrics, self._node.engine.metrics
        for priority, count in counted.published_counts.items():
            metrics.published(priority).inc(self._grown(f"published {priority}", count))
        for priority, count in counted.delivered_counts.items():
            metrics.delivered(priority).inc(self._grown(f"delivered {priority}", count))
        metrics.duplicates.inc(self._grown("duplicates", counted.duplicate_count))
        metrics.merged.inc(self._grown("merged", counted.merged_count))
        metrics.acked.inc(self._grown("acked", counted.acked_count))
        metrics.nacked.inc(self._grown("nacked", counted.nacked_count))
        metrics.rejected.inc(self._grown("rejected", counted.rejected_count))
        metrics.changed.inc(self._grown("changed", counted.changed_count))
        metrics.cancelled.inc(self._grown("cancelled", counted.cancelled_count))
        metrics.expired_leases.inc(self._grown("expired leases", counted.lease_expired_count))
        metrics.held.set(self._node.machine.state.held_count.value)
        metrics.delayed.set(self._node.machine.state.delays.count)
        metrics.trimmed.inc(self._grown("trimmed", counted.trimmed_count))
        metrics.trimmed_bytes.inc(self._grown("trimmed_bytes", counted.trimmed_bytes))
        # An installed snapshot brings a new state, whose count starts at 0.
        metrics.lost.inc(max(self._grown("lost", self._node.machine.state.lost_count.value), 0))
        metrics.commands.inc(self._grown("commands", counted.command_count))
        metrics.operations.inc(self._grown("operations", counted.operation_count))
        metrics.rewinds.inc(self._grown("rewinds", counted.rewind_count))
        metrics.repeats.inc(self._grown("repeats", counted.repeat_count))
        metrics.unknown_outcomes.inc(self._grown("unknown_outcomes", counted.unknown_outcome_count))
        metrics.expired.inc(self._grown("expired", counted.expired_count))
        metrics.overloaded.inc(self._grown("overloaded", counted.overloaded_count))
        metrics.pulls.inc(self._grown("pulls", counted.pull_count))
        metrics.empty_pulls.inc(self._grown("empty_pulls", counted.pull_empty_count))
        metrics.linearizable_reads.inc(self._grown("linearizable_reads", counted.linearizable_count))
        metrics.read_rounds.inc(self._grown("read_rounds", counted.read_round_count))
        metrics.expired_messages.inc(self._grown("expired_messages", counted.expired_message_count))
        metrics.dead_letters.inc(self._grown("dead_letters", counted.dead_letter_count))
        metrics.left_out_results.inc(self._grown("left_out_results", counted.left_out_result_count))
        metrics.expired_consumers.inc(self._grown("expired_consumers", counted.expired_consumer_count))
        for outcome, count in counted.schedule_run_counts.items():
            metrics.schedule_runs(outcome.name.lower()).inc(self._grown(f"runs {outcome.name}", count))
        metrics.dedupe_keys.set(len(self._node.machine.state.dedupe))
        metrics.waiting.set(self._node.engine.proposer.waiting_count)
        metrics.outstanding.set(self._node.engine.proposer.outstanding_count)
        metrics.polls.set(self._service.polls_count)
        metrics.job_waits.set(self._service.job_waits.count)

    def _update_disk(self) -> None:
        metrics = self._metrics
        metrics.journal_syncs.inc(self._grown("syncs", self._node.driver.core.counters.syncs))
        metrics.journal_bytes.set(self._node.journal.bytes_on_disk)
        store = self._node.store
        metrics.intake_pauses.inc(self._grown("intake_pauses", self._node.driver.core.counters.intake_pauses))
        metrics.store_bytes.set(store.disk_bytes if isinstance(store, LevelStore) else 0)
        check, repair = self._node.data_check, self._node.damage.notes.last_repair
        metrics.store_checked.set(check.checked_ms / 1000)
        metrics.store_check_overdue.set(check.overdue_ms / 1000)
        damaged = self._node.replica.damaged
        metrics.store_is_repairing.set(damaged is not None and not damaged.is_outdated)
        metrics.store_repaired.set(0 if repair is None else repair.wall_ms / 1000)
        space = space_of(self._node.settings.data_dir)
        metrics.disk_free.set(space.free)
        metrics.disk_size.set(space.size)
