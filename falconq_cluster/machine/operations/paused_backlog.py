"""Keeps the backlog of a paused key from holding back the accepted work of other keys (P29, P34).

No worker frees the room of that backlog until the pause ends. So there are three rules for a topic that is full:

- The waiting messages of paused keys are not counted for the accepted work of other keys.
- The refusal of a paused key's own write names the key, so that its worker can go on with other jobs.
- If that write is the forward of a job with the same key, the key is paused in the job's consumer too, for as long as
  the forward is repeated. Otherwise the worker would take all of the key's jobs, only to wait with them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice

from falconq_cluster.machine.commands.append import Append, Part
from falconq_cluster.machine.delivery.key_index import current_index
from falconq_cluster.machine.delivery.key_queues import key_hash
from falconq_cluster.machine.delivery.rates import key_usage
from falconq_cluster.machine.format import keys
from falconq_cluster.machine.format.records import RecordError, record_keys
from falconq_cluster.machine.state.state import ConsumerState, TopicState
from falconq_cluster.machine.transaction import Transaction

PAUSED_KEY = "pausedKey"
"""The detail of a refusal that names the partition key of a refused message, if that key is paused in its topic."""
CONSUMERS_MAX, KEYS_MAX = 4, 32
"""At most this many consumers with paused keys are examined, and the backlog of this many keys of each is counted."""


def pausing_consumers(tx: Transaction, topic: TopicState) -> list[ConsumerState]:
    """Returns the topic's consumers that may have paused keys."""
    consumers = (topic.consumers[name] for name in topic.consumers.sorted_names)
    return list(islice((each for each in consumers if each.keys_paused_ms > tx.elapsed_ms), CONSUMERS_MAX))


def first_paused_key(
    tx: Transaction, topic: TopicState, consumers: Sequence[ConsumerState], parts: Sequence[Append | Part]
) -> str | None:
    """Returns the first partition key of these messages that one of the consumers has paused, or None."""
    try:
        written = dict.fromkeys(key for part in parts for key in record_keys(part.records, 0) if key is not None)
    except RecordError:
        return None  # Only a faulty proposer sends malformed records, and they must not stop the process.
    return next((key.decode(errors="replace") for key in written if paused_for_ms(tx, topic, consumers, key)), None)


def paused_for_ms(tx: Transaction, topic: TopicState, consumers: Sequence[ConsumerState], key: bytes) -> int:
    """Returns for how much longer any of the consumers has paused this key, or 0."""
    pauses = (key_usage(tx.key_store.rows, topic, each, key_hash(key)).pause for each in consumers)
    return max([0, *(each.until_ms - tx.elapsed_ms for each in pauses if each is not None)])


def paused_count(tx: Transaction, topic: TopicState, consumers: Sequence[ConsumerState]) -> int:
    """Returns about how many of the topic's messages wait because their keys are paused."""
    return min(max(sum(islice(_backlogs(tx, topic, each), KEYS_MAX)) for each in consumers), topic.retained_count)


def _backlogs(tx: Transaction, topic: TopicState, consumer: ConsumerState) -> Iterator[int]:
    """Yields the number of waiting messages of each paused key, once a pull has found that key paused."""
    if (index := current_index(tx.state, topic, consumer)) is None or consumer.rates is None:
        return
    owner, rate = keys.owner(topic.number, index.number), consumer.rates.per_key
    prefix = keys.THROTTLE_TIMER + owner
    # A key that must wait longer than one period of the rate is paused, and not limited by the rate.
    start = keys.timer_key(prefix, (tx.elapsed_ms + 1 + (rate.per_ms if rate.messages else 0), b""))
    while (name := tx.key_store.rows.first_key(start, prefix + b"\xff")) is not None:
        entry = tx.key_store.entry(owner, keys.read_timer_key(name)[1][1])
        yield entry.count + sum(queue.count for queue in entry.retries)
        start = name + b"\0"
