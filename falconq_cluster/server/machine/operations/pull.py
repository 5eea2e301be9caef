"""Applies `consume`, a pull without leases: a consumer takes the next messages, and its cursors move past them.

Rules:
- A pull is validated before anything changes.
- A retry with the same attempt id returns the first result, and moves no cursor.
- The pull is refused if the consumer has messages in flight, because this kind of pull would never deliver them again.
"""

from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.consumers import Ordering
from falconq_cluster.server.machine.commands.deliver import Pull, Pulled, PullExisting
from falconq_cluster.server.machine.delivery.consumers import create_pulled, refusal_of_pulled, used
from falconq_cluster.server.machine.delivery.key_index import is_keyed
from falconq_cluster.server.machine.delivery.key_limits import has_key_rates
from falconq_cluster.server.machine.delivery.queue import Taken
from falconq_cluster.server.machine.delivery.rates import charge_total, total_allowed
from falconq_cluster.server.machine.delivery.repeated_pulls import forget_over, recalled, refusal_of_attempt, remember
from falconq_cluster.server.machine.delivery.scheduler import ALL_PARTITIONS, Demand, take_next
from falconq_cluster.server.machine.operations.leases.pull_and_settle import leave_out_outdated
from falconq_cluster.server.machine.operations.preamble import advance, expired
from falconq_cluster.server.machine.state.levels import first_undelivered
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.transaction import Transaction


def pull(tx: Transaction, operation: Pull) -> Pulled | Refused:
    """Returns ranges in delivery order and moves the cursors, or returns the result of a repeated attempt."""
    topic = tx.state.topics.get(operation.topic)
    if topic is None or tx.is_expired(operation.not_after_ms):
        return _refused_early(tx, operation)
    consumer = topic.consumers.get(operation.consumer)
    if consumer is not None:
        forget_over(tx, topic, consumer)
    elif isinstance(operation, PullExisting):
        return Pulled(topic.name, operation.consumer, [], is_replay=False, start_offsets={})
    refusal = _refusal(tx, operation, topic, consumer)
    if refusal is not None:
        return refusal
    if consumer is None:
        consumer = create_pulled(tx, topic, operation.consumer)
    used(tx, topic, consumer)
    row = recalled(consumer, operation.attempt, operation.worker)
    if row is not None:
        return Pulled(topic.name, consumer.name, row.ranges, is_replay=True, start_offsets=dict(row.start_offsets))
    if consumer.is_paused:
        return Pulled(topic.name, consumer.name, [], is_replay=False, start_offsets={})
    advance(tx, topic, consumer)
    if count := consumer.unsettled_count:
        if tx.has_flows and (held := consumer.in_flight.first_dead()) is not None and held.row.is_cancelled:
            # An earlier consume has cancelled more jobs than its entry could end. The leader ends the rest.
            return Pulled(topic.name, consumer.name, [], False, {}, is_cut_short=True)
        text = f"consumer {consumer.name!r} has {count} messages in flight, which consume never returns"
        return Refused("messages_in_flight", f"{text}; settle them, use pull, or seek")
    taken = _take(tx, topic, consumer, operation)
    if topic.superseded_count or topic.has_flow_jobs:
        leave_out_outdated(tx, topic, consumer, taken)
    remember(tx, topic, consumer, (operation.attempt, operation.worker), taken)
    is_cut_short = taken.is_cut_short and not taken.ranges
    return Pulled(topic.name, consumer.name, taken.ranges, False, taken.start_offsets, is_cut_short)


def _take(tx: Transaction, topic: TopicState, consumer: ConsumerState, operation: Pull) -> Taken:
    count = min(operation.count_max, tx.limits.pull_count_max)
    needs_turns = _needs_turns(topic, consumer)
    if consumer.rates is None and not needs_turns:
        return take_next(tx, topic, consumer, Demand(operation.partition, count, operation.bytes_max))
    count = min(count, total_allowed(consumer, tx.elapsed_ms))
    if consumer.batch_size > 1:
        count = min(count, consumer.batch_size)
    if count < 1:
        return Taken()
    has_all = operation.partition == ALL_PARTITIONS or len(topic.partitions) == 1
    has_pauses = has_all and consumer.keys_paused_ms > tx.elapsed_ms and is_keyed(tx.state, topic, consumer)
    # The keys must take turns, or a key that is paused or over its rate would stop the cursor for all others.
    if needs_turns or has_pauses:
        first = topic.partitions[0]
        start = first_undelivered(tx.reader, first, consumer.cursors_of(first))
        count = min(count, tx.limits.lease_count_max)
        taken = take_next(tx, topic, consumer, Demand(ALL_PARTITIONS, count, operation.bytes_max, fresh_max=count))
        taken.start_offsets = {0: start} if len(topic.partitions) == 1 else {}
    else:
        taken = take_next(tx, topic, consumer, Demand(operation.partition, count, operation.bytes_max))
    charge_total(tx, topic, consumer, sum(found.count for found in taken.ranges))
    return taken


def _needs_turns(topic: TopicState, consumer: ConsumerState) -> bool:
    return has_key_rates(topic, consumer) or consumer.batch_size > 1


def _refused_early(tx: Transaction, operation: Pull) -> Refused:
    if tx.is_expired(operation.not_after_ms):
        return expired(tx, operation.not_after_ms)
    return Refused("topic_not_found", f"there is no topic {operation.topic!r}")


def _refusal(tx: Transaction, operation: Pull, topic: TopicState, consumer: ConsumerState | None) -> Refused | None:
    if not ALL_PARTITIONS <= operation.partition < len(topic.partitions):
        return Refused(
            "unknown_partition",
            f"topic {topic.name!r} has partitions 0 to {len(topic.partitions) - 1}, not {operation.partition}",
        )
    if operation.count_max < 1:
        return Refused("bad_request", f"a pull takes at least 1 message, not {operation.count_max}")
    if consumer is not None and consumer.config.ordering is not Ordering.NONE:
        return Refused("bad_request", f"consumer {operation.consumer!r} is ordered; use pull instead of consume")
    if (
        consumer is not None
        and operation.partition >= 0
        and len(topic.partitions) > 1
        and _needs_turns(topic, consumer)
    ):
        text = f"consumer {operation.consumer!r} has 'ratePerKey', 'batchSize' or keys with rates of their own"
        text += ", so its keys take turns across all partitions"
        return Refused("bad_request", f"{text}; consume without a partition, or use pull")
    refusal = refusal_of_attempt(tx, consumer, operation.attempt, operation.worker)
    if refusal is not None or consumer is not None:
        return refusal
    return refusal_of_pulled(tx, topic, operation.consumer)
