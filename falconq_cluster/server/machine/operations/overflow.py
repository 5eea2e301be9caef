"""Overflow: messages are dropped for size only if those that are still needed exceed the topic's limit.

A topic's counters still include expired and cancelled messages, and with `retention.acked` settled ones, until the
leader removes them. These must not cause a needed message to be dropped. So one operation first removes all such
messages that the leader's scan has found. It then measures the topic without the messages that have arrived since the
scan began, and without the levels that were left unfinished. All that is still counted was needed at one moment, and
only the part of that above the limit is dropped (P15).
"""

from falconq_cluster.server.machine.commands.topics import DropOverflow
from falconq_cluster.server.machine.events import Erased
from falconq_cluster.server.machine.operations.gaps import Budget, Removed, remove_level
from falconq_cluster.server.machine.operations.retention import CONSUMERS_MAX, LEVELS_MAX, Trimming, Work, makes_gaps
from falconq_cluster.server.machine.transaction import Transaction


def drop_overflow(tx: Transaction, operation: DropOverflow) -> None:
    """Removes settled and expired messages, and then drops what still exceeds each topic's limit.

    It stops at the budget of one command. The leader scans the topics again afterwards.
    """
    # Dropping has a budget of its own. If removing settled messages could use it up, a busy topic would grow without a
    # limit.
    trimmed, dropped, budget, removed = Work.of(tx), Work.of(tx), Budget.of(tx.limits), Removed()
    consumers_left, levels_left = CONSUMERS_MAX, LEVELS_MAX
    for full in operation.topics:
        topic = tx.state.topics.get(full.scan.topic)
        if topic is None or topic.version != full.version or not makes_gaps(tx.state, topic):
            continue
        if consumers_left < 1 or levels_left < 1:
            topic.forget_settlements()
            continue
        consumers_left -= len(topic.consumers)
        levels_left -= len(topic.partitions) * len(topic.config.levels)
        left = Trimming(tx, topic, trimmed).drop_acked(full.scan)
        are_whole = [remove_level(tx, topic, named, budget, removed) for named in full.settled]
        if all(are_whole):
            parts = zip(topic.appended, full.appended, left, full.unseen, strict=True)
            spared = (now - then + untrimmed + unseen for now, then, untrimmed, unseen in parts)
            Trimming(tx, topic, dropped).trim_to_size(*spared)
        tx.state.watch(topic)
    count = trimmed.trimmed_count + dropped.trimmed_count + removed.count
    size = trimmed.trimmed_bytes + dropped.trimmed_bytes + removed.size_bytes
    tx.events.append(Erased(tuple(removed.ranges), removed.size_bytes, False, count, size, removed.hole_count))
