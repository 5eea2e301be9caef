"""Fixed bounds on the work of one step. None of them depends on the size of the state.

Work in the store is counted in rows and seeks, each of which takes 2 to 10 microseconds with the code around it. Work
in memory is counted in lines of Python, of which a microsecond runs about ten. So a step at its bound stays well below
the election timeout.
"""

import sys
from contextlib import contextmanager, suppress
from itertools import count

from falconq_cluster.server.machine.commands.append import Append, AppendMany
from falconq_cluster.server.machine.commands.deliver import AckRanges, LeaseEach, LeasePull, Pull, Settle
from falconq_cluster.server.machine.delivery.skipping import Fronts
from falconq_cluster.server.machine.views.reading import ReadUnfinishedError
from falconq_cluster.server.machine.views.topics import Views

STEP_COST_MAX = 5_000
"""The bound of one read, one step of the leader's scans, or the part of an entry that nobody has asked for."""
MESSAGE_COST_MAX = 20
"""What each message that a client's operation names or asks for may add to that."""
STEP_LINES_MAX = 2_000
"""The bound of a pull or a settlement in memory, apart from its messages."""
MESSAGE_LINES_MAX = 2_500
"""What each of its messages may add to that. A dead letter with a kept outcome comes closest."""


def entry_cost_max(operations):
    return STEP_COST_MAX + MESSAGE_COST_MAX * sum(map(_message_count, operations))


def _message_count(operation):
    match operation:
        case Pull() | LeasePull():
            return min(operation.count_max, 1000)
        case LeaseEach():
            return len(operation.nonces)
        case Settle():
            return len(operation.items)
        case Append() | AckRanges():
            return operation.count
        case AppendMany():
            return len(operation.parts)
        case _:
            return 1


@contextmanager
def bounded(store, cost_max, what):
    """Fails if the block makes the store read and write more rows, and make more seeks, than this in total."""
    rows, seeks = store.cost.rows, store.cost.seeks
    try:
        yield
    finally:
        rows, seeks = store.cost.rows - rows, store.cost.seeks - seeks
        assert rows + seeks <= cost_max, (
            f"{rows} rows and {seeks} seeks exceed the bound of {cost_max}: {str(what)[:300]}"
        )


def lines_run_by(work):
    """Calls `work`, and returns how many lines of Python it has run. Each round of a loop counts again."""
    lines, earlier = count(), sys.gettrace()

    def trace(*_):
        next(lines)
        return trace

    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(earlier)
    return next(lines)


def check_reads(machine, name, consumer, offset):
    """Reads a topic and its consumer in the ways that a node does, and fails if one exceeds the bound."""
    views, topic, now_ms = Views(machine, machine.reader), machine.state.topics[name], machine.log_time_ms
    fronts = Fronts(machine.state, machine.reader, now_ms, machine.elapsed_ms)
    reads = {
        "a peek": lambda: views.peek(name, partition=None, offset=0, count=100),
        "a replay": lambda: views.peek(name, partition=0, offset=offset, count=100),
        "a peek by time": lambda: views.offset_at(name, 0, now_ms - 1),
        "the consumer": lambda: views.consumers.consumer(name, consumer),
        "its keys": lambda: views.consumers.keys(name, consumer, 50),
        "its backlog": lambda: views.leasable_count(name, consumer, 0, machine.elapsed_ms),
        "the leader's look": lambda: fronts.need_skipping(topic, topic.consumers[consumer]),
    }
    for what, read in reads.items():
        with bounded(machine.reader, STEP_COST_MAX, what), suppress(ReadUnfinishedError):
            read()
