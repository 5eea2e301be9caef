"""Creates, changes, purges and deletes SQS queues.

A queue's settings change only its own consumer. Retention and fairness are settings of a whole topic, so a queue sets
them only if it has created its topic. An existing topic that becomes a queue keeps them, and outlives the queue.
"""

from typing import assert_never

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.base import NO_DEADLINE, Done, Refused
from falconq_cluster.server.machine.commands.consumers import (
    ConsumerSettings,
    DeleteConsumer,
    Ordering,
    Seek,
    SetBatchingConsumer,
    Start,
    StartKind,
)
from falconq_cluster.server.machine.commands.deliver import SQS_CONSUMER, LeaseSettled
from falconq_cluster.server.machine.commands.sqs import (
    NO_QUEUE,
    CancelMove,
    DeleteQueue,
    PurgeQueue,
    QueueConfig,
    SetQueue,
    SettleReceipts,
    SqsOperation,
    StartMove,
    UseGroups,
)
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, DeleteTopic, PurgeWithDelayed, SetFairTopic
from falconq_cluster.server.machine.delivery.starts import note_start
from falconq_cluster.server.machine.events import TopicChanged
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.topic_rows import QueueRow
from falconq_cluster.server.machine.operations.consumers import manage_consumer, refusal_of_deletion, set_consumer
from falconq_cluster.server.machine.operations.dedupe import forget_keys
from falconq_cluster.server.machine.operations.preamble import refused_early
from falconq_cluster.server.machine.operations.purge import purge
from falconq_cluster.server.machine.operations.sqs.moves import cancel_move, start_move
from falconq_cluster.server.machine.operations.sqs.receipts import settle_receipts
from falconq_cluster.server.machine.operations.topics import RETENTION_MS_MAX, RETENTION_MS_MIN, delete_topic, set_topic
from falconq_cluster.server.machine.state.sqs_queues import is_fifo
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.stored_settings import (
    BY_KEY,
    DEAD_SUFFIX,
    DROP_OLDEST,
    IN_FLIGHT_MAX,
    LEASE_MS_MAX,
    LEASE_MS_MIN,
    RETURN_MS_MAX_BEFORE_V14,
    Retention,
    TopicSettings,
)
from falconq_cluster.server.machine.transaction import Transaction

RECEIVE_COUNT_MAX = 10


def manage_queue(tx: Transaction, operation: SqsOperation) -> Done | LeaseSettled | Refused:
    """Applies the operation to the queue, or changes nothing."""
    topic = tx.state.topics.get(operation.topic)
    if tx.is_expired(operation.not_after_ms):
        return refused_early(tx, operation.not_after_ms, operation.topic)
    if isinstance(operation, SetQueue):
        return _set(tx, topic, operation)
    if topic is None or topic.sqs is None:
        return Refused("topic_not_found", f"there is no queue with the topic {operation.topic[:200]!r}")
    match operation:
        case SettleReceipts():
            return settle_receipts(tx, topic, operation.receipts)
        case DeleteQueue():
            if topic.sqs.owns_topic:
                return delete_topic(tx, DeleteTopic(NO_DEADLINE, topic.name, ANY_VERSION))
            return _done(manage_consumer(tx, DeleteConsumer(NO_DEADLINE, topic.name, SQS_CONSUMER)))
        case PurgeQueue():
            return _purge(tx, topic)
        case UseGroups():
            return _use_groups(tx, topic, topic.sqs)
        case StartMove():
            return start_move(tx, topic, topic.sqs, operation)
        case CancelMove():
            return cancel_move(tx, topic, topic.sqs, operation.task_id)
        case _:
            assert_never(operation)


def _done(result: object) -> Done | Refused:
    return result if isinstance(result, Refused) else Done()


