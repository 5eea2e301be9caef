"""Prepares the results and tracebacks of a settlement for the log.

A job whose acknowledgement fails runs again. So a result that can't be stored is replaced by a sentence that says why.
When disks are low, results are still stored until the disks' whole reserve is used. The results of one request always
fit into one operation, because `body_bytes_max` is below an operation's maximum size.
"""

from collections.abc import Sequence

from falconq_cluster.server.broker.api.settlements import LeaseAction
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.machine.delivery.failures import shortened_traceback
from falconq_cluster.server.machine.format.job_rows import NO_RESULT
from falconq_cluster.server.machine.room.rule import Depth


def details_of(actions: Sequence[LeaseAction], engine: BrokerEngine) -> list[bytes]:
    """Returns the bytes to store for each action: its result, why it has none, its progress, or its traceback."""
    limits, disks_low = engine.limits, engine.raft.disks_low(Depth.LAST_RESERVE)
    details: list[bytes] = []
    for action in actions:
        size, error = len(action.result), action.result_error
        if size > limits.result_bytes_max:
            error = f"the result had {size} bytes, and result_bytes_max is {limits.result_bytes_max}"
        elif size and disks_low:
            error = "the disks of the cluster were nearly full"
        if size and error:
            engine.metrics.left_out_result_count += 1
        if error:
            details.append(NO_RESULT + error.encode())
        else:
            details.append(action.result or action.progress or shortened_traceback(action.traceback.encode()).encode())
    return details
