"""Jobs that were published one by one cost no more when a worker acknowledges many of them together."""

from falconq_cluster.server.machine.commands.append import AppendManyKept, Part
from falconq_cluster.server.machine.commands.deliver import SettleItem, SettleJobs, SettleKind, WorkerName
from falconq_cluster.server.machine.delivery.facts import TAG_BYTES
from falconq_cluster.server.machine.format.records import pack_record
from tests.costs import lines_run_by
from tests.unit.server.machine.dead_topics import NONCE, lease, node_with

WORKER = WorkerName("w1", None, None, None)


def lines_for_each_result(count: int) -> float:
    node = node_with()
    for _ in range(count):
        part = Part(0, 0, 1, pack_record(b"1", None, None))
        node.command(AppendManyKept(0, "t", [part], may_create=False, keeps_ms=[60_000]))
    items = [SettleItem(SettleKind.ACK, *position, NONCE) for position in lease(node, count)]
    operation = SettleJobs(0, "t", "c", items, [b"2"] * count, {NONCE[-TAG_BYTES:]: WORKER})
    lines = lines_run_by(lambda: node.command(operation))
    assert len(items) == count
    assert not node.machine.state.topics["t"].consumers["c"].in_flight
    return lines / count


def test_a_result_costs_as_much_in_a_large_settlement_as_in_a_small_one() -> None:
    assert lines_for_each_result(384) < 1.1 * lines_for_each_result(64)
