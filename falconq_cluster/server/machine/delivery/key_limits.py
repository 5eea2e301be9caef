"""A key's own limits, which replace the topic's `maxInFlightPerKey` and each consumer's `ratePerKey` for that key.

They belong to the topic, so they outlast a seek and apply to each consumer by itself. They are only in the store.
"""

from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.key_limit_rows import NO_KEY_LIMIT, KeyLimitRow
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.state.buffered_rows import BufferedRows
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.stored_settings import Rate


def key_limit(rows: BufferedRows, topic: TopicState, key: bytes) -> KeyLimitRow:
    """Returns the own limits of the key with this hash."""
    value = rows.get(keys.key_limit_key(topic.number, key)) if topic.key_limit_count else None
    return NO_KEY_LIMIT if value is None else decode_row(value, KeyLimitRow)


def key_rate(rows: BufferedRows, topic: TopicState, key: bytes, default: Rate) -> Rate:
    """Returns the rate of the key with this hash. `default` is the consumer's `ratePerKey`."""
    own = key_limit(rows, topic, key).rate if topic.key_rate_count else default
    return own if own.messages else default


def has_key_rates(topic: TopicState, consumer: ConsumerState) -> bool:
    return topic.key_rate_count > 0 or (consumer.rates is not None and consumer.rates.per_key.messages > 0)


def delays_keys(topic: TopicState, consumer: ConsumerState) -> bool:
    """Whether the rate or the pause of a key may delay the delivery of its messages."""
    return has_key_rates(topic, consumer) or (consumer.rates is not None and consumer.keys_paused_ms > 0)
