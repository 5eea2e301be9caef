"""In cluster version 15, a step whose result can't be stored becomes a dead letter.

Only the journals of that version need this, and a cluster until all its nodes are upgraded.
"""

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.deliver import SettleItem, SettleJobs, SettleKind, SettleWithDetails
from falconq_cluster.server.machine.delivery.facts import kept_at
from falconq_cluster.server.machine.delivery.flows import flow_of_step
from falconq_cluster.server.machine.format.job_rows import NO_RESULT, OVER_WORKERS_QUOTA
from falconq_cluster.server.machine.operations.dead_letters.dead_letters import REASON_CHARS_MAX
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.transaction import Transaction


def failing_lost_results(tx: Transaction, topic: TopicState, operation: SettleWithDetails) -> SettleWithDetails:
    """Returns the operation with a reject in place of each step's acknowledgement that lacks its result."""
    if not tx.has_whole_flows or (isinstance(operation, SettleJobs) and operation.acks_lost_results):
        return operation
    lost = [at for at, detail in enumerate(operation.details) if detail.startswith(NO_RESULT)]
    if not lost:
        return operation
    items, details = list(operation.items), list(operation.details)
    for at in lost:
        cause = details[at].removeprefix(NO_RESULT).decode(errors="replace")
        if items[at].kind is SettleKind.ACK and cause != OVER_WORKERS_QUOTA and _is_step(tx, topic, items[at]):
            reason = f"its result could not be stored: {cause}"[:REASON_CHARS_MAX]
            items[at] = replace(items[at], kind=SettleKind.REJECT, reason=reason)
            details[at] = b""
    return replace(operation, items=items, details=details)


def _is_step(tx: Transaction, topic: TopicState, item: SettleItem) -> bool:
    partitions = topic.partitions
    if not (0 <= item.partition < len(partitions) and 0 <= item.offset < partitions[item.partition].next_offset):
        return False
    jobs = kept_at(tx, topic, (item.partition, item.offset, 1))
    return any(flow_of_step(tx, topic, job.log_index, job.number) is not None for job in jobs)
