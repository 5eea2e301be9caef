"""Replays the committed log after a run, and compares the nodes and the clients' responses with the result.

The log is applied from its first entry to a fresh state machine, and each entry is also given to the reference models
of this package. The replay then serves as the truth for these checks:

- Every node's store equals the replayed store byte for byte, even if the node was restored from a snapshot.
- An acknowledged message is stored once, at the reported position. A refused message is not stored.
- Offsets have no gaps, and no command takes effect twice.
- A consumer receives each message once, in order within a level, and the most urgent level first. The models check
  consumers with leases or other policies.
- Of several conditional updates that name the same version of a topic, at most one changes it.
"""

from collections.abc import Sequence
from itertools import chain

from msgspec.structs import replace

from falconq_cluster.common.errors import CorruptionError
from falconq_cluster.server.machine.commands.append import Append, Appended, Duplicate
from falconq_cluster.server.machine.commands.codec import AnyOperation, CommandError, decode_command, decode_entry
from falconq_cluster.server.machine.commands.deliver import AckRanges, Leased, LeaseSettled, Pulled
from falconq_cluster.server.machine.commands.topics import DeleteTopic, SetTopic, TopicSet
from falconq_cluster.server.machine.format.keys import OF_TOPICS, prefix_end, read_topic_number
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.machine import Applied, Machine
from falconq_cluster.server.machine.operations.dead_letters import dead_letters as burying
from falconq_cluster.server.machine.state.invariants import broken
from falconq_cluster.server.machine.state.state import State, TopicState
from falconq_cluster.server.machine.stored_settings import REJECT
from falconq_cluster.server.machine.views.reading import DeliveredMessage
from falconq_cluster.server.machine.views.topics import Views
from tests.costs import entry_cost_max
from tests.memory_store import MemoryStore
from tests.sim.clients.ordered import ORDERED_TOPICS
from tests.sim.clients.publishers import DONE, REFUSED, TOPICS, Ledger, Request, ranges_of
from tests.sim.clients.workers import QUEUES
from tests.sim.models.dedupe import OnceModel
from tests.sim.models.invariants import Committed
from tests.sim.models.leases import QueueModel
from tests.sim.models.ordering import OrderModel
from tests.sim.models.overflows import OverflowModel
from tests.sim.models.retention import KeepModel
from tests.sim.models.tenants import TenantModel
from tests.sim.replay import unmerged
from tests.sim.world.disk import markers_in
from tests.sim.world.time import Violation

MESSAGES_MAX = 1_000_000
WHOLE_CHECK_ENTRIES = 50
"""Each entry is followed by a check of the topics that it touches. All topics are checked at this interval."""
_TOPIC_PREFIXES = frozenset(prefix[0] for prefix in OF_TOPICS)
ALL_TOPICS = (*TOPICS, *QUEUES, *ORDERED_TOPICS)
Location = tuple[str, DeliveredMessage]
"""(topic, message)."""


