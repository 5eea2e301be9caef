"""The metrics that nodes export, for tests of what refers to them."""

import re

from prometheus_client import CollectorRegistry

from falconq_cluster.outbox.command import METRICS as RELAY_METRICS
from falconq_cluster.server.telemetry import Metrics

METRIC = re.compile(r"[\w:]*\bfalconq_[\w:]+")


def exported() -> set[str]:
    """Names of all samples that a node or a relay shows."""
    registry = CollectorRegistry()
    metrics = Metrics(registry)
    metrics.http_requests.labels("GET", "/", "200", "fast").value += 1
    metrics.http_latency.labels("GET", "/").observe(1)
    metrics.topic_dead_letters.add("t", value=1)
    metrics.consumer_is_failing.add("t", "c", value=1)
    metrics.consumer_is_rate_limited.add("t", "c", value=1)
    metrics.consumer_is_behind.add("t", "c", value=1)
    metrics.consumer_has_pause.add("t", "c", value=1)
    metrics.consumer_is_waiting_for_room.add("t", "c", value=1)
    metrics.waiting_for_room.add("t", "retention", value=1)
    for rows in (
        metrics.topic_fill,
        metrics.topic_recently_lost,
        metrics.dead_letters_expiry,
        metrics.dead_letters_fill,
    ):
        rows.add("t", value=1)
    metrics.consumer_unattended.add("t", "c", value=1)
    metrics.consumer_in_flight.add("t", "c", "low", value=1)
    metrics.consumer_long_job.add("t", "c", value=1)
    metrics.job_wait.labels("s", "t", "c").observe(1)
    metrics.job_run.labels("s", "t", "c").observe(1)
    metrics.schedule_skipped.add("t", "s", value=1)
    metrics.certificate_expiry("http").set(1)
    metrics.moves.add("failed", value=1)
    metrics.schedule_runs("refused").inc()
    metrics.consumer_lag.add("t", "c", "low", value=1)
    metrics.consumer_oldest_age.add("t", "c", "low", value=1)
    of_relays = set(METRIC.findall(RELAY_METRICS))
    return of_relays | {sample.name for metric in registry.collect() for sample in metric.samples}
