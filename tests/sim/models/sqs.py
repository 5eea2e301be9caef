"""A naive model of SQS queues, which checks each operation while a machine applies it.

The model does not predict which visible message a receive chooses. It checks that every choice is allowed, that an
empty receive had none, that each message is in exactly one queue, and that receipts and counters do what Amazon's do.
"""

from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass, field
from unittest.mock import patch

from falconq_cluster.server.machine import machine as machine_module
from falconq_cluster.server.machine.commands.append import Append
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.consumers import Expire
from falconq_cluster.server.machine.commands.deliver import SQS_CONSUMER, LeasedEach, LeaseEach, LeasePull
from falconq_cluster.server.machine.commands.edit import RedriveFromQueue
from falconq_cluster.server.machine.commands.sqs import (
    DELETE,
    CancelMove,
    DeleteQueue,
    PurgeQueue,
    QueueConfig,
    SetQueue,
    SettleReceipts,
    StartMove,
)
from falconq_cluster.server.machine.events import LeftUndone
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.records import batch_records
from falconq_cluster.server.machine.views.sqs_queues import QueueCounts, QueueViews
from tests.sim.world.time import Violation

HIDDEN_MS_MAX = 43_200_000


def expect(is_true, text):
    if not is_true:
        raise Violation(f"SQS: {text}")


@dataclass
class Message:
    body: bytes
    group: str | None
    source: str = ""
    """The queue from which it was dead-lettered."""
    receives: int = 0
    first_ms: int = 0
    received_ms: int = 0
    until_ms: int = 0
    nonce: bytes = b""
    attempt: str = ""
    """The id of the receive attempt that returned it. It is cleared when the message's visibility changes."""
    may_be_dead: bool = False
    """Whether a receive could have found that it has reached the queue's `maxReceiveCount`."""
    may_be_taken: bool = False
    """Whether a move task could have taken it and put it back since its last receive, which counts as a change."""


@dataclass
class Queue:
    name: str
    number: int
    version: int
    config: QueueConfig
    messages: dict[int, Message] = field(default_factory=dict)
    attempts: dict[str, list[int]] = field(default_factory=dict)
    task: StartMove | None = None
    moves_left: int = 0

    @property
    def is_fifo(self):
        return self.name.endswith(".fifo")

    def earlier(self, offset):
        """Returns the offsets of the messages that must be delivered before this one."""
        group = self.messages[offset].group
        return [own for own, each in self.messages.items() if self.is_fifo and own < offset and each.group == group]


def _is_unchanged(queue, attempt):
    """Whether the messages that the attempt has received are still as it left them."""
    messages = [queue.messages.get(offset) for offset in queue.attempts.get(attempt, ())]
    return all(message is not None and message.attempt == attempt for message in messages)


