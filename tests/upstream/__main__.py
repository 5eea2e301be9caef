"""`make celery-suites`: the integration tests that kombu and Celery publish, with FalconQ Cluster as their broker.

Rules:
- It fails if a test fails, or if docs/celery.md has other numbers or reasons than this run.
- `--timed` runs the tests that need an idle machine; other arguments go to pytest. The page is not compared then.
"""

from __future__ import annotations

import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from tests.deploy.tools import ROOT
from tests.upstream.running import Suite, prepare, run_share

KOMBU = Suite(
    name="kombu",
    tests="t/integration/test_falconq.py",
    share_count=1,
    not_applicable={
        "BasePriority::test_publish_": "Expect several messages from one `drain_events`; it delivers one.",
        "test_direct_routing_keys": "Expects that a message for no queue is dropped; here its publisher gets an error.",
        "test_failover_switches_to": "Expects one port in a connection; an address here names several nodes.",
    },
)
TIMED = ("multiple_on_body_failure", "with_large_header", "test_trace_log_arguments", "by_headers_complex_canvas")
"""They allow a fixed time for a log line (10 ms), for 50 tasks (2 s), for 1,000 tasks, or for the whole test."""
CELERY = Suite(
    name="celery",
    tests="t/integration",
    share_count=6,
    not_applicable={
        "::test_pubsub_|test_mem_leak_in": "Use no broker: subscriptions of the Redis backend, memory of eager tasks.",
        "test_Inspect::test_scheduled": "Expects a worker to hold a task until its `eta`; here the cluster holds it.",
        "on_rabbitmq_msg_duplication": "Is written for RabbitMQ; Celery leaves it out for Redis too.",
        "|".join(TIMED): "Need an idle machine, and run with `ARGS=--timed`.",
    },
)


def rows_of(suite: Suite, reports: list[tuple[str, str, str]]) -> list[str]:
    """The suite's rows in the two tables of the page; the last report of a test counts."""
    ends = {test: (outcome, reason) for test, outcome, reason in reports}
    outcomes = Counter(outcome for outcome, _ in ends.values())
    reasons = Counter(reason for _, reason in ends.values() if reason in suite.not_applicable.values())
    excluded_count = outcomes["skipped"] - reasons.total() + outcomes["xfail"]
    counts = (len(ends), reasons.total(), excluded_count, outcomes["passed"] + outcomes["failed"], outcomes["passed"])
    return [
        f"| {suite.tree.name} | {' | '.join(map(str, counts))} |",
        *(f"| {suite.name} | {count} | {reason} |" for reason, count in reasons.items()),
    ]


def main(arguments: list[str]) -> None:
    suites = [KOMBU, CELERY]
    if arguments == ["--timed"]:
        suites, arguments = [replace(CELERY, share_count=1, not_applicable={})], ["-k", " or ".join(TIMED)]
    prepare(sys.executable)
    page = (ROOT / "docs/celery.md").read_text()
    wrong: list[str] = []
    with ThreadPoolExecutor(sum(suite.share_count for suite in suites)) as threads:
        shares = [
            [threads.submit(run_share, suite, number, arguments) for number in range(suite.share_count)]
            for suite in suites
        ]
    for suite, ended in zip(suites, shares, strict=True):
        reports = [report for share in ended for report in share.result()]
        rows = rows_of(suite, reports)
        print(*rows, *(f"repeated: {test}" for test, outcome, _ in reports if outcome == "rerun"), sep="\n")
        wrong += [f"failed: {test}" for test, outcome, _ in reports if outcome == "failed"]
        wrong += [f"docs/celery.md lacks: {row}" for row in rows if row not in page and not arguments]
    if wrong:
        sys.exit("\n".join(wrong))


if __name__ == "__main__":
    main(sys.argv[1:])
