"""The leader releases delayed messages when they are due, however many there are, and whoever leads."""

from falconq_cluster.server.broker.upkeep.delayed import OUTSTANDING_MAX
from falconq_cluster.server.machine.commands.append import AppendMany, Part, ReleaseDelayed
from falconq_cluster.server.machine.commands.codec import decode_command, decode_entry
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.limits import MachineLimits
from tests.unit.server.broker.loopback import Loopback, settled, stored

BACKLOG = MachineLimits().release_keys_max * 4
"""Releasing this many messages takes twenty entries, because each has its own due time."""


def with_backlog() -> Loopback:
    """Returns a cluster whose delayed messages have all just become due."""
    cluster = settled("n1", "n2", leader="n1")
    for number in range(BACKLOG):
        part = Part(0, 0, 1, pack_record(f"{number}".encode()), delay_ms=10_000 + number)
        cluster["n1"].submit(AppendMany(0, "t", [part], may_create=True))
    cluster.settle()
    cluster.clock.now_ms += 10_000 + BACKLOG
    assert stored(cluster["n1"]) == []
    return cluster


def outstanding(cluster: Loopback) -> int:
    """Counts the ReleaseDelayed operations that are appended but not committed."""
    entries = [entry for _, entry in cluster.tail if entry[0] == 0]
    commands = [decode_command(decode_entry(entry)[2]) for entry in entries]
    return sum(isinstance(operation, ReleaseDelayed) for command in commands for operation in command.operations)


def release_some(cluster: Loopback) -> int:
    """Commits one round of entries, and returns how many were outstanding."""
    cluster.clock.run_due()
    cluster.lead.step()
    count = outstanding(cluster)
    cluster.commit()
    for node in cluster.nodes.values():
        node.apply()
    return count


def test_outstanding_releases_grow_with_a_backlog_up_to_the_limit() -> None:
    cluster = with_backlog()
    counts = []
    while len(stored(cluster["n1"])) < BACKLOG:
        counts.append(release_some(cluster))
    assert counts[:4] == [1, 2, OUTSTANDING_MAX, OUTSTANDING_MAX]
    assert max(counts) == OUTSTANDING_MAX
    cluster.settle()
    assert stored(cluster["n2"]) == [f"{number}" for number in range(BACKLOG)]
    part = Part(0, 0, 1, pack_record(b"last"), delay_ms=100)
    cluster["n1"].submit(AppendMany(0, "t", [part], may_create=True))
    cluster.settle()
    cluster.clock.now_ms += 100
    assert release_some(cluster) == 1
    assert outstanding(cluster) == 0
    assert stored(cluster["n1"])[BACKLOG:] == ["last"]


def test_a_message_that_becomes_due_behind_a_backlog_adds_no_entries_beyond_the_bound() -> None:
    cluster = with_backlog()
    late = Part(0, 0, 1, pack_record(b"late"), delay_ms=100)
    cluster["n1"].submit(AppendMany(0, "t", [late], may_create=True))
    for _ in range(4):
        release_some(cluster)
    cluster.clock.run_due()
    cluster.lead.step()
    assert outstanding(cluster) == OUTSTANDING_MAX
    while outstanding(cluster):  # The first one releases the rest of the backlog, the others were appended too early.
        cluster.commit(1)
        cluster.lead.apply()
        cluster.clock.now_ms += 100
        cluster.clock.run_due()
        cluster.lead.step()
        assert outstanding(cluster) <= OUTSTANDING_MAX
    assert stored(cluster["n1"]) == [*(f"{number}" for number in range(BACKLOG)), "late"]


def test_a_backlog_is_released_once_and_in_order_when_the_leader_changes_in_the_middle() -> None:
    cluster = with_backlog()
    for _ in range(3):
        release_some(cluster)
    cluster.clock.run_due()
    cluster.lead.step()
    assert outstanding(cluster) == OUTSTANDING_MAX
    cluster.elect("n2", kept_count=2)
    cluster.settle()
    cluster.elect("n1")
    cluster.settle()
    for node in cluster.nodes.values():
        assert stored(node) == [f"{number}" for number in range(BACKLOG)]
