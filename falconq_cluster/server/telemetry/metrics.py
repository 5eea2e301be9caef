"""The metrics of a node.

Rules:
- A metric is `falconq_<noun>_<unit>[_total]`, with labels of few values. Metrics of consensus and storage have the
  label `shard`. `make site` writes the help texts to docs/reference/metrics.md.
"""

from collections.abc import Callable, Iterable, Iterator

from prometheus_client import (
    CollectorRegistry,
    Counter,
    Gauge,
    ProcessCollector,
    disable_created_metrics,
    generate_latest,
)
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4
from prometheus_client.openmetrics import exposition as openmetrics

from falconq_cluster import __version__
from falconq_cluster.server.telemetry.collectors import (
    END_OF_OPEN_METRICS,
    Histograms,
    PartedMetric,
    Rows,
    RowsKind,
    Tallies,
    text_of,
)

METRICS_CONTENT_TYPE = CONTENT_TYPE_PLAIN_0_0_4
OPEN_METRICS_CONTENT_TYPE = openmetrics.CONTENT_TYPE_LATEST
SHARD = "shard-0"
"""The only Raft group."""

LATENCY_BUCKETS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0)
"""Seconds: a local sync is about 1 ms, a client gives up after 10 s, a long poll ends after 20 s."""
SYNC_BUCKETS = (0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.4, 0.8, 1.6)
"""Seconds: from a fast SSD to the point where a leader steps down (sync_stall_ms)."""
JOB_BUCKETS = (0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0, 60.0, 300.0, 900.0, 3600.0)
"""Seconds: from a job that a waiting worker takes at once to one that waits or runs for an hour."""


