"""`make celery-suites`: the integration tests that kombu and Celery publish, with FalconQ Cluster as their broker.
It is Celery's result backend too, except in the tests that insist on Redis.

It fails if a test fails, or if fewer tests pass than expected, so that a suite which skips itself is noticed.
`--timed` runs the tests that need an idle machine. `--oldest` runs the suite of the oldest supported Celery.
Other arguments go to pytest, and then any number may pass.
"""

import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from tests.upstream.running import HERE, Suite, compile_once, prepare, run_share

KOMBU = Suite(
    name="kombu",
    tests="t/integration/test_falconq.py",
    share_count=1,
    passed_min=43,
    not_applicable={
        "BasePriority::test_publish_": "Expect several messages from one `drain_events`; it delivers one.",
        "test_direct_routing_keys": "Expects that a message for no queue is dropped; here its publisher gets an error.",
        "test_failover_switches_to": "Expects one port in a connection; an address here names several nodes.",
    },
)
TIMED = ("multiple_on_body_failure", "with_large_header", "test_trace_log_arguments", "by_headers_complex_canvas")
"""They allow a fixed time for a log line (10 ms), for 50 tasks (2 s), for 1,000 tasks, or for the whole test."""
RACY = "test_replaced_task_nesting_level_0"
"""It clears its result after it has sent the task, which the worker's thread may have set by then."""
CELERY = Suite(
    name="celery",
    tests="t/integration",
    share_count=5,
    passed_min=252,
    not_applicable={
        "test_mem_leak_in": "Use no broker, and measure the memory of eager tasks.",
        "test_Inspect::test_scheduled": "Expects a worker to hold a task until its `eta`; here the cluster holds it.",
        "test_error_propagates_from_chord$": "Waits a minute for a known fault of Celery, also with Redis.",
        "on_rabbitmq_msg_duplication": "Is written for RabbitMQ; Celery leaves it out for Redis too.",
        "|".join((*TIMED, RACY)): "Need an idle machine, and run with `ARGS=--timed`.",
    },
)
CELERY_WITH_REDIS = replace(
    CELERY,
    has_redis=True,
    share_count=3,
    passed_min=120,
    not_applicable={
        **CELERY.not_applicable,
        "::test_pubsub_|py::test_(decode_responses|failure_expires|chord_expires|chord_part_)": (
            "Use no broker, and test only the Redis backend."
        ),
    },
)
OLDEST_CELERY = replace(
    CELERY,
    passed_min=128,
    not_applicable={
        **CELERY.not_applicable,
        "test_multi(process|thread)_producer": "Give thousands of tasks ten seconds; Celery 5.7 skips them as broken.",
        "test_large_header": "Gives 1,000 tasks a fixed time, which needs an idle machine.",
        "test_nested_group_chord_body_chain|test_group_results_in_chain|test_nested_chain_group_lone": (
            "Expect a timeout that Celery has with Redis; here the result comes."
        ),
    },
)


def main(arguments: list[str]) -> None:
    suites = [KOMBU, CELERY, CELERY_WITH_REDIS]
    if arguments == ["--timed"]:
        suites = [replace(suite, share_count=1, not_applicable={}) for suite in (CELERY, CELERY_WITH_REDIS)]
        arguments = ["-k", " or ".join((*TIMED, RACY))]
    pins = HERE
    if arguments[:1] == ["--oldest"]:
        suites, pins, arguments = [OLDEST_CELERY], HERE / "oldest", arguments[1:]
    prepare(sys.executable, pins)
    compile_once(CELERY)
    wrong: list[str] = []
    with ThreadPoolExecutor(sum(suite.share_count for suite in suites)) as threads:
        shares = [
            [threads.submit(run_share, suite, number, arguments) for number in range(suite.share_count)]
            for suite in suites
        ]
    for suite, ended in zip(suites, shares, strict=True):
        reports = [report for share in ended for report in share.result()]
        outcomes = Counter({test: outcome for test, outcome, _ in reports}.values())  # A test's last report counts.
        print(f"{suite.title}: {', '.join(f'{count} {outcome}' for outcome, count in outcomes.most_common())}")
        for reason, count in Counter(reason for _, outcome, reason in reports if outcome == "skipped").items():
            print(f"  {count} skipped: {reason}")
        for test in (test for test, outcome, _ in reports if outcome == "rerun"):
            print(f"  retried by the suite: {test}")
        wrong += [f"failed: {test}" for test, outcome, _ in reports if outcome == "failed"]
        if not arguments and outcomes["passed"] < suite.passed_min:
            wrong.append(f"{outcomes['passed']} tests of {suite.title} passed, but {suite.passed_min} are expected")
    if wrong:
        sys.exit("\n".join(wrong))


if __name__ == "__main__":
    main(sys.argv[1:])
