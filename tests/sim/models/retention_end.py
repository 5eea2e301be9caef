"""Checks the final state of the retention model's topics, after the cluster has become idle.

- Every retained message is readable and unchanged, and no topic keeps more than its retention allows.
- The store has no lease of a trimmed message, and no trimmed batch unless a remembered pull attempt may replay it.
- Each consumer's count of lost messages is within the model's bounds.
- The responses that clients received match the log, and at most one append succeeded for each expected offset.
"""

from collections.abc import Sequence
from itertools import takewhile

from falconq_cluster.server.machine.commands.append import AppendMany, Duplicate
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.consumer_rows import LeaseRunRow
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.machine.state.lease_runs import LeaseRun
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.stored_settings import REJECT
from falconq_cluster.server.machine.views.topics import Views
from falconq_cluster.server.storage.store import Reader
from tests.sim.clients.publishers import DONE, Request
from tests.sim.clients.retention import RETENTION_TOPICS
from tests.sim.models.dead_letters import check_graves, check_hand
from tests.sim.models.retention import PEEKED_MAX, KeepModel, check_same
from tests.sim.models.retention_consumers import Position, is_forgotten
from tests.sim.models.retention_topics import KeptTopic
from tests.sim.world.moment import Moment
from tests.sim.world.time import Violation
from tests.unit.server.machine.edits import position_of

LATE_MS = 3000
"""The allowed lateness. The leader looks for due and outdated messages about once a second."""


def check_kept(model: KeepModel, machine: Machine, reader: Reader, request: Sequence[Request]) -> None:
    """Runs all checks of this module. Raises Violation."""
    views, now = Views(machine, reader), Moment.of(machine)
    for name, topic in model.topics.items():
        state = machine.state.topics[name]
        _check_messages(views, topic)
        _check_limits(model, topic, now)
        _check_settled(model, topic)
        _check_store(reader, topic, state, now.elapsed)
        check_graves(views, name, topic, topic.consumers, now)
        for consumer_name, consumer in topic.consumers.items():
            check_hand(views, name, state.consumers[consumer_name], consumer, now)
            view = views.consumers.consumer(name, consumer_name)
            if view is None or not consumer.lost_least <= sum(view.lost) <= consumer.lost_most:
                text = f"{consumer.lost_least} to {consumer.lost_most}"
                raise Violation(f"{consumer_name} of {name} should have lost {text} messages, but reports {view}")
    _check_responses(model, request)


def _check_messages(views: Views, topic: KeptTopic) -> None:
    """Checks that a peek returns exactly the retained messages, and that no cancelled message can be found."""
    for number, partition in enumerate(topic.partitions):
        kept = [message for message in partition if not message.is_gone and not message.is_cancelled]
        shown = views.peek(topic.name, partition=number, offset=0, count=PEEKED_MAX, bytes_max=1 << 40)
        if len(shown) != len(kept):
            raise Violation(f"partition {number} of {topic.name} shows {len(shown)} messages, not {len(kept)}")
        for known, message in zip(kept, shown, strict=True):
            check_same(known, message)
    for message_id in sorted(topic.cancelled):
        log_index, number_of = map(int, message_id.split("."))
        if (position := position_of(views, topic.name, log_index, number_of)) is not None:
            raise Violation(f"{message_id} of {topic.name} was cancelled, but is still at {position}")


def _check_limits(model: KeepModel, topic: KeptTopic, now: Moment) -> None:
    """Checks that no message is retained or delayed for too long."""
    retention, kept, now_ms = topic.config.retention, list(topic.kept()), now.log
    late = [delayed for delayed in topic.waiting.values() if delayed.due_ms + LATE_MS < now_ms]
    if late:
        raise Violation(f"{late} of {topic.name} are overdue, but still delayed at {now_ms}")
    if topic.config.overflow != REJECT and sum(not model.may_be_settled(topic, each) for each in kept) > topic.kept_max:
        raise Violation(f"{topic.name} keeps {len(kept)} messages, not {topic.kept_max}")
    old = [message for message in kept if 0 < retention.ms <= now.age_of(message.stamp_ms) - LATE_MS]
    if old and not model.is_safe(topic):
        raise Violation(f"{topic.name} keeps {old} at {now_ms}, for longer than {retention.ms} ms")
    for queue in topic.queues.values() if topic.consumers else ():
        for message in [message for message in queue if not message.is_gone][:1]:
            must_go = retention.acked or message in old
            if must_go and all(consumer.is_done_with(message) for consumer in topic.consumers.values()):
                raise Violation(f"{topic.name} keeps {message}, which all consumers have settled")


