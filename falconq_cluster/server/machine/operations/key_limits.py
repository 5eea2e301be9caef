"""Sets and removes the limits of one partition key (machine/delivery/key_limits.py)."""

from falconq_cluster.server.machine.commands.base import Done, Refused
from falconq_cluster.server.machine.commands.key_limits import KEY_LIMITS_MAX, WOKEN_CONSUMERS_MAX, LimitKey
from falconq_cluster.server.machine.delivery.consumers import wake_key
from falconq_cluster.server.machine.delivery.key_limits import key_limit
from falconq_cluster.server.machine.delivery.key_queues import key_hash
from falconq_cluster.server.machine.delivery.rates import KeyRates
from falconq_cluster.server.machine.events import InFlightChanged
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.key_limit_rows import NO_KEY_LIMIT, KeyLimitRow
from falconq_cluster.server.machine.format.row_codec import encode_row
from falconq_cluster.server.machine.operations.consumers import rate_mistakes
from falconq_cluster.server.machine.operations.preamble import refused_early
from falconq_cluster.server.machine.state.key_holders import UNRANKED
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.stored_settings import IN_FLIGHT_MAX, NO_RATE
from falconq_cluster.server.machine.transaction import Transaction


def limit_key(tx: Transaction, operation: LimitKey) -> Done | Refused:
    topic = tx.state.topics.get(operation.topic)
    if topic is None or tx.is_expired(operation.not_after_ms):
        return refused_early(tx, operation.not_after_ms, operation.topic)
    key, rows = key_hash(operation.key.encode(errors="replace")), tx.key_store.rows
    is_removed = not operation.in_flight_max and operation.rate == NO_RATE
    before = key_limit(rows, topic, key)
    after = NO_KEY_LIMIT if is_removed else KeyLimitRow(operation.key, operation.in_flight_max, operation.rate)
    if after == before:
        return Done()
    if (refusal := _refusal(tx, topic, operation, is_new=before is NO_KEY_LIMIT)) is not None:
        return refusal
    consumers = [topic.consumers[name] for name in topic.consumers.sorted_names]
    for consumer in consumers:  # Only the old rate tells which timer is the key's.
        if consumer.rates is not None and after.rate != before.rate:
            KeyRates(tx, topic, consumer).unthrottle(key)
    if is_removed:
        rows.delete(keys.key_limit_key(topic.number, key))
    else:
        rows.put(keys.key_limit_key(topic.number, key), encode_row(after))
    topic.key_limit_count += (after is not NO_KEY_LIMIT) - (before is not NO_KEY_LIMIT)
    topic.key_rate_count += (after.rate != NO_RATE) - (before.rate != NO_RATE)
    tx.topic_changed(topic)
    for consumer in consumers:
        tx.consumer_changed(topic, consumer)
        wake_key(tx, topic, consumer, key + UNRANKED)
        tx.events.append(InFlightChanged(topic.name, consumer.name))
    return Done()


def _refusal(tx: Transaction, topic: TopicState, operation: LimitKey, *, is_new: bool) -> Refused | None:
    if not 0 <= operation.in_flight_max <= IN_FLIGHT_MAX:
        return Refused("bad_request", f"'maxInFlight' is {operation.in_flight_max}; it must be 1 to {IN_FLIGHT_MAX}")
    if mistakes := rate_mistakes("rate", operation.rate):
        return Refused("bad_request", " ".join(sentence for _, sentence in mistakes))
    if len(topic.consumers) > WOKEN_CONSUMERS_MAX:
        text = f"topic {topic.name!r} has {len(topic.consumers)} consumers"
        return Refused("precondition_failed", f"{text}, but keys' limits allow only {WOKEN_CONSUMERS_MAX}")
    if is_new and sum(each.key_limit_count for each in tx.state.topics.values()) >= KEY_LIMITS_MAX:
        text = f"{KEY_LIMITS_MAX} keys have limits of their own, which is the maximum; remove unused ones"
        return Refused("precondition_failed", text)
    return None
