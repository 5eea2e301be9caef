"""Delivery rates: a consumer's limits of deliveries in a period, in total and for each key.

Each limit is a leaky bucket in elapsed time. A delivery adds one message to the *usage*, which drains at the rate, and
a delivery is allowed while it fits. The usage does not depend on the rate, so the rate can change at any time.

The usage of each key is a row in the store, which a timer deletes once it has drained. A key that has used up its rate
is *throttled*: it leaves the rings of turns until another timer, so it delays no other key and takes no memory.

A *pause* allows nothing until its end. That of a key is in the key's row, and throttles it in the same way.
"""

from falconq_cluster.server.machine.delivery.key_limits import delays_keys, key_rate
from falconq_cluster.server.machine.delivery.key_queues import UNLIMITED, KeyQueues
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.consumer_rows import DeliveryLimits, KeyUsageRow, Pause, Timer, UsageRow
from falconq_cluster.server.machine.format.row_codec import decode_row, encode_row
from falconq_cluster.server.machine.state.buffered_rows import BufferedRows
from falconq_cluster.server.machine.state.key_store import KeyEntry
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.stored_settings import NO_RATE, Rate
from falconq_cluster.server.machine.transaction import Transaction

MESSAGE = 1_000_000
"""One delivery adds this much to a rate's usage, so that fractions of a delivery are integers."""
SLACK_MS = 100
"""A pull usually arrives a little later than the rate would allow its delivery.

Up to this much of that delay is credited to later deliveries, so that the consumer still reaches its rate.
"""
SLACK_MAX = MESSAGE * 3 // 4
"""The most credit that late pulls can earn (see `SLACK_MS`).

It is less than one message, so that no period has more deliveries than the rate and the burst allow. The missing
quarter is a margin for users' clocks, which differ a little from the cluster's.
"""
USAGE_KEPT_MS = 60_000
"""A key's usage row is deleted this long after its usage has fallen to zero.

The delay means that the deletion timer of a busy key is seldom rewritten.
"""
PAUSE_GAP_MS = 5_000
"""For a topic's room, a key counts as paused for this long after its pause, which a handler may renew at any time."""
PAUSE_ROWS_MAX = 256
"""When the longest pause of a key is ended early, this many rows are read to find the next longest."""
NEVER_MS = 1 << 62
RECHECK_MS = 1_000
"""A wait for a rate lasts at most this long before it is checked again, because the rate may have been raised."""
_UNUSED, _UNUSED_KEY = UsageRow(), KeyUsageRow()


