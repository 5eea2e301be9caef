"""Pauses of a consumer or of one key, which last until a time (P34). machine/delivery/rates.py obeys them.

Rules:
- If pauses overlap, the latest end applies, and only a resume shortens it. Jobs that are leased go on.
- A partition key can be paused only if the consumer already serves its keys in turns. A pause does not switch turns on,
  because that would change the order of the consumer's messages.
- A job that pauses on a later delivery waits longer than its pause. Otherwise it would be the first to run after each
  pause, and could renew it for ever.
"""

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.append import AppendedKeyed
from falconq_cluster.server.machine.commands.base import NO_DEADLINE, Refused
from falconq_cluster.server.machine.commands.codec import AnyOperation
from falconq_cluster.server.machine.commands.consumers import PAUSE_REASON_CHARS_MAX, Ordering, PauseFor
from falconq_cluster.server.machine.commands.deliver import AckAndAppend, SettleItem, SettleKind
from falconq_cluster.server.machine.delivery.key_index import is_keyed
from falconq_cluster.server.machine.delivery.key_queues import key_hash
from falconq_cluster.server.machine.delivery.rates import KeyRates, key_usage, set_pause
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.consumer_rows import Pause
from falconq_cluster.server.machine.format.records import batch_records
from falconq_cluster.server.machine.operations.delayed.waiting import return_ms_max
from falconq_cluster.server.machine.operations.homes import misplaced
from falconq_cluster.server.machine.room.paused_backlog import PAUSED_KEY
from falconq_cluster.server.machine.room.rule import LATER_STAGE
from falconq_cluster.server.machine.state.leases_in_flight import InFlightMessage
from falconq_cluster.server.machine.state.state import ConsumerState, State, TopicState
from falconq_cluster.server.machine.stored_settings import Retry
from falconq_cluster.server.machine.transaction import Transaction

FORWARD_PAUSE_MS = 5_000
"""A refused forward pauses its key for this long. Workers repeat a forward at least every four seconds."""
MOMENT_MS = 1
"""A pause of this length holds back no job, but its key then counts as paused for room during `PAUSE_GAP_MS`."""
_WAITS_FOR_PAUSE = "The jobs of this key wait for a key that is paused in a full topic."


def can_pause_keys(state: State, topic: TopicState, consumer: ConsumerState) -> bool:
    return is_keyed(state, topic, consumer) and consumer.config.ordering is not Ordering.PARTITION


def pause_for(tx: Transaction, topic: TopicState, consumer: ConsumerState, operation: PauseFor) -> Refused | None:
    """Pauses the consumer or one of its partition keys, as an operator has asked. A duration of 0 ends the pause."""
    most_ms = return_ms_max(tx.state.cluster.version)
    if not 0 <= operation.duration_ms <= most_ms or len(operation.reason) > PAUSE_REASON_CHARS_MAX:
        text = f"a pause lasts at most {most_ms} ms, and its reason has up to {PAUSE_REASON_CHARS_MAX} characters"
        return Refused("bad_request", text)
    if operation.key is not None and operation.duration_ms and not can_pause_keys(tx.state, topic, consumer):
        text = f"the keys of consumer {consumer.name!r} don't take turns, so none can be paused alone"
        return Refused("precondition_failed", f"{text}; give the topic the fairness 'key', or pause the whole consumer")
    _pause(tx, topic, consumer, operation.key, operation.duration_ms, operation.reason)
    return None


def pause_with_job(
    tx: Transaction, topic: TopicState, consumer: ConsumerState, held: InFlightMessage, item: SettleItem
) -> bool:
    """Pauses the key or the consumer, as a postponed job's settlement asks.

    Returns False if it asks to pause the key, but the job has no key or its key can't be paused.
    """
    key = None
    if item.kind is SettleKind.PAUSE_KEY and (key := _key_to_pause(tx, topic, consumer, held)) is None:
        return False
    duration_ms = min(max(item.ms, 1), return_ms_max(tx.state.cluster.version))
    _pause(tx, topic, consumer, key, duration_ms, item.reason[:PAUSE_REASON_CHARS_MAX])
    return True