def _set(tx: Transaction, topic: TopicState | None, operation: SetQueue) -> Done | Refused:
    before, config = None if topic is None else topic.sqs, operation.config
    if operation.if_version != (NO_QUEUE if before is None else before.version):
        return Refused("precondition_failed", "the queue has changed since it was read")
    if not _is_valid(config) or config.dead_letter_topic == operation.topic:
        return Refused("bad_request", "a setting of the queue is out of range")
    if operation.topic.endswith(DEAD_SUFFIX) if topic is None else topic.is_dead_letters:
        text = f"topic {operation.topic!r} holds the dead letters of topics, so it can't be a queue"
        return Refused("bad_request", text)
    is_new_topic, follows_deleted = topic is None, before is None and topic is not None and any(topic.queue_ends)
    if follows_deleted and (refusal := refusal_of_deletion(tx)) is not None:
        return refusal
    if topic is None:
        # As at Amazon, a queue drops the messages that reach its retention period.
        retention = Retention(ms=config.retention_ms, acked=True)
        created = _set_topic(tx, operation.topic, TopicSettings(retention=retention, overflow=DROP_OLDEST))
        if isinstance(created, Refused):
            return created
        topic = tx.state.topics[operation.topic]
    # `set_consumer` can refuse only if the topic existed before, so a refusal leaves no new topic behind.
    given = ConsumerSettings(
        lease_ms=max(config.visibility_ms, LEASE_MS_MIN),
        in_flight_max=IN_FLIGHT_MAX if before is None else None,
        expire_after_ms=0,
        ordering=Ordering.KEY if is_fifo(topic.name) else Ordering.NONE,
    )
    per_key = RECEIVE_COUNT_MAX if is_fifo(topic.name) else 1
    change = SetBatchingConsumer(NO_DEADLINE, topic.name, SQS_CONSUMER, given, messages_per_key=per_key)
    result = set_consumer(tx, topic, change)
    if isinstance(result, Refused):
        return result
    if follows_deleted:
        # The topic may still hold the messages of its earlier queue, also those that SQS clients have deleted.
        manage_consumer(tx, Seek(NO_DEADLINE, topic.name, SQS_CONSUMER, Start(StartKind.TIME), topic.queue_ends))
        # Record the position after the seek as the new consumer's start, so that the skipped messages don't count as
        # jobs that it has abandoned.
        if result.is_new and tx.keeps_facts:
            note_start(tx, topic, topic.consumers[SQS_CONSUMER])
    now_ms, version = tx.log_time_ms, tx.next_number()
    if before is None:
        row = QueueRow(config, version, now_ms, now_ms, is_new_topic, f"{tx.state.cluster.cluster_id} {version}")
    else:
        row = _changed(tx, topic, before, config, version)
    _store(tx, topic, row)
    return Done()


def _changed(tx: Transaction, topic: TopicState, before: QueueRow, config: QueueConfig, version: int) -> QueueRow:
    row, old = replace(before, config=config, version=version), before.config
    if config.attributes != old.attributes:
        row = replace(row, modified_ms=tx.log_time_ms)
    if config.delay_ms < old.delay_ms and topic.delayed_count:
        row = replace(row, held_until_ms=max(row.held_until_ms, tx.log_time_ms + old.delay_ms))
    if config.retention_ms != old.retention_ms and row.owns_topic:
        _set_topic(tx, topic.name, TopicSettings(retention=replace(topic.config.retention, ms=config.retention_ms)))
    return row


def _is_valid(config: QueueConfig) -> bool:
    return (
        0 <= config.visibility_ms <= LEASE_MS_MAX
        and 0 <= config.delay_ms <= RETURN_MS_MAX_BEFORE_V14
        and RETENTION_MS_MIN <= config.retention_ms <= RETENTION_MS_MAX
        and (config.receives_max > 0 or not config.dead_letter_topic)
    )


def _set_topic(tx: Transaction, name: str, given: TopicSettings, fairness: str | None = None) -> object:
    return set_topic(tx, SetFairTopic(NO_DEADLINE, name, ANY_VERSION, is_change=False, given=given, fairness=fairness))


def _store(tx: Transaction, topic: TopicState, row: QueueRow) -> None:
    tx.state.set_queue(topic, row)
    tx.put(keys.topic_key(topic.name), topic.row())
    tx.events.append(TopicChanged(topic.name))


def _use_groups(tx: Transaction, topic: TopicState, row: QueueRow) -> Done:
    if not row.has_groups:
        if row.owns_topic:
            _set_topic(tx, topic.name, TopicSettings(), fairness=BY_KEY)
        _store(tx, topic, replace(row, has_groups=True))
    return Done()


def _purge(tx: Transaction, topic: TopicState) -> Done | Refused:
    purged = refusal_of_deletion(tx) or purge(tx, PurgeWithDelayed(NO_DEADLINE, topic.name))
    if isinstance(purged, Refused):
        return purged
    forget_keys(tx, topic)
    # The seek ends all leases at once. It is refused if the purge has just reached the limit on pending deletions, and
    # then retention ends the leases a little later.
    manage_consumer(tx, Seek(NO_DEADLINE, topic.name, SQS_CONSUMER, Start(StartKind.LATEST)))
    return Done()
