"""Checks the limits of keys, and batches (P16). It knows a key's own limits only from the operations that set them.

- From cluster version 14 on, an unordered key's job starts only while fewer than the key's limit are running. That
  holds for retries too. In earlier versions, and for an ordered key, every unsettled job keeps its place.
- A key's own limit and rate replace those for all keys, for every consumer.
- With `batchSize`, a pull has one key, takes one place, and counts once toward each rate.
"""

from falconq_cluster.server.machine.commands.consumers import Ordering
from falconq_cluster.server.machine.delivery.rates import RECHECK_MS
from falconq_cluster.server.machine.format.consumer_rows import DeliveryLimits
from falconq_cluster.server.machine.stored_settings import NO_RATE
from falconq_cluster.server.machine.views.keys import key_limits


class KeyLimits:
    """The limits of one topic's keys. `topic` is the machine's state of it, and `consumer` is the model's."""

    def __init__(self, topic):
        self._topic = topic
        self._own = {}
        """By key, its limit and its rate."""

    def follow(self, operation):
        self._own[operation.key] = operation.in_flight_max, operation.rate
        if self._own[operation.key] == (0, NO_RATE):
            del self._own[operation.key]

    def follow_settings(self, consumer, now_ms):
        rates = consumer.state.rates or DeliveryLimits()
        consumer.rates[0].use(now_ms, rates.total)
        consumer.rates[1].use(
            now_ms, rates.per_key, {key: rate for key, (_, rate) in self._own.items() if rate.messages}
        )

    def check_stored(self, node):
        topic = node.machine.state.topics[self._topic.name]
        stored = {row.key: (row.in_flight_max, row.rate) for _, row in key_limits(node.store, topic, b"", 100)}
        assert stored == self._own, f"the keys of {topic.name} have the limits {stored}, and not {self._own}"

    @property
    def has_any(self):
        """Whether any key has a limit or a rate of its own, or all have a limit. Only then are jobs counted."""
        return bool(self._own or self._topic.fairness.in_flight_per_key_max)

    def limit_of(self, consumer, message):
        own, _ = self._own.get(consumer.group(message), (0, NO_RATE))
        return own or self._topic.fairness.in_flight_per_key_max

    def check_unsettled(self, consumer, message):
        """Checks a first delivery under the rule that every unsettled job keeps its place."""
        limit, holders = self.limit_of(consumer, message), consumer.holders(message)
        assert not limit or len(holders) < limit, f"{message} exceeds its key's limit, after {holders}"

    def check_running(self, consumer, message, nonce, now_ms):
        """Checks any delivery of an unordered job, by the pull with this nonce."""
        limit, places = self.limit_of(consumer, message), _places(consumer, message, now_ms) - {nonce}
        assert not limit or len(places) < limit, f"{message} exceeds its key's limit of {limit}, beside {places}"

    def deliverable(self, consumer, now_ms, log_time_ms):
        """Returns jobs that nothing holds back, apart from the consumer's limit of leases."""
        if consumer.state.is_paused or consumer.state.config.ordering is not Ordering.NONE:
            return []
        # A released job that had to wait is due again at a fixed time, even if its key's rate has changed since.
        is_settled = now_ms - max(consumer.rates[1].changed_ms, consumer.pauses_changed_ms) > RECHECK_MS
        due = [each for each, held in consumer.in_flight.items() if held.due_ms <= now_ms and not held.is_cancelled]
        jobs = [*consumer.waiting, *(due if is_settled else ())]
        jobs = [each for each in jobs if not each.is_gone and not each.is_expired(log_time_ms)]
        return [each for each in jobs if self._may_start(consumer, each, now_ms)]

    def _may_start(self, consumer, message, now_ms):
        limit, (total, per_key) = self.limit_of(consumer, message), consumer.rates
        key_paused_ms = 0 if message.key is None else consumer.paused_until.get(message.key, 0)
        # A job that an event stream may still acknowledge by its number keeps its place until its retry.
        streamed = {each for each in consumer.holders(message) if consumer.in_flight[each].event_number} - {message}
        return (
            (not limit or len(_places(consumer, message, now_ms) | streamed) < limit)
            and total.must_allow(None, now_ms, consumer.paused_until.get(None, 0))
            and per_key.must_allow(message.key, now_ms, key_paused_ms)
        )


def check_batch(consumer, messages):
    size = consumer.state.batch_size
    if size > 1:
        assert len(messages) <= size, f"a batch of {size} has {messages}"
        assert len({each.key for each in messages}) <= 1, f"a batch has several keys: {messages}"


def check_retries(tx, topic, consumer, failed_counts):
    """A batch halves with each failure of one of its jobs, and a last try is alone."""
    size, failed_count = consumer.state.batch_size, max(failed_counts, default=0)
    if size > 1 and failed_count and tx.has_whole_flows:
        is_last_try = 0 < topic.state.config.deliveries_max <= failed_count + 1
        most = 1 if is_last_try else max(size >> failed_count, 1)
        assert len(failed_counts) <= most, f"a batch of {size} has jobs that have failed {failed_counts} times"


def _places(consumer, message, now_ms):
    """Returns the running jobs of the message's key, or the nonces of its running batches."""
    held = ((each, consumer.in_flight[each]) for each in consumer.holders(message))
    running = {each: lease.nonce for each, lease in held if lease.nonce and lease.until_ms > now_ms}
    return set(running.values() if consumer.state.batch_size > 1 else running)