def with_backoff(
    topic: TopicState, consumer: ConsumerState, held: InFlightMessage, item: SettleItem, backoff: Retry | None
) -> SettleItem:
    """Returns the settlement of a job that has paused, with the time for which the job itself waits."""
    earlier_count = held.row.acquired_count - 1
    if backoff is None or not earlier_count or _holds_back_all(topic, consumer, item):
        return item
    return replace(item, ms=item.ms + backoff.wait_ms(earlier_count, held.partition, held.offset))


def _holds_back_all(topic: TopicState, consumer: ConsumerState, item: SettleItem) -> bool:
    """Whether the ordering keeps all the paused jobs behind this one, so that a back-off would only delay them too."""
    ordering = consumer.config.ordering
    if item.kind is SettleKind.PAUSE_KEY:
        return ordering is not Ordering.NONE
    return ordering is Ordering.PARTITION and len(topic.partitions) == 1


def momentary_pause(topic: str, consumer: str, key: str) -> PauseFor:
    """Returns the operation that does what `pause_in_source` does, for a publish that another shard has refused."""
    return PauseFor(NO_DEADLINE, topic, consumer, key, MOMENT_MS, _WAITS_FOR_PAUSE)


def pause_in_source(tx: Transaction, operation: AnyOperation, result: object) -> None:
    """Pauses the key of a job if its write was refused for a paused key (machine/room/paused_backlog.py)."""
    results = result.others.values() if isinstance(result, AppendedKeyed) else (result,)
    refusals = (each for each in results if isinstance(each, Refused) and PAUSED_KEY in each.details)
    for refusal in {each.details[PAUSED_KEY]: each for each in refusals}.values():
        _pause_for_refusal(tx, operation, refusal)


def _pause_for_refusal(tx: Transaction, operation: AnyOperation, refusal: Refused) -> None:
    """It pauses nothing if both topics wait for each other, because each pause could prolong the other for ever."""
    forward = operation if isinstance(operation, AckAndAppend) else None
    name, consumer_name = (forward.topic, forward.consumer) if forward else (tx.claim.source, tx.claim.consumer)
    topic = None if tx.claim.is_circular or misplaced(tx.state, name) else tx.state.topics.get(name)
    consumer = None if topic is None else topic.consumers.get(consumer_name)
    if topic is None or consumer is None or not can_pause_keys(tx.state, topic, consumer):
        return
    key = str(refusal.details[PAUSED_KEY])
    if forward is None:
        # A handler's own publish does not name its job, which is taken to have the key of the message.
        _pause(tx, topic, consumer, key, MOMENT_MS, _WAITS_FOR_PAUSE)
        return
    held = consumer.in_flight.get(*forward.leases[0][:2])
    own_key = None if held is None else _key_to_pause(tx, topic, consumer, held)
    if own_key == key:
        target = refusal.details.get(LATER_STAGE, forward.append.topic)
        reason = f"The key is paused in a full topic, for which its jobs wait: {target}"
        _pause(tx, topic, consumer, key, FORWARD_PAUSE_MS, reason[:PAUSE_REASON_CHARS_MAX])
    elif own_key is not None:
        _pause(tx, topic, consumer, own_key, MOMENT_MS, _WAITS_FOR_PAUSE)


def _key_to_pause(tx: Transaction, topic: TopicState, consumer: ConsumerState, held: InFlightMessage) -> str | None:
    """Returns the job's partition key, or None if it has none that can be paused."""
    level = topic.partitions[held.partition].levels[held.row.level]
    if not can_pause_keys(tx.state, topic, consumer) or level.is_trimmed(held.offset):
        return None
    batch = level.batch_of(tx.reader, held.row.batch_offset, held.offset)
    return next(batch_records(tx.stored(keys.batch_key(level.prefix, batch)), skip=held.offset - batch.base)).key


def _pause(
    tx: Transaction, topic: TopicState, consumer: ConsumerState, key: str | None, duration_ms: int, reason: str
) -> None:
    name = b"" if key is None else key_hash(key.encode(errors="replace"))
    before = consumer.pause if key is None else key_usage(tx.key_store.rows, topic, consumer, name).pause
    pause = Pause(tx.elapsed_ms + duration_ms, reason, key or "") if duration_ms else None
    if before is None if pause is None else before is not None and before.until_ms >= pause.until_ms:
        return
    if key is None:
        set_pause(tx, topic, consumer, pause)
    else:
        KeyRates(tx, topic, consumer).set_pause(name, pause)
