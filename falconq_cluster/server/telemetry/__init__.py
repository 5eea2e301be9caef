"""Telemetry: the log and the metrics."""

from falconq_cluster.server.telemetry.logs import configure_logging, json_log
from falconq_cluster.server.telemetry.metrics import METRICS_CONTENT_TYPE, OPEN_METRICS_CONTENT_TYPE, Metrics

__all__ = ("METRICS_CONTENT_TYPE", "OPEN_METRICS_CONTENT_TYPE", "Metrics", "configure_logging", "json_log")