class Metrics:
    """Every metric of a node, in the given registry."""

    def __init__(self, registry: CollectorRegistry, *, shard: str = SHARD) -> None:
        self._registry = CollectorRegistry()
        """Metrics of few rows, each of which is written at once."""
        self._parted: list[PartedMetric] = []
        self.shard = shard
        # All counters begin with the process; a row that says so for each only costs time and storage.
        disable_created_metrics()  # type: ignore[no-untyped-call]
        self._before_scrape: list[Callable[[], Iterable[None] | None]] = []
        self._process(self._registry)
        self._http(self._registry)
        self._messages()
        self._broker()
        self._topics()
        self._room()
        self._consumers()
        self.of_topics = [each for each in self._parted if isinstance(each, Rows)]
        """The rows about topics, consumers and schedules, which each scrape writes anew."""
        self._raft()
        self._disk()
        self._certificates()
        self._shards()
        for collector in (self._registry, *self._parted):
            registry.register(collector)

    def unexported(self) -> Metrics:
        """Returns metrics that no scrape reads."""
        return Metrics(CollectorRegistry())

    def _process(self, registry: CollectorRegistry) -> None:
        build = Gauge(
            "falconq_build_info", "Always 1; the label has the node's version.", ["version"], registry=registry
        )
        build.labels(__version__).set(1)
        ProcessCollector(registry=registry)
        self.loop_delay = self._histograms(
            "falconq_loop_delay_seconds", "How late a timer ran that is due every 200 ms: stalls of the event loop."
        ).labels()
        self.gc_pauses = self._histograms(
            "falconq_gc_pause_seconds",
            "Pauses of the node for Python's garbage collection.",
            "generation",
        )

    def _http(self, registry: CollectorRegistry) -> None:
        self.http_requests = self._in_parts(
            Tallies("falconq_http_requests_total", "Completed requests.", ("method", "route", "status", "lane"))
        )
        self.http_latency = self._histograms(
            "falconq_http_latency_seconds",
            "From the request's headers to its response.",
            "method",
            "route",
            bounds_s=LATENCY_BUCKETS,
        )
        self.publish_stages = self._histograms(
            "falconq_publish_stage_seconds",
            "Time that publishes spend in each stage; 10 a second are sampled.",
            "stage",
        )
        self.quota_refusals = self._by("quota", "falconq_quota_refusals_total", "Requests refused for a quota.")
        self.http_inflight = Gauge("falconq_http_inflight_requests", "Requests in progress.", registry=registry)
        self.http_unread = Gauge(
            "falconq_http_unread_bytes", "Bytes of responses that wait for clients to read them.", registry=registry
        )
        self.http_request_buffer = Gauge(
            "falconq_http_request_buffer_bytes", "Bytes of requests that arrive or are in progress.", registry=registry
        )
        self.http_open = Gauge("falconq_http_open_connections", "Open client connections.", registry=registry)

    def _messages(self) -> None:
        self.published = self._by("priority", "falconq_published_messages_total", "Messages acknowledged by this node.")
        self.duplicates = self._counter(
            "falconq_duplicate_publishes_total", "Publishes on this node that repeated an earlier one."
        )
        self.merged = self._counter(
            "falconq_merged_publishes_total", "Publishes on this node that kept or replaced the job of a unique key."
        )
        self.delivered = self._by("priority", "falconq_delivered_messages_total", "Messages delivered by this node.")
        self.acked = self._counter("falconq_acked_messages_total", "Leased messages acknowledged through this node.")
        self.nacked = self._counter(
            "falconq_nacked_messages_total", "Leased messages returned (nack) through this node."
        )
        self.rejected = self._counter("falconq_rejected_messages_total", "Leased messages rejected through this node.")
        self.changed = self._counter(
            "falconq_changed_messages_total", "Messages whose priority or time was changed through this node."
        )
        self.cancelled = self._counter("falconq_cancelled_messages_total", "Messages cancelled through this node.")
        self.expired_leases = self._counter(
            "falconq_expired_leases_total", "Messages that this node redelivered because their lease had expired."
        )
        self.held = self._gauge(
            "falconq_held_messages",
            "Messages in flight that take memory, which those that wait for a retry do not; equal on all nodes.",
        )
        self.delayed = self._gauge(
            "falconq_delayed_messages", "Messages that wait for the time when they are due; equal on all nodes."
        )
        self.delayed_fill = self._gauge(
            "falconq_delayed_fill_ratio",
            "Used share of `delayed_max`. On the leader, that of `delayed_per_topic_max` if it is higher for a topic.",
        )
        self.trimmed = self._counter("falconq_trimmed_messages_total", "On the leader: messages removed by retention.")
        self.trimmed_bytes = self._counter("falconq_trimmed_bytes_total", "On the leader: bytes removed by retention.")
        self.lost = self._counter(
            "falconq_lost_messages_total",
            "Messages removed before a consumer had settled them, as far as this node knows; about equal on all nodes. "
            "A restart may count some again, so alert on `falconq_topic_recently_lost_messages`.",
        )
        self.dead_letters = self._counter(
            "falconq_dead_letters_total", "On the leader: messages moved to a dead-letter topic."
        )
        self.left_out_results = self._counter(
            "falconq_results_left_out_total",
            "Results that a limit, a quota or the disks had no room for. Sum all nodes.",
        )
        self.expired_messages = self._counter(
            "falconq_expired_messages_total",
            "On the leader: messages not delivered to a consumer because their time to live had ended.",
        )
        self.schedule_runs = self._by(
            "outcome",
            "falconq_schedule_runs_total",
            "On the leader: due runs of schedules that were published, missed, skipped or refused. "
            "A refused run that waits for room counts again when it is published or missed.",
        )
        self.dedupe_keys = self._gauge(
            "falconq_dedupe_remembered_keys", "Idempotency keys and producers that are remembered."
        )

    def _broker(self) -> None:
        self.commands = self._counter(
            "falconq_broker_commands_total", "Commands that this node created for its clients."
        )
        self.operations = self._counter(
            "falconq_broker_operations_total",
            "Operations in this node's commands; messages that arrive together share one.",
        )
        self.rewinds = self._counter("falconq_broker_rewinds_total", "Times that commands were resent.")
        self.repeats = self._counter(
            "falconq_broker_repeats_total", "On the leader: repeated commands that were already in the log."
        )
        self.unknown_outcomes = self._counter(
            "falconq_broker_unknown_outcomes_total", "Operations that ended with an unknown outcome (504)."
        )
        self.expired = self._counter(
            "falconq_broker_expired_operations_total", "Operations whose deadline passed before they were sent."
        )
        self.overloaded = self._counter(
            "falconq_broker_refused_operations_total",
            "Operations refused because too many wait already (429, backpressure).",
        )
        self.pulls = self._counter("falconq_broker_pulls_total", "Pulls that this node proposed.")
        self.empty_pulls = self._counter(
            "falconq_broker_empty_pulls_total", "Pulls that found no message when they were applied."
        )
        self.linearizable_reads = self._counter(
            "falconq_broker_linearizable_reads_total", "Linearizable reads on this node."
        )
        self.read_rounds = self._counter(
            "falconq_broker_read_rounds_total",
            "Queries to the leader for linearizable reads; reads that arrive together share one.",
        )
        self.waiting = self._gauge("falconq_broker_waiting_operations", "Operations that wait to be sent.")
        self.outstanding = self._gauge(
            "falconq_broker_outstanding_commands", "Commands of this node that are not applied yet."
        )
        self.polls = self._gauge("falconq_broker_waiting_polls", "Consume requests that wait for a message.")
        self.job_waits = self._gauge("falconq_broker_waiting_lookups", "Lookups that wait for the end of a job.")

    def _topics(self) -> None:
        labels = ("topic", "priority")
        self.topic_published = self._rows(
            CounterMetricFamily, "falconq_topic_published_messages_total", "Messages acknowledged by this node.", labels
        )
        self.topic_delivered = self._rows(
            CounterMetricFamily, "falconq_topic_delivered_messages_total", "Messages delivered by this node.", labels
        )
        self.topic_redelivered = self._rows(
            CounterMetricFamily,
            "falconq_topic_redelivered_messages_total",
            "Delivered messages that had been delivered before.",
            ("topic",),
        )
        self.topic_acked = self._rows(
            CounterMetricFamily,
            "falconq_topic_acked_messages_total",
            "Leased messages acknowledged through this node.",
            ("topic",),
        )
        self.topic_dead_letters = self._rows(
            CounterMetricFamily,
            "falconq_topic_dead_letters_total",
            "On the leader: messages moved to the topic's dead-letter topic.",
            ("topic",),
        )
        self.topic_stored = self._rows(
            GaugeMetricFamily, "falconq_topic_stored_messages", "On the leader: messages that the topic keeps.", labels
        )
        self.topic_stored_bytes = self._rows(
            GaugeMetricFamily,
            "falconq_topic_stored_bytes",
            "On the leader: size of all that the topic keeps, including delayed messages and outcomes.",
            ("topic",),
        )
        self.largest_topic_bytes = self._rows(
            GaugeMetricFamily,
            "falconq_largest_topic_bytes",
            "Size of the three largest topics, each with the consumer that has most unfinished messages, if any has.",
            ("topic", "consumer"),
        )
        self.topic_delayed = self._rows(
            GaugeMetricFamily,
            "falconq_topic_delayed_messages",
            "On the leader: messages that wait for the time when they are due.",
            ("topic",),
        )
        self.topic_outcome_bytes = self._rows(
            GaugeMetricFamily,
            "falconq_topic_outcome_bytes",
            "On the leader: size of the results and histories of jobs, for topics that have any.",
            ("topic",),
        )
        self.topic_oldest_age = self._rows(
            GaugeMetricFamily,
            "falconq_topic_oldest_age_seconds",
            "On the leader: age of the oldest message that the topic keeps; 0 if there is none.",
            labels,
        )
        self.summed_topics = self._gauge(
            "falconq_topic_summed_topics", "Topics beyond `metrics_topics_max`, which are added up as `(other)`."
        )

    def _room(self) -> None:
        self.topic_fill = self._rows(
            GaugeMetricFamily,
            "falconq_topic_fill_ratio",
            "On the leader: the used share of the tightest limit that refuses publishes, for topics that have one. "
            "Accepted work can take it beyond 1. `(other)` has the highest of the rest.",
            ("topic",),
        )
        self.waiting_for_room = self._rows(
            GaugeMetricFamily,
            "falconq_waiting_for_room",
            "1 while accepted work waits until this `limit` lets it write into the topic; about equal on all nodes.",
            ("topic", "limit"),
        )
        self.topic_recently_lost = self._rows(
            GaugeMetricFamily,
            "falconq_topic_recently_lost_messages",
            "Unfinished messages and dead letters that retention dropped in the last 15 minutes, only while there are "
            "any; about equal on all nodes. A purge does not count, nor does what a node replays at its start.",
            ("topic",),
        )
        self.dead_letters_lost = self._rows(
            GaugeMetricFamily,
            "falconq_topic_lost_dead_letters",
            "On the leader: letters that retention has ever dropped from the dead-letter topic while it had no "
            "consumer.",
            ("topic",),
        )
        self.dead_letters_expiry = self._rows(
            GaugeMetricFamily,
            "falconq_topic_dead_letter_expiry_seconds",
            "On the leader: time until the dead-letter topic or queue drops an unsettled letter for its age, only "
            "while it has one. `(other)` has the shortest of the rest.",
            ("topic",),
        )
        self.dead_letters_fill = self._rows(
            GaugeMetricFamily,
            "falconq_topic_dead_letter_fill_ratio",
            "On the leader: for a dead-letter topic or queue that drops by size, the share of that size which its "
            "oldest unsettled letter and the later ones take. `(other)` has the highest of the rest.",
            ("topic",),
        )

    def _consumers(self) -> None:
        labels = ("topic", "consumer", "priority")
        self.consumer_lag = self._rows(
            GaugeMetricFamily,
            "falconq_consumer_lag_messages",
            "On the leader: messages not delivered to the consumer yet.",
            labels,
        )
        self.consumer_oldest_age = self._rows(
            GaugeMetricFamily,
            "falconq_consumer_oldest_age_seconds",
            "On the leader: age of the oldest message not delivered to the consumer yet; 0 if there is none.",
            labels,
        )
        self.consumer_in_flight = self._rows(
            GaugeMetricFamily,
            "falconq_consumer_in_flight_messages",
            "On the leader: messages of the consumer that are leased or wait for redelivery; not part of its lag.",
            labels,
        )
        self.consumer_redelivered = self._rows(
            CounterMetricFamily,
            "falconq_consumer_redelivered_messages_total",
            "Messages that this node delivered to the consumer, which had received them before.",
            labels,
        )
        self.consumer_failed = self._rows(
            CounterMetricFamily,
            "falconq_consumer_failed_deliveries_total",
            "On the leader: the consumer's deliveries that ended in a nack, a rejection or an expired lease.",
            ("topic", "consumer"),
        )
        self.consumer_is_failing = self._rows(
            GaugeMetricFamily,
            "falconq_consumer_is_failing",
            "On the leader: 1 while most of the consumer's recent deliveries fail; `(other)` counts such consumers.",
            ("topic", "consumer"),
        )
        self.consumer_is_rate_limited = self._rows(
            GaugeMetricFamily,
            "falconq_consumer_is_rate_limited",
            "On the leader: 1 while the consumer's workers take all that its delivery rates and timed pauses allow.",
            ("topic", "consumer"),
        )
        self.consumer_is_behind = self._rows(
            GaugeMetricFamily,
            "falconq_consumer_is_behind",
            "On the leader: 1 while the consumer's backlog grows, or will last for more than 15 minutes.",
            ("topic", "consumer"),
        )
        self.consumer_has_pause = self._rows(
            GaugeMetricFamily,
            "falconq_consumer_has_pause",
            "On the leader: 1 while the consumer has a backlog, and it or one of its keys is paused for a time.",
            ("topic", "consumer"),
        )
        self.consumer_is_waiting_for_room = self._rows(
            GaugeMetricFamily,
            "falconq_consumer_is_waiting_for_room",
            "On the leader: 1 while forwards of the consumer wait for room.",
            ("topic", "consumer"),
        )
        self.consumer_unattended = self._rows(
            GaugeMetricFamily,
            "falconq_consumer_unattended_messages",
            "On the leader: jobs that are due, only while no worker has taken one for a minute. `consumer` is empty "
            "for a work queue that has never had a worker.",
            ("topic", "consumer"),
        )
        self.consumer_long_job = self._rows(
            GaugeMetricFamily,
            "falconq_consumer_long_job_seconds",
            "On the leader: the age of the consumer's oldest running job, only while that is unusually long.",
            ("topic", "consumer"),
        )
        self.job_wait = self._histograms(
            "falconq_consumer_job_wait_seconds",
            "On the leader: time from when a job was due until its first try began, estimated from a sample.",
            *("shard", "topic", "consumer"),
            bounds_s=JOB_BUCKETS,
        )
        self.job_run = self._histograms(
            "falconq_consumer_job_run_seconds",
            "On the leader: time for which a job's handler ran, estimated from a sample.",
            *("shard", "topic", "consumer"),
            bounds_s=JOB_BUCKETS,
        )
        self.schedule_skipped = self._rows(
            GaugeMetricFamily,
            "falconq_schedule_runs_skipped_in_a_row",
            "On the leader: the runs that a schedule has skipped in a row, only while they are three or more.",
            ("topic", "schedule"),
        )
        self.expired_consumers = self._counter(
            "falconq_expired_consumers_total", "On the leader: consumers deleted because they were unused."
        )
        self.unshown_consumers = self._gauge(
            "falconq_consumer_unshown_consumers",
            "On the leader: consumers beyond what one scrape reads, which are not shown at all.",
        )
        self.summed_consumers = self._gauge(
            "falconq_consumer_summed_consumers",
            "On the leader: consumers beyond `metrics_consumers_max`, which are added up as `(other)`.",
        )

    def _raft(self) -> None:
        self.term = self._gauge("falconq_raft_current_term", "The current Raft term.")
        self.is_leader = self._gauge("falconq_raft_is_leader", "1 on the leader, else 0.")
        self.commit_index = self._gauge("falconq_raft_commit_index", "Last committed index.")
        self.applied_index = self._gauge("falconq_raft_applied_index", "Last applied index.")
        self.elections = self._counter("falconq_raft_elections_total", "Elections that this node started.")
        self.snapshots_sent = self._counter("falconq_raft_sent_snapshots_total", "Snapshots sent completely.")
        self.snapshots_installed = self._counter("falconq_raft_installed_snapshots_total", "Snapshots installed.")
        self.rivals = self._counter(
            "falconq_raft_refused_processes_total", "Refused connections of a second process with a member's name."
        )
        self.members = self._gauge("falconq_raft_configured_members", "Members of the cluster, including this node.")
        self.peers_connected = self._gauge("falconq_raft_connected_peers", "Other members that are connected.")
        self.is_ready = self._gauge("falconq_node_is_ready", "1 while /readyz says that this node serves, else 0.")
        self.log_time_skew = self._gauge(
            "falconq_raft_log_time_skew_seconds", "Log time minus the wall clock of this node."
        )

    def _disk(self) -> None:
        self.journal_syncs = self._counter("falconq_journal_syncs_total", "Journal groups synced (fdatasync).")
        self.journal_sync_latency = self._histograms(
            "falconq_journal_sync_seconds", "Time to write and sync a group.", "shard"
        ).labels(self.shard)
        self.journal_bytes = self._gauge("falconq_journal_size_bytes", "Journal files on disk.")
        self.store_bytes = self._gauge("falconq_store_size_bytes", "Store files on disk.")
        self.intake_pauses = self._counter(
            "falconq_store_intake_pauses_total",
            "Times that the leader accepted no commands until its store had compacted.",
        )
        self.store_checked = self._gauge(
            "falconq_store_checked_timestamp_seconds", "End of the last whole check of store and journal; 0 if none."
        )
        self.store_check_overdue = self._gauge(
            "falconq_store_check_overdue_seconds", "Time for which a periodic check has been due without one ending."
        )
        self.store_is_repairing = self._gauge("falconq_store_is_repairing", "1 while the store is damaged.")
        self.store_repaired = self._gauge(
            "falconq_store_repaired_timestamp_seconds", "End of the last repair of the store; 0 if none."
        )
        self.disk_free = self._gauge("falconq_disk_free_bytes", "Free space in the file system of the data directory.")
        self.disk_size = self._gauge("falconq_disk_size_bytes", "Size of the data directory's file system.")

    def _certificates(self) -> None:
        self._certificate_expiry = Gauge(
            "falconq_certificate_expiry_timestamp_seconds",
            "When the first certificate that the port `http` or `raft` uses or trusts expires. Absent without TLS.",
            ["shard", "port"],
            registry=self._registry,
        )

    def certificate_expiry(self, port: str) -> Gauge:
        return self._certificate_expiry.labels(self.shard, port)

    def _shards(self) -> None:
        self.directory_shards = self._gauge("falconq_directory_shards", "Shards that the directory names, at least 1.")
        self.directory_position = self._gauge("falconq_directory_position", "The last change in this node's directory.")
        self.directory_copy_age = self._gauge(
            "falconq_directory_copy_age_seconds",
            "Time since this node's copy of the directory was known to be complete.",
        )
        self.fenced_families = self._gauge("falconq_families_moving", "Families that refuse requests while they move.")
        self.moves = self._rows(
            GaugeMetricFamily,
            "falconq_family_moves",
            "Families whose move is in the `state` running, retrying or failed, by this node's directory.",
            ("state",),
        )
        self.relayed = self._rows(
            CounterMetricFamily,
            "falconq_relayed_requests_total",
            "Requests relayed to the shard `home`: responded, unavailable, unknown or refused.",
            ("home", "outcome"),
        )

    def _by(self, label: str, name: str, meaning: str) -> Callable[[str], Counter]:
        """The counter of each value of the label."""
        counter = Counter(name, meaning, ["shard", label], registry=self._registry)
        return lambda value: counter.labels(self.shard, value)

    def _rows(self, kind: RowsKind, name: str, meaning: str, labels: tuple[str, ...]) -> Rows:
        return self._in_parts(Rows(kind, name, meaning, labels, self.shard))

    def _histograms(
        self, name: str, meaning: str, *labels: str, bounds_s: tuple[float, ...] = SYNC_BUCKETS
    ) -> Histograms:
        return self._in_parts(Histograms(name, meaning, labels, bounds_s))

    def _in_parts[Parted: PartedMetric](self, metric: Parted) -> Parted:
        self._parted.append(metric)
        return metric

    def _counter(self, name: str, meaning: str) -> Counter:
        return Counter(name, meaning, ["shard"], registry=self._registry).labels(self.shard)

    def _gauge(self, name: str, meaning: str) -> Gauge:
        return Gauge(name, meaning, ["shard"], registry=self._registry).labels(self.shard)

    def before_scrape(self, update: Callable[[], Iterable[None] | None]) -> None:
        """Runs `update` before each scrape, for values that are cheaper to read than to maintain.

        `update` may return an iterator, to run in steps.
        """
        self._before_scrape.append(update)

    def scrape(self, *, is_open: bool = False) -> Iterator[bytes]:
        """All metrics; each part takes at most a few milliseconds, and some are empty.

        In Prometheus' text format, or with `is_open` in that of OpenMetrics, which has exemplars.
        """
        for update in self._before_scrape:
            for _ in update() or ():
                yield b""
        write = openmetrics.generate_latest if is_open else generate_latest
        for family in self._registry.collect():
            yield text_of(family, write)
        for metric in self._parted:
            yield from metric.texts(write)
        if is_open:
            yield END_OF_OPEN_METRICS
