"""Complete retention scans in one call. A node scans in steps, but a test may block."""

from collections.abc import Iterable

from falconq_cluster.server.machine.commands.topics import ApplyRetention, DropOverflow, RemoveSettled
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.machine.views.retention_scan import RetentionScanner, retention_command


def trim_now(machine: Machine, names: Iterable[str], now_ms: int, *, is_room_short: bool = False) -> ApplyRetention:
    """Returns the command for these topics."""
    found, over, gaps = [], [], []
    for topic in (machine.state.topics[name] for name in names if name in machine.state.topics):
        times = {"log_time_ms": now_ms, "elapsed_ms": now_ms - machine.ahead_ms}
        scan = RetentionScanner(machine, topic, **times, finds_settled=False, is_room_short=is_room_short)
        scan.look(1 << 60)
        found.append(scan.found)
        gaps += scan.gaps
        if scan.is_over:
            over.append(topic.name)
    return retention_command(over, found, gaps)


def remove_settled_now(
    machine: Machine, name: str, now_ms: int, *, is_room_short: bool = False
) -> RemoveSettled | DropOverflow:
    """Returns the command for the settled messages of this topic."""
    times = {"log_time_ms": now_ms, "elapsed_ms": now_ms - machine.ahead_ms}
    scan = RetentionScanner(machine, machine.state.topics[name], **times, is_room_short=is_room_short)
    scan.look(1 << 60)
    return (
        DropOverflow([scan.full_topic])
        if scan.is_full
        else RemoveSettled(scan.settled.found, not scan.settled.has_more)
    )


def is_due(machine: Machine, name: str, now_ms: int) -> bool:
    """Whether there is something to trim or erase."""
    command = trim_now(machine, [name], now_ms)
    return command != ApplyRetention([])
