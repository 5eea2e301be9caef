"""What nodes remember of the workers that name themselves."""

from falconq_cluster.server.broker.api.workers import WorkerInfo
from falconq_cluster.server.broker.jobs.workers import CONNECTED_MS, REPEAT_MS, WorkerRegistry
from tests.unit.server.broker.manual_clock import ManualClock

A, B, C = (WorkerInfo.of(name) for name in "abc")
NONCE = bytes(range(16))


def test_the_longest_silent_worker_is_forgotten_first() -> None:
    registry = WorkerRegistry("n1", ManualClock(), 2)
    for worker in (A, B, A, C):
        registry.seen("t", "c", worker)
    assert [registry.of_nonce("t", "c", each.tagged(NONCE)) for each in (A, B, C)] == [A, None, C]
    assert [each.worker for each in registry.to_announce()] == [A, C]


def test_a_worker_is_known_only_for_its_own_consumer_and_a_stream_keeps_its_nonce() -> None:
    registry = WorkerRegistry("n1", ManualClock(), 9)
    registry.seen("t", "c", A, stream=NONCE)
    assert (registry.of_nonce("t", "c", NONCE), registry.of_nonce("t", "other", NONCE)) == (A, None)


def test_other_members_learn_of_a_worker_and_of_its_wait_without_hearing_each_request() -> None:
    clock = ManualClock()
    here, there = WorkerRegistry("n1", clock, 9), WorkerRegistry("n2", clock, 9)
    here.seen("t", "c", A, wait_ms=20_000)
    there.heard("n1", here.to_announce())
    known, ends_ms = there.of_consumer("t", "c")[A.tag], clock.monotonic_ms() + 20_000 + CONNECTED_MS
    assert (known.node, known.is_connected(ends_ms - 1), known.is_connected(ends_ms)) == ("n1", True, False)
    here.seen("t", "c", A)
    assert here.to_announce() == there.to_announce() == []
    clock.now_ms += REPEAT_MS
    here.seen("t", "c", A)
    assert len(here.to_announce()) == 1