def _check_settled(model: KeepModel, topic: KeptTopic) -> None:
    """Checks that every stored batch has a message that is needed, if the topic has `acked` or is a crowded log."""
    consumers = topic.consumers.values()
    ranges = [found for consumer in consumers for _, _, of_one in consumer.attempts.values() for found in of_one]
    needed = [*topic.messages_of(ranges)]
    needed += [message for message in topic.kept() if not all(each.is_done_with(message) for each in consumers)]
    batches = {(message.level_id, message.base) for message in needed}
    settled = [message for message in topic.kept() if (message.level_id, message.base) not in batches]
    is_crowded = model.is_safe(topic) and len(list(topic.kept())) > topic.kept_max
    if settled and (topic.config.retention.acked or is_crowded) and consumers:
        raise Violation(f"{topic.name} keeps {settled}, whose batches all consumers have settled")


def _check_store(reader: Reader, topic: KeptTopic, state: TopicState, elapsed_ms: int) -> None:
    """Checks that the store has only the batches and leases that are still needed."""
    named: dict[Position, int] = {}
    for consumer in topic.consumers.values():
        for _, since_ms, ranges in consumer.attempts.values():
            for found in () if is_forgotten(since_ms, elapsed_ms) else ranges:
                position = found.partition, found.level
                named[position] = min(found.batch_offset, named.get(position, found.batch_offset))
    for number in range(len(topic.partitions)):
        for level in range(len(topic.config.levels)):
            queue = topic.queues.get((number, level), [])
            prefix = keys.level_prefix(state.number, number, level)
            batches = map(keys.read_batch_key, reader.scan_keys(prefix, keys.prefix_end(prefix)))
            stored = [batch.base for batch in batches if not batch.is_gap]
            gone = list(takewhile(lambda message: message.is_gone, queue))
            kept = {message.base for message in queue if not message.is_gone}
            first = named.get((number, level), len(topic.partitions[number]))
            may = kept | {message.base for message in gone if message.base >= first}
            if not kept <= set(stored) <= may:
                raise Violation(f"{topic.name}/{number} stores the batches {stored} for level {level}, not {kept}")
    start, stop = keys.topic_range(keys.LEASE, state.number)
    positions = [keys.read_lease_key(key)[2:] for key in reader.scan_keys(start, stop)]
    for key, value in reader.scan(*keys.topic_range(keys.LEASE_RUN, state.number)):
        run = LeaseRun.of_row(*keys.read_lease_key(key)[2:], decode_row(value, LeaseRunRow))
        positions += [(run.partition, offset) for offset in run.offsets()]
    for position in positions:
        if topic.at(position).is_gone:
            raise Violation(f"{topic.at(position)} of {topic.name} was trimmed, but still has a lease")


def _check_responses(model: KeepModel, request: Sequence[Request]) -> None:
    """Checks the clients' responses against the log, and that each expected offset had at most one winner."""
    winners: dict[tuple[str, tuple[int, int]], bytes] = {}
    for one in request:
        operation = one.operation
        if one.state != DONE or getattr(operation, "topic", "") not in RETENTION_TOPICS:
            continue
        if one.index in model.results and one.result not in model.results[one.index]:
            raise Violation(f"{one.node} returned {one.result} for {operation}, but entry {one.index} did not")
        if not isinstance(operation, AppendMany):
            continue
        known = model.topics[operation.topic].known
        if isinstance(one.result, Duplicate) and one.marker.decode() not in known:
            raise Violation(f"{one.marker.decode()} is a duplicate according to {one.node}, but was never stored")
        for expected in operation.expected:
            if all(part.delay_ms or part.partition != expected[0] for part in operation.parts):
                # A delayed message does not change the partition's last offset.
                continue
            if winners.setdefault((operation.topic, expected), one.marker) != one.marker:
                raise Violation(f"two appends to {operation.topic} succeeded with the expected offset {expected}")
