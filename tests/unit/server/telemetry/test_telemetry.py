"""Scrapes go in parts, and the collector of cycles is spared."""

import gc
import io
import logging
from collections.abc import Iterator

import pytest
import structlog
from prometheus_client import CollectorRegistry, Histogram, generate_latest

from falconq_cluster.server.node.resources.garbage import time_collections
from falconq_cluster.server.stalls import PERIOD_MS, StallDetector
from falconq_cluster.server.telemetry import Metrics, configure_logging
from falconq_cluster.server.telemetry.collectors import ROWS_MAX, Histograms
from tests.unit.server.broker.manual_clock import ManualClock


def lasting(shown: bytes) -> list[bytes]:
    """Without what the process measures of itself: it works from one scrape to the next."""
    return [line for line in shown.splitlines() if not line.startswith(b"process_")]


def test_the_parts_of_a_scrape_are_the_whole_and_no_part_is_more_than_one_metric() -> None:
    registry = CollectorRegistry()
    metrics = Metrics(registry)
    for number in range(2 * ROWS_MAX + 1):
        metrics.consumer_lag.add("t", f"c{number}", "low", value=number)
    parts = list(metrics.scrape())
    assert [part.count(b"consumer_lag_messages{") for part in parts if b"consumer_lag" in part] == [
        ROWS_MAX,
        ROWS_MAX,
        1,
    ]
    assert lasting(b"".join(parts)) == lasting(generate_latest(registry))
    assert max(part.count(b"# HELP") for part in parts) == 1


def test_an_update_before_a_scrape_may_go_in_steps_and_is_done_before_anything_is_shown() -> None:
    metrics = Metrics(CollectorRegistry())
    steps: list[int] = []

    def update() -> Iterator[None]:
        for number in range(3):
            steps.append(number)
            yield
        metrics.http_open.set(7)

    metrics.before_scrape(update)
    scrape = metrics.scrape()
    for done in (1, 2, 3):
        assert next(scrape) == b""
        assert len(steps) == done
    assert b"falconq_http_open_connections 7.0\n" in b"".join(scrape)


@pytest.mark.parametrize(
    ("log_format", "is_terminal", "is_json"),
    [("auto", True, False), ("auto", False, True), ("json", True, True), ("console", False, False)],
)
def test_people_at_a_terminal_read_text_and_programs_json(log_format: str, *, is_terminal: bool, is_json: bool) -> None:
    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return is_terminal

    stream = Terminal()
    try:
        configure_logging(level="info", log_format=log_format, stream=stream)
        structlog.get_logger().info("node_started", http="http://127.0.0.1:8080")
    finally:
        structlog.reset_defaults()
    assert stream.getvalue().startswith("{") is is_json
    assert "http://127.0.0.1:8080" in stream.getvalue()


def test_a_histogram_has_the_samples_that_the_library_would_give() -> None:
    ours = Histograms("took_seconds", "", ("a",), (0.001, 1.0))
    theirs = Histogram("took_seconds", "", ("a",), buckets=(0.001, 1.0), registry=None)
    for label, seconds in (("x", 0), ("x", 0.5), ("x", 1.0), ("x", 7), ("y", 0.001)):
        ours.labels(label).observe(seconds)
        theirs.labels(label).observe(seconds)
    [found], [wanted] = ours.collect(), theirs.collect()
    assert found.samples == [sample for sample in wanted.samples if not sample.name.endswith("_created")]


def test_stalls_of_the_loop_and_collections_of_garbage_are_counted() -> None:
    registry, clock = CollectorRegistry(), ManualClock()
    metrics, stalls = Metrics(registry), StallDetector(clock)
    stalls.start()
    stalls.on_delay = metrics.loop_delay.add
    time_collections(clock, metrics)
    for late_ms in (0, 300):
        clock.now_ms += PERIOD_MS + late_ms
        clock.run_due()
    gc.collect()
    gc.callbacks.pop()
    assert registry.get_sample_value("falconq_loop_delay_seconds_count") == 2
    assert registry.get_sample_value("falconq_loop_delay_seconds_sum") == 0.3
    assert registry.get_sample_value("falconq_gc_pause_seconds_count", {"generation": "2"})


def test_a_name_cannot_send_escape_sequences_or_forged_lines_to_the_console_log() -> None:
    stream = io.StringIO()
    try:
        configure_logging(level="info", log_format="console", stream=stream)
        structlog.get_logger().info("access_refused", topic="\x1b]0;title\x07\x9b2J\nforged")
        logging.getLogger("library").error("bad \x1b[2J", exc_info=ValueError("\x1b[2J"))
    finally:
        structlog.reset_defaults()
    first, *others = stream.getvalue().splitlines()
    assert r"\x1b]0;title\x07\x9b2J\nforged" in first
    assert others[-1] == r"ValueError: \x1b[2J"
    assert all(line.isprintable() for line in others)
