"""A reference model of changing and cancelling messages.

A delayed message can always be edited. A message that is ready can be edited until a consumer has received it. An
edited message keeps its id, its content and its time to live, and exists in at most one position. The other messages of
its batch stay where they are.
"""

from dataclasses import replace

from falconq_cluster.server.machine.commands.append import Part
from falconq_cluster.server.machine.commands.base import Done, Refused
from falconq_cluster.server.machine.commands.codec import Result
from falconq_cluster.server.machine.commands.edit import CancelMessage, ChangeMessage, MessageChanged
from tests.sim.models.retention_consumers import Message
from tests.sim.models.retention_topics import Delayed, KeptTopic
from tests.sim.world.time import Violation

Amend = ChangeMessage | CancelMessage


def amended(topic: KeptTopic, operation: Amend, result: Result, now_ms: int) -> None:
    """Checks the result of an edit, and applies the edit to the model. Raises Violation."""
    message_id = f"{operation.log_index}.{operation.number}"
    waiting, stored = topic.waiting.get(message_id), topic.by_id.get(message_id)
    if stored is not None and stored.is_over(now_ms):
        stored = None
    is_delivered = stored is not None and any(consumer.has_passed(stored) for consumer in topic.consumers.values())
    exists = waiting is not None or stored is not None
    match result:
        case Refused(code="expired" | "overloaded" | "delayed_full"):
            return
        case Refused(code="message_not_found"):
            is_right = waiting is None and not (stored is not None and _is_named(stored, operation))
        case Refused(code="already_delivered"):
            is_right = waiting is None and is_delivered
        case Done():
            is_right = isinstance(operation, CancelMessage) and exists and not is_delivered
        case MessageChanged():
            is_same = isinstance(operation, ChangeMessage) and _is_same(stored, operation)
            is_right = isinstance(operation, ChangeMessage) and exists and (is_same or not is_delivered)
        case _:
            is_right = False
    if not is_right:
        raise Violation(f"unexpected {result}; the model: delayed {waiting}, stored {stored}, delivered {is_delivered}")
    if isinstance(operation, CancelMessage) and isinstance(result, Done):
        _remove(topic, message_id)
        topic.cancelled.add(message_id)
    elif isinstance(operation, ChangeMessage) and isinstance(result, MessageChanged):
        _change(topic, operation, message_id, result, now_ms)


def _is_named(stored: Message, operation: Amend) -> bool:
    """Returns whether the operation identifies the message. One that was delayed or moved is found by its id alone."""
    return stored.had_id or stored.position == (operation.partition, operation.offset)


def _is_same(stored: Message | None, operation: ChangeMessage) -> bool:
    """Returns whether the change would leave a stored message as it is."""
    return stored is not None and operation.level in (-1, stored.level) and operation.delay_ms <= 0


def _change(topic: KeptTopic, operation: ChangeMessage, message_id: str, result: MessageChanged, now_ms: int) -> None:
    waiting, stored = topic.waiting.get(message_id), topic.by_id.get(message_id)
    due_ms = now_ms + operation.delay_ms if operation.delay_ms >= 0 else 0
    if waiting is not None:
        part, record = waiting.part, waiting.record
        partition, was, ttl_ms = part.partition, (part.level, waiting.due_ms), part.ttl_ms
        due_ms = due_ms or waiting.due_ms
        if max(due_ms, waiting.due_ms) <= now_ms:
            due_ms = waiting.due_ms
    else:
        assert stored is not None
        partition, was, record = stored.position[0], (stored.level, 0), stored.record
        ttl_ms = stored.expires_ms - now_ms if stored.expires_ms else 0
        due_ms = due_ms if due_ms > now_ms else 0
    level = was[0] if operation.level < 0 else operation.level
    offset = -1
    if not due_ms:
        assert stored is not None
        offset = stored.position[1] if was == (level, due_ms) else len(topic.partitions[partition])
    if result != MessageChanged(topic.name, partition, level, offset, due_ms):
        raise Violation(
            f"expected level {level}, offset {offset} and due time {due_ms}, got {result}: {waiting}, {stored}"
        )
    if was == (level, due_ms):
        return
    _remove(topic, message_id)
    new = Part(partition, level, 1, record, ttl_ms=ttl_ms)
    if due_ms:
        topic.waiting[message_id] = Delayed(new, due_ms, record, 0)
    else:
        topic.append(new, offset, [message_id], now_ms, had_id=True)


def _remove(topic: KeptTopic, message_id: str) -> None:
    """Removes the message from its batch, which is split into the messages before it and those after it."""
    waiting = topic.waiting.pop(message_id, None)
    if waiting is not None:
        for other_id, other in topic.waiting.items():
            if other.is_with(waiting) and other.number > waiting.number:
                topic.waiting[other_id] = replace(other, first=waiting.number + 1)
        return
    stored = topic.by_id[message_id]
    stored.is_cancelled = True
    base, position = stored.base, stored.position[1]
    batch = [m for m in topic.queues[stored.level_id] if m.base == base and not m.is_gone]
    for other in batch:
        offset = other.position[1]
        now = batch[0].position[1] if offset < position else position if offset == position else position + 1
        if now != base:
            other.bases.append(now)