class Reference:
    """The committed log, applied to a fresh machine."""

    def __init__(self, committed: Committed, limits: MachineLimits) -> None:
        self.store = MemoryStore()
        self.machine = Machine.load(self.store, limits)
        self._topic_sets: dict[int, list[TopicSet]] = {}
        """The results of topic updates, by log index."""
        self._pulls: dict[int, list[tuple[Pulled | Leased, list[DeliveredMessage]]]] = {}
        """The results of pulls and the messages that they delivered, by log index."""
        self._settled: dict[int, list[LeaseSettled]] = {}
        """The results of settlements, by log index."""
        self._dedupe = OnceModel()
        self._queues = QueueModel(QUEUES)
        self.kept = KeepModel(self.store)
        self.orders = OrderModel(ORDERED_TOPICS)
        self.tenants = TenantModel(self.store)
        self._overflows = OverflowModel()
        self._sequences: set[tuple[str, int, int]] = set()
        for number, (entry, term) in enumerate(zip(committed.entries, committed.terms, strict=True)):
            self._apply(number + 1, term, entry)
        for text in broken(self.machine.state):
            raise Violation(f"at the end: {text}")
        self.messages = self._read_messages()

    def _apply(self, index: int, term: int, entry: bytes) -> None:
        before = self.store.cost.total
        applied = self.machine.apply(index, term, entry)
        self.store.write(applied.changes)
        operations = decode_command(decode_entry(entry)[2]).operations if applied.results else []
        if (cost := self.store.cost.total - before) > entry_cost_max(operations):
            raise Violation(f"entry {index} takes {cost} rows and seeks: {str(operations)[:300]}")
        outcomes = list(unmerged(operations, applied.results))
        operations, applied = [each for each, _ in outcomes], replace(applied, results=[each for _, each in outcomes])
        operations = [each.one_by_one() if isinstance(each, AckRanges) else each for each in operations]
        state = self.machine.state
        for text in broken(state, None if index % WHOLE_CHECK_ENTRIES == 0 else _touched(state, applied, operations)):
            raise Violation(f"after entry {index}: {text}")
        header = applied.header
        if header is not None and header.origin and not applied.is_repeat:
            key = (header.origin, header.epoch, header.sequence)
            if key in self._sequences:
                raise Violation(f"command {key} took effect a second time at entry {index}")
            self._sequences.add(key)
        views = Views(self.machine, self.store)
        for result in applied.results:
            if isinstance(result, TopicSet):
                self._topic_sets.setdefault(index, []).append(result)
            if isinstance(result, Pulled | Leased):
                try:
                    messages = views.read_ranges(result.topic, ranges_of(result))
                except CorruptionError as error:
                    raise Violation(f"entry {index} returns {result}, which cannot be read: {error}") from error
                self._pulls.setdefault(index, []).append((result, messages))
            if isinstance(result, LeaseSettled):
                self._settled.setdefault(index, []).append(result)
        if applied.results:
            self._dedupe.applied(applied, operations, applied.index + views.state.imports.id_shift)
            self._queues.applied(applied, operations, views)
            self.kept.applied(applied, operations, views)
            self.orders.applied(applied, operations)
            self.tenants.applied(applied, operations, state, views)
            self._overflows.applied(state, outcomes)

    def _read_messages(self) -> dict[bytes, list[Location]]:
        """Returns where each marker is stored, and checks for gaps in the offsets and for duplicates.

        A message may be stored again only by a redrive, or after its deduplication window has ended.
        """
        found: dict[bytes, list[Location]] = {}
        views = Views(self.machine, self.store)
        names = [(topic, status.partition) for topic in ALL_TOPICS for status in views.partition_status(topic)]
        for topic, partition in names:
            messages = views.peek(topic, partition=partition, offset=0, count=MESSAGES_MAX, bytes_max=1 << 40)
            for offset, message in enumerate(messages):
                if message.offset != offset:
                    raise Violation(f"{topic} has offset {message.offset} where {offset} is expected")
                marker = _marker(message)
                positions = found.setdefault(marker, [])
                is_redriven = burying.CONSUMER.encode() in (message.headers or b"")
                if (
                    positions
                    and not is_redriven
                    and not self._dedupe.may_be_again(marker, positions[-1][1].timestamp_ms, message.timestamp_ms)
                ):
                    raise Violation(f"{marker.decode()} is stored twice: {positions[-1]} and {topic} {message}")
                positions.append((topic, message))
        return found

    # Comparisons with the replay.

    def check_store(self, name: str, pairs: dict[bytes, bytes]) -> None:
        """Checks that a node's store equals the replayed store byte for byte."""
        own = dict(self.store.scan(b"", b"\xff" * 16))
        if own == pairs:
            return
        keys = sorted(key for key in own.keys() | pairs.keys() if own.get(key) != pairs.get(key))
        raise Violation(f"the store of {name} differs from a replay in {len(keys)} keys, first {keys[0]!r}")

    def check_ledger(self, ledger: Ledger, committed: Committed) -> None:
        """Checks every response that a client received against the replay."""
        present = _markers_with_effect(committed)
        # A message that was sent several times may have been stored by any of the attempts.
        tried_again = {request.marker for request in ledger.requests if request.state != REFUSED}
        for request in ledger.requests:
            if request.state == REFUSED and request.marker in self.messages and request.marker not in tried_again:
                raise Violation(f"{request.marker.decode()} was refused by {request.node}, but is stored")
            if request.state != DONE:
                continue
            if isinstance(request.result, TopicSet) and request.result not in self._topic_sets.get(request.index, []):
                raise Violation(
                    f"{request.node} returned {request.result}, which is not a result of entry {request.index}"
                )
            if isinstance(request.result, LeaseSettled) and request.result not in self._settled.get(request.index, []):
                raise Violation(
                    f"{request.node} returned {request.result}, which is not a result of entry {request.index}"
                )
            if isinstance(request.result, Appended) and request.result.topic in ALL_TOPICS:
                self._check_appended(request.marker, request.result, request.id_index)
            elif isinstance(request.result, Duplicate):
                first = request.result.first
                if isinstance(first, Appended) and first.topic in ALL_TOPICS:
                    self._check_appended(request.marker, first, request.result.first_index)
                elif first is None and request.marker not in self.messages:
                    raise Violation(
                        f"{request.marker.decode()} is a duplicate according to {request.node}, but is not stored"
                    )
            elif isinstance(request.result, Pulled | Leased):
                known = self._pulls.get(request.index, [])
                if not any(result == request.result and messages == request.messages for result, messages in known):
                    raise Violation(
                        f"{request.node} returned {request.result} for a pull, but entry {request.index} has {known}"
                    )
        for marker in self.messages:
            if marker not in present:
                raise Violation(f"{marker.decode()} is stored, but was never published")

    def _check_appended(self, marker: bytes, result: Appended, index: int) -> None:
        if marker not in self.messages:
            raise Violation(f"{marker.decode()} was acknowledged at entry {index} and is missing")
        offsets = range(result.base_offset, result.base_offset + result.count)
        if not any(
            (topic, message.partition, message.level, message.id.partition(".")[0])
            == (result.topic, result.partition, result.level, str(index))
            and message.offset in offsets
            for topic, message in self.messages[marker]
        ):
            raise Violation(
                f"{marker.decode()} was acknowledged as {result} at {index}, but is {self.messages[marker]}"
            )

    def check_topics(self, ledger: Ledger) -> None:
        """Checks that conditional updates have one winner per version, and that no deleted data is left."""
        winners: dict[int, Request] = {}
        shapes: dict[int, tuple[int, tuple[str, ...]]] = {}
        for request in sorted((a for a in ledger.requests if a.state == DONE), key=lambda a: a.index):
            operation, result = request.operation, request.result
            if isinstance(result, TopicSet):
                shape = (result.config.partitions, result.config.levels)
                if shapes.setdefault(result.version, shape) != shape:
                    raise Violation(f"version {result.version} is both {shape} and {shapes[result.version]}")
            if not isinstance(operation, SetTopic | DeleteTopic) or operation.if_version <= 0:
                continue
            if isinstance(result, TopicSet) and result.version == operation.if_version:
                continue
            other = winners.setdefault(operation.if_version, request)
            if other is not request:
                raise Violation(
                    f"entries {other.index} and {request.index} both changed version {operation.if_version}"
                )
        state = self.machine.state
        if state.deletions:
            raise Violation(f"{len(state.deletions)} deleted topics are not trimmed")
        for topic in state.topics.values():
            retention = topic.config.retention
            has_attempts = any(consumer.attempts for consumer in topic.consumers.values())
            # Settled messages that an attempt may replay are kept, but count toward no limit.
            is_exact = topic.config.overflow != REJECT and not (retention.acked and has_attempts)
            if is_exact and 0 < retention.messages < topic.retained_count:
                raise Violation(f"{topic.name} keeps {topic.retained_count} messages, not {retention.messages}")
            if topic.has_unerased and not has_attempts:
                raise Violation(f"{topic.name} has messages that are trimmed and not erased")
        numbers = {topic.number for topic in state.topics.values()}
        for prefix in OF_TOPICS:
            for key in self.store.scan_keys(prefix, prefix_end(prefix)):
                if read_topic_number(key) not in numbers:
                    raise Violation(f"key {key.hex()} belongs to a deleted topic")

    def check_deliveries(self) -> None:
        """Checks that each consumer received each message at most once and skipped none, and ends the models."""
        given: dict[tuple[str, str], list[DeliveredMessage]] = {}
        for index in sorted(self._pulls):
            for result, messages in self._pulls[index]:
                if result.topic not in TOPICS or not isinstance(result, Pulled) or result.is_replay:
                    # Replays deliver nothing new, and the models have checked the other pulls.
                    continue
                levels = [message.level for message in messages]
                if levels != sorted(levels, reverse=True):
                    raise Violation(f"entry {index} delivers levels {levels} to {result.consumer}")
                given.setdefault((result.topic, result.consumer), []).extend(messages)
        views = Views(self.machine, self.store)
        self._queues.check_end(views)
        self.orders.check_end(views, self.machine.state)
        for (topic, consumer), messages in given.items():
            for level in (0, 1):
                offsets = [message.offset for message in messages if message.level == level]
                stored = [m.offset for t, m in chain(*self.messages.values()) if t == topic and m.level == level]
                if offsets != sorted(stored)[: len(offsets)]:
                    raise Violation(
                        f"{consumer} received {offsets} from level {level} of {topic}, which has {sorted(stored)}"
                    )
                pending = views.pending(topic, consumer)[level]
                if len(offsets) + pending != len(stored):
                    raise Violation(f"{consumer} has a wrong pending count of {pending} in level {level} of {topic}")


def _touched(state: State, applied: Applied, operations: Sequence[AnyOperation]) -> list[TopicState]:
    """Returns the topics that an entry names or writes."""
    names = {getattr(operation, "topic", "") for operation in operations}
    numbers = {read_topic_number(key) for key, _ in applied.changes if key[0] in _TOPIC_PREFIXES}
    return [topic for topic in state.topics.values() if topic.number in numbers or topic.name in names]


def _marker(message: DeliveredMessage) -> bytes:
    markers = markers_in(message.message)
    if len(markers) != 1:
        raise Violation(f"a message with {len(markers)} markers is stored: {message}")
    return markers[0]


def _markers_with_effect(committed: Committed) -> set[bytes]:
    markers: set[bytes] = set()
    for entry in committed.entries:
        try:
            command = decode_command(decode_entry(entry)[2])
        except CommandError:
            continue
        for operation in command.operations:
            if isinstance(operation, Append):
                markers.update(markers_in(operation.records))
    return markers
