"""Applies `Expire`, which does the work that becomes due for consumers and redrives as time passes.

Rules (P12, P15):
- The proposer names consumers and dead-letter topics that may have due work; each is checked again by elapsed time.
- Unused consumers are deleted, dead messages dead-lettered, expired attempts dropped, redrives continued,
  undeliverable messages skipped, and key queues filled, as far as the entry has room.
- An event names those with work left, so that they are proposed again.
"""

from falconq_cluster.server.machine.commands.consumers import Expire
from falconq_cluster.server.machine.delivery.key_index import current_index, has_index_work, is_keyed, update_index
from falconq_cluster.server.machine.delivery.rates import KeyRates, has_due_timer
from falconq_cluster.server.machine.delivery.repeated_pulls import forget_over, has_over
from falconq_cluster.server.machine.delivery.retries import store_idle
from falconq_cluster.server.machine.delivery.retry_index import has_unsorted, sort_due
from falconq_cluster.server.machine.delivery.skipping import skip_undeliverable
from falconq_cluster.server.machine.events import ConsumerExpired, ExpireApplied, InFlightChanged, LeftUndone
from falconq_cluster.server.machine.operations.abandoned import is_abandoned
from falconq_cluster.server.machine.operations.abandoned_before_v14 import ExpiryBeforeV14
from falconq_cluster.server.machine.operations.consumers import delete_consumer
from falconq_cluster.server.machine.operations.dead_letters.dead_letters import dead_letter_failed
from falconq_cluster.server.machine.operations.dead_letters.redrive import redrive_on
from falconq_cluster.server.machine.operations.sqs.moves import move_on
from falconq_cluster.server.machine.state.state import ConsumerState, State, TopicState
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import NAMED_EXPIRY_VERSION, STORED_RETRIES_VERSION

ATTEMPTS_LATE_MS = 60_000
"""`Expire` forgets a pull's remembered result (an attempt) this long after it has expired. It can wait, because a
consumer that keeps pulling forgets expired attempts by itself."""
TIMERS_LATE_MS = 1000
"""`Expire` waits this long before it runs a due timer of a rate per key, because a waiting pull runs such timers sooner
by itself."""
EXPIRED_MAX = 100
"""One `Expire` handles at most this many consumers, and in addition at most this many dead-letter topics with an
unfinished redrive."""


def is_due(state: State, topic: TopicState, consumer: ConsumerState, elapsed_ms: int) -> bool:
    """Whether an Expire has work for the consumer at this elapsed time, other than deleting it. Reads only."""
    if state.is_fenced(topic.name):
        return False
    if consumer.in_flight.has_dead_at(elapsed_ms):
        return True
    if has_over(consumer, elapsed_ms - ATTEMPTS_LATE_MS) or _has_retry_work(state, topic, consumer, elapsed_ms):
        return True
    if has_due_timer(consumer, elapsed_ms - TIMERS_LATE_MS):
        return True
    if not check_cost(state, topic, consumer):
        return False
    has_work = has_index_work(state, topic, consumer)
    consumer.idle_count = -1 if has_work else topic.change_count
    return has_work


def check_cost(state: State, topic: TopicState, consumer: ConsumerState) -> int:
    """Returns the cost of `is_due`, as the number of levels (priorities of partitions) that it would visit.

    The cost is 0 if the consumer has no key queues, or the topic has not changed since a check found no work.
    """
    has_index = consumer.key_index is not None or is_keyed(state, topic, consumer)
    is_known = not has_index or consumer.idle_count == topic.change_count
    return 0 if is_known else len(topic.partitions) * len(topic.config.levels)


def _has_retry_work(state: State, topic: TopicState, consumer: ConsumerState, elapsed_ms: int) -> bool:
    if state.cluster.version < STORED_RETRIES_VERSION:
        return False
    return consumer.in_flight.first_idle(elapsed_ms) is not None or has_unsorted(state, topic, consumer, elapsed_ms)


