"""When a node without peers syncs on its loop, and when it leaves that to the disk's thread."""

import errno

import pytest

from falconq_cluster.server.raft.disk_worker import FAST_SYNCS, SLOW_SYNC_MS
from tests.unit.server.raft.cluster_helpers import Bench

pytestmark = pytest.mark.rule("P7")


@pytest.fixture
def alone(make_bench) -> Bench:
    bench = make_bench(member_count=1, segment_bytes=16 << 20)
    bench.advance(100)
    for _ in range(FAST_SYNCS):
        is_synced_on_loop(bench)
    return bench


def is_synced_on_loop(bench: Bench, text: str = "x") -> bool:
    blocking_count, applied_index = bench.disk.blocking_count, bench.applied_index
    bench.broker.publish(text)
    bench.driver.request_commands()
    bench.settle()
    assert bench.applied_index == applied_index + 1
    return bench.disk.blocking_count > blocking_count


def test_only_a_small_entry_is_synced_on_the_loop(alone: Bench):
    assert is_synced_on_loop(alone)
    assert not is_synced_on_loop(alone, "x" * 3000)


def test_after_a_slow_sync_the_thread_syncs_until_the_disk_is_fast_again(alone: Bench, monkeypatch: pytest.MonkeyPatch):
    run_now = alone.disk.run_now

    def slowly(steps):
        alone.clock.now_ms += SLOW_SYNC_MS
        return run_now(steps)

    with monkeypatch.context() as patch:
        patch.setattr(alone.disk, "run_now", slowly)
        assert is_synced_on_loop(alone)
    assert [is_synced_on_loop(alone) for _ in range(FAST_SYNCS + 1)] == [False] * FAST_SYNCS + [True]


def test_a_failed_sync_on_the_loop_stops_the_node_and_applies_nothing(alone: Bench):
    applied_index, alone.disk.error = alone.applied_index, OSError(errno.EIO, "failed")
    alone.broker.publish("x")
    alone.driver.request_commands()
    alone.settle()
    assert (alone.driver.is_stopped, alone.applied_index) == (True, applied_index)
    assert "could not be synced" in str(alone.fatal.pop())


def test_commands_that_results_cause_wait_for_the_next_iteration(alone: Bench):
    def publish_again(_applied) -> None:
        if len(alone.broker.applied_entries) < 500:  # Nested steps would overflow the stack.
            alone.broker.publish("x")
            alone.driver.request_commands()

    alone.broker.when_applied = publish_again
    publish_again(None)
    alone.settle()
    assert len(alone.broker.applied_entries) == 500