def burst_of(rate: Rate) -> int:
    return rate.burst or max(rate.messages * SLACK_MS // rate.per_ms, 1)


def _capacity(rate: Rate) -> int:
    return burst_of(rate) * MESSAGE + min(SLACK_MS * rate.messages * MESSAGE // rate.per_ms, SLACK_MAX)


def _used(rate: Rate, usage: UsageRow, now_ms: int) -> int:
    drained = max(now_ms - usage.at_ms, 0) * rate.messages * MESSAGE // rate.per_ms
    return max(min(usage.amount, _capacity(rate)) - drained, 0)


def allowed_count(rate: Rate, usage: UsageRow, now_ms: int) -> int:
    """Returns how many deliveries the rate allows at this elapsed time."""
    return (_capacity(rate) - _used(rate, usage, now_ms)) // MESSAGE if rate.messages else UNLIMITED


def _drained_ms(rate: Rate, usage: UsageRow, left: int) -> int:
    """Returns the elapsed time from which at most `left` of the usage remains."""
    excess = max(min(usage.amount, _capacity(rate)) - left, 0)
    return usage.at_ms - (-excess * rate.per_ms // (rate.messages * MESSAGE))


def allowed_ms(rate: Rate, usage: UsageRow) -> int:
    """Returns the elapsed time from which the next delivery is allowed, which may have passed."""
    return _drained_ms(rate, usage, _capacity(rate) - MESSAGE) if rate.messages else 0


def _charged(rate: Rate, usage: UsageRow, now_ms: int, count: int) -> UsageRow:
    return UsageRow(now_ms, _used(rate, usage, now_ms) + count * MESSAGE)


def _paused_usage(rate: Rate, usage: UsageRow, now_ms: int, until_ms: int) -> UsageRow:
    """Returns the usage for a pause until `until_ms`.

    The bucket is left almost full at the pause's end, so that one delivery is allowed then and not a burst. If
    `until_ms` has passed, the amount is kept and drains from now at the latest.
    """
    if not rate.messages or until_ms <= now_ms:
        return UsageRow(min(usage.at_ms, now_ms), usage.amount)
    return UsageRow(until_ms, max(_used(rate, usage, until_ms), _capacity(rate) - MESSAGE))


def key_allowed_count(rate: Rate, usage: KeyUsageRow, now_ms: int) -> int:
    return 0 if usage.pause is not None and usage.pause.until_ms > now_ms else allowed_count(rate, usage, now_ms)


def total_allowed(consumer: ConsumerState, now_ms: int) -> int:
    if (rates := consumer.rates) is None:
        return UNLIMITED
    if consumer.pause and consumer.pause_at(now_ms):
        return 0
    return allowed_count(rates.total, rates.usage, now_ms) * consumer.batch_size


def set_pause(tx: Transaction, topic: TopicState, consumer: ConsumerState, pause: Pause | None) -> None:
    """Pauses the whole consumer until a time, or ends that pause."""
    rates = consumer.rates = consumer.rates or DeliveryLimits()
    rates.usage = _paused_usage(rates.total, rates.usage, tx.elapsed_ms, pause.until_ms if pause else 0)
    consumer.pause = pause
    _store_limits(tx, topic, consumer)


def _store_limits(tx: Transaction, topic: TopicState, consumer: ConsumerState) -> None:
    """Marks the consumer as changed. If it has no rate or pause, this clears `rates` so pulls skip the checks."""
    if consumer.rates == DeliveryLimits() and consumer.pause is None and not consumer.keys_paused_ms:
        consumer.rates = None
    tx.consumer_changed(topic, consumer)


def charge_total(tx: Transaction, topic: TopicState, consumer: ConsumerState, count: int) -> None:
    """Charges a pull's deliveries to the total rate, and forgets the pauses that are over."""
    if (rates := consumer.rates) is None:
        return
    if count and rates.total.messages:
        rates.usage = _charged(rates.total, rates.usage, tx.elapsed_ms, count if consumer.batch_size == 1 else 1)
        tx.consumer_changed(topic, consumer)
    if consumer.keys_paused_ms and rates.first_usage is None:
        consumer.keys_paused_ms = 0
        _store_limits(tx, topic, consumer)
    if consumer.pause is not None and not consumer.pause_at(tx.elapsed_ms):
        consumer.pause = None
        _store_limits(tx, topic, consumer)


def set_rates(tx: Transaction, topic: TopicState, consumer: ConsumerState, total: Rate, per_key: Rate) -> None:
    """Sets the consumer's rates, and keeps what it has used of them.

    If `per_key` has changed, the caller must drop the key queues, so that no key stays throttled by the old rate.
    """
    rates = consumer.rates or DeliveryLimits()
    if total != rates.total:
        is_kept = total.messages and rates.total.messages
        rates.usage = _charged(rates.total, rates.usage, tx.elapsed_ms, 0) if is_kept else _UNUSED
    rates.total, rates.per_key = total, per_key
    consumer.rates = rates
    _store_limits(tx, topic, consumer)


def waits_for_rate(topic: TopicState, consumer: ConsumerState, now_ms: int) -> bool:
    """Whether a rate, and not a pause, keeps messages back at this elapsed time. Reads only."""
    if (rates := consumer.rates) is None or consumer.pause_at(now_ms):
        return False
    if total_allowed(consumer, now_ms):
        # A key that must wait longer than one period of the rate is paused, and not limited by the rate.
        longest_ms = rates.per_key.per_ms if consumer.keys_paused_ms else NEVER_MS
        return rates.next_unthrottle is not None and rates.next_unthrottle[0] - now_ms <= longest_ms
    return consumer.unsettled_count > consumer.in_flight.leased_count_at(now_ms) or any(
        cursor.left_count(level)
        for partition in topic.partitions
        for level, cursor in zip(partition.levels, consumer.cursors_of(partition), strict=True)
    )


def is_at_rate(consumer: ConsumerState, now_ms: int) -> bool:
    """Whether the consumer takes all that its rates allow at this elapsed time, so that more workers would not help."""
    rates = consumer.rates
    if rates is None:
        return False
    if consumer.pause_at(now_ms) or (rates.total.messages and _used(rates.total, rates.usage, now_ms)):
        return True
    return rates.next_unthrottle is not None and rates.next_unthrottle[0] > now_ms - SLACK_MS and _has_no_turn(consumer)


def next_allowed_ms(consumer: ConsumerState) -> int:
    """Returns the elapsed time from which the total rate and a pause allow a delivery, which may have passed."""
    rates, pause = consumer.rates, consumer.pause
    return 0 if rates is None else max(allowed_ms(rates.total, rates.usage), pause.until_ms if pause else 0)


def wait_ms(consumer: ConsumerState, now_ms: int) -> int:
    """Returns for how long the rates allow no delivery at all, up to `RECHECK_MS`. Reads only."""
    rates, until_ms = consumer.rates, next_allowed_ms(consumer)
    if rates is not None and rates.next_unthrottle is not None and _has_no_turn(consumer):
        until_ms = max(until_ms, rates.next_unthrottle[0])
    return min(max(until_ms - now_ms, 0), RECHECK_MS)


def _has_no_turn(consumer: ConsumerState) -> bool:
    return consumer.key_index is not None and not any(ring.count for ring in consumer.key_index.rings)


def has_due_timer(consumer: ConsumerState, now_ms: int) -> bool:
    """Whether `KeyRates.run_timers` may have work at this elapsed time. Reads only."""
    rates = consumer.rates
    return rates is not None and any(
        timer and timer[0] <= now_ms for timer in (rates.next_unthrottle, rates.first_usage)
    )


def key_usage(rows: BufferedRows, topic: TopicState, consumer: ConsumerState, key: bytes) -> KeyUsageRow:
    value = rows.get(keys.KEY_USAGE + keys.owner(topic.number, consumer.number) + key)
    return _UNUSED_KEY if value is None else decode_row(value, KeyUsageRow)


def throttle_before_adding(tx: Transaction, topic: TopicState, consumer: ConsumerState, entry: KeyEntry) -> bool:
    """Before a message joins a key's queue, suspends the key's turns if its rate is used up. Returns whether it did."""
    return (
        delays_keys(topic, consumer) and tx.skips_apart and KeyRates(tx, topic, consumer).throttle_if_exhausted(entry)
    )


def _wake(queues: KeyQueues, entry: KeyEntry) -> None:
    entry.is_throttled, entry.is_changed = False, True
    queues.wake(entry)


class KeyRates:
    """Tracks how much of the per-key rate each key of a consumer has used, during one entry."""

    def __init__(self, tx: Transaction, topic: TopicState, consumer: ConsumerState) -> None:
        if consumer.rates is None:  # Only some keys have a rate or a pause, whose timers are kept there.
            consumer.rates = DeliveryLimits()
            tx.consumer_changed(topic, consumer)
        self._tx, self._topic, self._consumer, self._rates = tx, topic, consumer, consumer.rates
        self._rows, self._owner = tx.key_store.rows, keys.owner(topic.number, consumer.number)

    def _usage(self, key: bytes) -> KeyUsageRow:
        return key_usage(self._rows, self._topic, self._consumer, key)

    def _rate(self, key: bytes) -> Rate:
        if not self._topic.key_rate_count:
            return self._rates.per_key
        return key_rate(self._rows, self._topic, key, self._rates.per_key)

    def allowed_count(self, key: bytes) -> int:
        return key_allowed_count(self._rate(key), self._usage(key), self._tx.elapsed_ms)

    def allowed_ms(self, key: bytes) -> int:
        usage = self._usage(key)
        return max(allowed_ms(self._rate(key), usage), usage.pause.until_ms if usage.pause else 0)

    def charge(self, key: bytes, count: int) -> None:
        if (rate := self._rate(key)).messages:
            before = self._usage(key)
            usage = _charged(rate, before, self._tx.elapsed_ms, count)
            self._put(key, before, usage, self._recent_pause(before))

    def _recent_pause(self, usage: KeyUsageRow) -> Pause | None:
        """Returns the key's pause for as long as its row must keep it."""
        return usage.pause if usage.pause and usage.pause.until_ms + PAUSE_GAP_MS > self._tx.elapsed_ms else None

    def set_pause(self, key: bytes, pause: Pause | None) -> None:
        """Pauses the key, or ends its pause.

        A throttled key takes turns again, and its next turn finds out whether it must still wait.
        """
        before, consumer = self._usage(key), self._consumer
        if pause is None and before.pause is None:
            return
        self.unthrottle(key)
        until_ms = pause.until_ms if pause else 0
        self._put(key, before, _paused_usage(self._rate(key), before, self._tx.elapsed_ms, until_ms), pause)
        if pause is None and before.pause is not None and before.pause.until_ms >= consumer.keys_paused_ms:
            consumer.keys_paused_ms = self._last_pause_ms() or consumer.keys_paused_ms
        consumer.keys_paused_ms = max(consumer.keys_paused_ms, until_ms)
        self._tx.consumer_changed(self._topic, consumer)

    def _last_pause_ms(self) -> int | None:
        """Returns the end of the last pause of any key, 1 if there is none, or None if there are too many rows."""
        start, end = keys.consumer_range(keys.KEY_USAGE, self._topic.number, self._consumer.number)
        last_ms = 1
        for _ in range(PAUSE_ROWS_MAX):
            if (found := self._rows.first_key(start, end)) is None:
                return last_ms
            pause, start = self._usage(found[-keys.KEY_HASH_BYTES :]).pause, found + b"\0"
            last_ms = max(last_ms, pause.until_ms if pause else 0)
        return None

    def _put(self, key: bytes, before: KeyUsageRow, usage: UsageRow, pause: Pause | None) -> None:
        row = usage if pause is None else KeyUsageRow(usage.at_ms, usage.amount, pause)
        self._rows.put(keys.KEY_USAGE + self._owner + key, encode_row(row))
        if before is _UNUSED_KEY:
            self._keep(key, usage, pause)

    def unthrottle(self, key: bytes) -> None:
        """Lets the key take turns again, because its rate or its pause is about to change."""
        if (index := self._consumer.key_index) is None or self._rates.next_unthrottle is None:
            return
        queues = KeyQueues(self._tx.key_store, self._topic, self._consumer, index)
        prefix = self._throttle_prefix()
        name = keys.timer_key(prefix, (self.allowed_ms(key), key))
        if self._rows.get(name) is not None:  # Otherwise the key has no timer, or one that is due.
            self._rows.delete(name)
            first = self._rows.first_key(
                keys.timer_key(prefix, self._rates.next_unthrottle or (0, b"")), prefix + b"\xff"
            )
            self._rates.next_unthrottle = None if first is None else keys.read_timer_key(first)[1]
            _wake(queues, queues.entry(key))

    def throttle_if_exhausted(self, entry: KeyEntry) -> bool:
        """Throttles a key with waiting messages if its rate or pause allows no delivery.

        Returns whether it did. The caller ends the key's turn.
        """
        if entry.is_throttled or self.allowed_count(entry.key):
            return False
        entry.is_throttled = entry.is_changed = True
        timer = self.allowed_ms(entry.key), entry.key
        self._rates.next_unthrottle = self._start(self._throttle_prefix(), self._rates.next_unthrottle, timer)
        return True

    def run_timers(self, count_max: int) -> None:
        """Lets up to `count_max` throttled keys whose wait is over take turns again.

        It also deletes the usage rows of up to `count_max` keys whose usage has fallen to zero.
        """
        rates, index = self._rates, self._consumer.key_index
        if not has_due_timer(self._consumer, self._tx.elapsed_ms):
            return
        self._tx.consumer_changed(self._topic, self._consumer)
        if rates.next_unthrottle is not None and index is not None:
            queues = KeyQueues(self._tx.key_store, self._topic, self._consumer, index)
            due, rates.next_unthrottle = self._take_due(self._throttle_prefix(), rates.next_unthrottle, count_max)
            for entry in map(queues.entry, due):
                _wake(queues, entry)
        due, rates.first_usage = self._take_due(keys.USAGE_TIMER + self._owner, rates.first_usage, count_max)
        for key in due:
            usage = self._usage(key)
            pause, rate = self._recent_pause(usage), self._rate(key)
            if pause or (rate != NO_RATE and _used(rate, usage, self._tx.elapsed_ms)):
                self._keep(key, usage, pause)
            else:
                self._rows.delete(keys.KEY_USAGE + self._owner + key)

    def _throttle_prefix(self) -> bytes:
        """Returns the key prefix of the throttle timers, which belong to the key queues and are erased with them."""
        assert self._consumer.key_index is not None
        return keys.THROTTLE_TIMER + keys.owner(self._topic.number, self._consumer.key_index.number)

    def _keep(self, key: bytes, usage: UsageRow, pause: Pause | None) -> None:
        drained_ms = _drained_ms(rate, usage, 0) if (rate := self._rate(key)).messages else 0
        timer = max(drained_ms, pause.until_ms if pause else 0) + USAGE_KEPT_MS, key
        self._rates.first_usage = self._start(keys.USAGE_TIMER + self._owner, self._rates.first_usage, timer)

    def _start(self, prefix: bytes, first: Timer | None, timer: Timer) -> Timer:
        """Stores the timer under the prefix, and returns the earlier of it and `first`, the earliest timer so far."""
        self._rows.put(keys.timer_key(prefix, timer), b"")
        self._tx.consumer_changed(self._topic, self._consumer)
        return min(first or timer, timer)

    def _take_due(self, prefix: bytes, first: Timer | None, count_max: int) -> tuple[list[bytes], Timer | None]:
        """Deletes up to `count_max` due timers under the prefix.

        Returns the key hashes that they were set for, and the earliest timer that remains.
        """
        due: list[bytes] = []
        while first is not None and first[0] <= self._tx.elapsed_ms and len(due) < count_max:
            self._rows.delete(name := keys.timer_key(prefix, first))
            due.append(first[1])
            following = self._rows.first_key(name, prefix + b"\xff")
            first = None if following is None else keys.read_timer_key(following)[1]
        return due, first