def expire(tx: Transaction, operation: Expire) -> None:
    """Does the due work of the named consumers and redrives, and lists those with work left in a `LeftUndone` event."""
    left: list[tuple[str, str]] = []
    for name in operation.consumers[:EXPIRED_MAX]:
        found = _find(tx.state, *name)
        if found is not None and not tx.state.is_fenced(name[0]) and _expire_consumer(tx, *found):
            left.append(name)
    redrives: list[str] = []
    for topic_name in operation.redrives[:EXPIRED_MAX]:
        dead_topic = tx.state.topics.get(topic_name)
        if dead_topic is not None and dead_topic.redrive_left and not tx.state.is_fenced(topic_name):
            if dead_topic.sqs is None:
                redrive_on(tx, dead_topic)
            else:
                move_on(tx, dead_topic)
            if dead_topic.redrive_left:
                redrives.append(topic_name)
    tx.events.append(ExpireApplied())
    if left or redrives:
        # Rotate the list: the first consumer may have used the entry's whole budget, so another goes first next time.
        tx.events.append(LeftUndone((*left[1:], *left[:1]), tuple(redrives)))


def _expire_consumer(tx: Transaction, topic: TopicState, consumer: ConsumerState) -> bool:
    """Does the consumer's due work; returns whether some is left."""
    if consumer.in_flight.advance(tx.elapsed_ms):
        tx.events.append(InFlightChanged(topic.name, consumer.name))
    if consumer.in_flight.first_dead() is not None:
        dead_letter_failed(tx, topic, consumer)
        return consumer.in_flight.first_dead() is not None
    if _has_expired(tx, topic, consumer):
        delete_consumer(tx, topic, consumer)
        tx.events.append(ConsumerExpired(topic.name, consumer.name, tx.elapsed_ms - consumer.used_ms))
        return False
    tx.move_count_left -= forget_over(tx, topic, consumer, tx.move_count_left)
    has_skipped_all = not tx.skips_apart or skip_undeliverable(tx, topic, consumer)
    if tx.key_work.may_index and has_index_work(tx.state, topic, consumer):
        update_index(tx, topic, consumer)
        tx.events.append(InFlightChanged(topic.name, consumer.name))
    if _has_retry_work(tx.state, topic, consumer, tx.elapsed_ms):
        store_idle(tx, topic, consumer)
        if consumer.key_index is None or not consumer.key_index.number or current_index(tx.state, topic, consumer):
            sort_due(tx, topic, consumer)
        tx.events.append(InFlightChanged(topic.name, consumer.name))
    if has_due_timer(consumer, tx.elapsed_ms) and tx.sorts_left > 0:
        KeyRates(tx, topic, consumer).run_timers(tx.sorts_left // 2 + 1)
        tx.sorts_left = 0
        tx.events.append(InFlightChanged(topic.name, consumer.name))
    if not has_skipped_all or has_due_timer(consumer, tx.elapsed_ms):
        return True
    is_left = has_over(consumer, tx.elapsed_ms) or _has_retry_work(tx.state, topic, consumer, tx.elapsed_ms)
    return is_left or has_index_work(tx.state, topic, consumer)


def _has_expired(tx: Transaction, topic: TopicState, consumer: ConsumerState) -> bool:
    if tx.state.cluster.version >= NAMED_EXPIRY_VERSION:
        return is_abandoned(tx.state, topic, consumer, tx.elapsed_ms)
    most = tx.limits.consumers_per_topic_max
    expiry = ExpiryBeforeV14(tx.state, tx.key_store.rows, tx.log_time_ms, tx.elapsed_ms, most)
    return expiry.is_abandoned(topic, consumer)


def _find(state: State, topic_name: str, name: str) -> tuple[TopicState, ConsumerState] | None:
    topic = state.topics.get(topic_name)
    consumer = None if topic is None else topic.consumers.get(name)
    return None if topic is None or consumer is None else (topic, consumer)
