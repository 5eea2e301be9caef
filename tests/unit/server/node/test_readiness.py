"""The log says why a node isn't ready, once for each change."""

from typing import Any

from falconq_cluster.server.node.readiness import PERIOD_MS, ReadinessLog
from tests.unit.server.broker.manual_clock import ManualClock


def test_each_change_of_the_reasons_is_one_line_and_nothing_else_is() -> None:
    clock = ManualClock()
    told: list[tuple[str, dict[str, Any]]] = []
    reasons = ["no leader is known"]

    def log(event: str, **fields: Any) -> None:
        told.append((event, fields))

    readiness = ReadinessLog(lambda: (not reasons, list(reasons)), clock, log)

    def pass_time() -> None:
        for _ in range(5):
            clock.now_ms += PERIOD_MS
            clock.run_due()

    readiness.start()
    pass_time()
    reasons.append("a snapshot is being installed")
    pass_time()
    reasons.clear()
    pass_time()
    readiness.stop()
    reasons.append("the node is stopping")
    pass_time()
    assert told == [
        ("readiness_changed", {"is_ready": False, "reasons": ["no leader is known"]}),
        ("readiness_changed", {"is_ready": False, "reasons": ["no leader is known", "a snapshot is being installed"]}),
        ("readiness_changed", {"is_ready": True, "reasons": []}),
    ]