class SqsModel:
    """Follows all SQS queues, by the names of their topics. Every message must have a unique body."""

    def __init__(self, names=None):
        """With `names`, the model follows only these queues."""
        self._names = names
        self.queues: dict[str, Queue] = {}
        self.counts = Counter()
        """Counts each kind of event, so that a test can tell whether its workload reached all of them."""

    @contextmanager
    def watching(self):
        """Checks every operation that a machine applies within the block. Raises: Violation."""
        apply = machine_module._apply_operation

        def applied(tx, operation):
            changes_count, events_count = len(tx.changes), len(tx.events)
            result = apply(tx, operation)
            is_finished = not any(isinstance(event, LeftUndone) for event in tx.events[events_count:])
            self._check(tx, operation, result, _arrivals(tx.changes[changes_count:]), is_finished)
            return result

        with patch.object(machine_module, "_apply_operation", applied):
            yield

    def _check(self, tx, operation, result, arrivals, is_finished):
        queue = self.queues.get(getattr(operation, "topic", ""))
        if isinstance(operation, SetQueue):
            if self._names is None or operation.topic in self._names:
                self._set(tx, queue, operation, result)
        elif isinstance(operation, Expire):
            for each in self.queues.values():
                self._note_exhausted(tx, each)  # A move task takes messages as a receive does.
            for name in self.queues.keys() & operation.redrives:
                for message in self.queues[name].messages.values():
                    message.may_be_taken |= message.until_ms <= tx.elapsed_ms
            self._moved(tx, arrivals)
        elif queue is not None and isinstance(result, Refused) and result.code == "key_reused":
            is_certain = _is_unchanged(queue, operation.attempt) and not any(
                queue.messages[offset].may_be_taken for offset in queue.attempts.get(operation.attempt, ())
            )
            expect(not is_certain, f"{operation} could have been repeated")
            self.counts["changed"] += 1
        elif queue is None or isinstance(result, Refused):
            return
        elif isinstance(operation, Append):
            queue.messages |= {offset: Message(record.message, record.key) for _, offset, record in arrivals}
        elif isinstance(operation, LeasePull | LeaseEach):
            self._pulled(tx, queue, operation, result, arrivals, is_finished)
        elif isinstance(operation, SettleReceipts):
            deleted = {each.offset for each in operation.receipts if each.visibility_ms == DELETE}
            reasons = {index: self._settle(tx, queue, each, deleted) for index, each in enumerate(operation.receipts)}
            failed = {index: reason for index, reason, _ in result.failed}
            for index, allowed in reasons.items():
                found = failed.get(index)
                expect(found in allowed, f"{operation.receipts[index]} gave {found}, and not one of {allowed}")
                self.counts[failed.get(index, "settled")] += 1
        elif isinstance(operation, StartMove):
            queue.task, queue.moves_left = operation, _counts(queue, tx.elapsed_ms).visible
            queue.moves_left = min(queue.moves_left, getattr(operation, "count_max", queue.moves_left))
        elif isinstance(operation, RedriveFromQueue):
            self._redriven(tx, queue, operation.offset, arrivals)
        elif isinstance(operation, CancelMove) and queue.task and queue.task.task_id == operation.task_id:
            queue.moves_left = 0
        elif isinstance(operation, PurgeQueue):
            queue.messages.clear()
            queue.attempts.clear()
        elif isinstance(operation, DeleteQueue):
            del self.queues[queue.name]
        views = QueueViews(tx.state)
        for name, each in self.queues.items():
            counts, expected = views.counts(name, tx.elapsed_ms), _counts(each, tx.elapsed_ms)
            expect(counts == expected, f"{name} has {counts}, not {expected}, after {operation}")

    def _set(self, tx, queue, operation, result):
        if isinstance(result, Refused) and result.code != "precondition_failed":
            return
        is_current = operation.if_version == (0 if queue is None else queue.version)
        expect(is_current != isinstance(result, Refused), f"{operation} gave {result}")
        self.counts["set" if is_current else "stale"] += 1
        if is_current:
            topic = tx.state.topics[operation.topic]
            queue = self.queues.setdefault(topic.name, Queue(topic.name, topic.number, 0, operation.config))
            queue.version, queue.config = topic.sqs.version, operation.config

    def _is_exhausted(self, queue, message):
        return queue.config.dead_letter_topic in self.queues and message.receives >= queue.config.receives_max

    def _note_exhausted(self, tx, queue):
        for message in queue.messages.values():
            message.may_be_dead |= self._is_exhausted(queue, message) and message.until_ms <= tx.elapsed_ms

    def _pulled(self, tx, queue, operation, result, arrivals, is_finished):
        results = result.results if isinstance(result, LeasedEach) else [result]
        results = [each for each in results if not isinstance(each, Refused)]
        lease_ms = max(operation.lease_ms or max(queue.config.visibility_ms, 100), 0)
        delivered = [
            (offset, found, each.nonce)
            for each in results
            for found in each.ranges
            for offset in range(found.messages.offset, found.messages.offset + found.messages.count)
        ]
        offsets, attempt = [offset for offset, _, _ in delivered], getattr(operation, "attempt", "")
        if attempt and delivered and results[0].nonce != operation.nonce:
            is_same = offsets == queue.attempts.get(attempt) and _is_unchanged(queue, attempt)
            expect(is_same, f"attempt {attempt} got {offsets}, which it had not received unchanged")
            for offset in offsets:
                queue.messages[offset].until_ms = tx.elapsed_ms + lease_ms
            self.counts["repeated"] += 1
            return
        for index, (offset, found, nonce) in enumerate(delivered):
            message = queue.messages.get(offset)
            expect(
                message is not None and message.until_ms <= tx.elapsed_ms, f"{queue.name} must not deliver {message}"
            )
            expect(not self._is_exhausted(queue, message), f"{message} is delivered too often")
            before = {own for own, _, other in delivered[:index] if other == nonce}
            waiting = [own for own in queue.earlier(offset) if own not in before]
            gone = {record.message for _, _, record in arrivals}
            expect(
                all(queue.messages[own].body in gone or not is_finished for own in waiting),
                f"{message} overtakes {waiting} in {queue.name}",
            )
            message.receives += 1
            message.first_ms = message.first_ms or found.first_ms
            expect(
                (found.delivery_count, found.first_ms) == (message.receives, message.first_ms),
                f"{found} does not match {message}",
            )
            message.until_ms, message.received_ms = tx.elapsed_ms + lease_ms, tx.elapsed_ms
            message.nonce, message.attempt, message.may_be_taken = nonce, attempt, False
            self.counts["received"] += 1
        self._note_exhausted(tx, queue)
        self._moved(tx, arrivals)
        if attempt and delivered:
            queue.attempts[attempt] = offsets
        if results and not delivered and not arrivals and is_finished:
            ready = [own for own, each in queue.messages.items() if each.until_ms <= tx.elapsed_ms]
            # An earlier receive may have marked exhausted messages, which the leader is about to move.
            in_flight = tx.state.topics[queue.name].consumers[SQS_CONSUMER].in_flight
            marked = {held.offset for held in in_flight if held.row.reason and queue.messages[held.offset].may_be_dead}
            ready = [own for own in ready if not queue.earlier(own) and own not in marked]
            expect(not ready, f"{queue.name} delivers nothing, although {ready} are visible")

    def _moved(self, tx, arrivals):
        """Follows the dead letters and the moved messages among the records that an operation has stored."""
        destinations = {queue.number: queue for queue in self.queues.values()}
        for number, new_offset, record in arrivals:
            destination = destinations.get(number)
            found = [
                (queue, offset)
                for queue in self.queues.values()
                for offset, message in queue.messages.items()
                if message.body == record.message
            ]
            expect(
                len(found) == 1 or (not found and destination is None),
                f"{record} should come from exactly one queue, not {found}",
            )
            if not found:
                continue
            queue, offset = found[0]
            message = queue.messages[offset]
            expect(message.until_ms <= tx.elapsed_ms, f"{message} is moved while it is hidden")
            name = destination and destination.name
            is_dead_letter = b"falconq-dead-topic" in (record.headers or b"")
            if is_dead_letter:
                target = queue.config.dead_letter_topic if queue.config.dead_letter_topic in self.queues else None
                expect(
                    message.may_be_dead and name == target,
                    f"{message} of {queue.name} is wrongly dead-lettered to {name}",
                )
            else:
                queue.moves_left -= 1
                expect(queue.moves_left >= 0, f"{message} is moved without a task")
                expect(name == (queue.task.destination or message.source), f"{message} is wrongly moved to {name}")
                waiting = [own for own in queue.earlier(offset) if not queue.messages[own].may_be_dead]
                expect(not waiting, f"{message} is moved before {waiting}")
            del queue.messages[offset]
            if destination is not None:
                destination.messages[new_offset] = Message(record.message, record.key, queue.name * is_dead_letter)
            self.counts["dead" if is_dead_letter else "moved"] += 1

    def _redriven(self, tx, queue, offset, arrivals):
        message = queue.messages.pop(offset, None)
        expect(message is not None and message.until_ms <= tx.elapsed_ms, f"{queue.name} must not redrive {message}")
        source = self.queues[message.source]
        ((number, new_offset, record),) = arrivals
        expect((number, record.message) == (source.number, message.body), f"{message} is redriven as {arrivals}")
        source.messages[new_offset] = Message(record.message, record.key)
        self.counts["redriven"] += 1

    def _settle(self, tx, queue, receipt, deleted):
        """Applies the receipt, and returns the reasons for which it may fail. None stands for success."""
        if receipt.topic_number != queue.number:
            return ["foreign"]
        message, now_ms = queue.messages.get(receipt.offset), tx.elapsed_ms
        if message is None:
            return [None if receipt.visibility_ms == DELETE else "gone"]
        if queue.is_fifo and (message.nonce != receipt.nonce or message.until_ms <= now_ms):
            return ["expired"]
        if receipt.visibility_ms == DELETE:
            del queue.messages[receipt.offset]
            return [None]
        held = tx.state.topics[queue.name].consumers["sqs"].in_flight.get(0, receipt.offset)
        if message.may_be_dead and held is not None and held.row.reason:
            return ["gone"]
        hidden_ms = (now_ms - message.received_ms) // 1000 * 1000
        is_too_long = receipt.visibility_ms and hidden_ms + receipt.visibility_ms > HIDDEN_MS_MAX
        if not queue.is_fifo and message.may_be_dead and held is None and receipt.offset in deleted:
            # A later receipt has removed the row that would tell whether it was dead.
            return ["gone", "too_long" if is_too_long else None]
        # The lease of a move task, which this model does not see, begins the message's hidden time anew.
        is_restarted = message.may_be_taken and held is not None and held.row.until_ms == now_ms + receipt.visibility_ms
        if is_too_long and not is_restarted:
            return ["too_long"]
        if message.until_ms != now_ms + receipt.visibility_ms:
            message.until_ms, message.attempt = now_ms + receipt.visibility_ms, ""
        return [None]


def _counts(queue, now_ms):
    hidden = sum(message.until_ms > now_ms for message in queue.messages.values())
    return QueueCounts(len(queue.messages) - hidden, hidden, 0)


def _arrivals(changes):
    """Returns the topic number, offset and record of each message that these changes store."""
    return [
        (keys.read_topic_number(key), offset, record)
        for key, value in changes
        if key[:1] == keys.BATCH and value is not None
        for offset, record in enumerate(batch_records(value), keys.read_batch_key(key).base)
    ]
