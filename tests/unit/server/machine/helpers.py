"""A machine with its store, driven entry by entry."""

from itertools import pairwise, takewhile
from typing import Any

from falconq_cluster.server.machine.commands.append import Append, AppendDeduped, Appended, DedupeId
from falconq_cluster.server.machine.commands.cluster import Form, OpenOrigin, RaiseVersion
from falconq_cluster.server.machine.commands.codec import AnyOperation, Command, Result, encode_command, encode_entry
from falconq_cluster.server.machine.commands.deliver import Pull, Pulled
from falconq_cluster.server.machine.commands.topics import SetTopic, TopicSet
from falconq_cluster.server.machine.format.keys import RecordBatch
from falconq_cluster.server.machine.format.pairs import read_pair
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.machine import DEFAULT_LIMITS, Applied, Machine
from falconq_cluster.server.machine.state.invariants import broken
from falconq_cluster.server.machine.state.references import References
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.stored_settings import Retry, TopicConfig, TopicSettings
from falconq_cluster.server.machine.versions import JOINED_GAPS_VERSION, LATEST_VERSION
from falconq_cluster.server.machine.views.reading import DeliveredMessage
from falconq_cluster.server.machine.views.topics import Views
from tests.memory_store import MemoryStore

START_MS = 1_700_000_000_000
AT_ONCE = Retry(0, 0)
"""What fails comes again at once."""


class Node:
    """One replica: applies entries and writes what they change.

    Its first entry forms a cluster of the given version. If the version is None, the node has applied nothing, so it
    can replay all entries of another node, or form a cluster of its own.
    """

    def __init__(self, limits: MachineLimits = DEFAULT_LIMITS, *, version: int | None = LATEST_VERSION) -> None:
        self.store = MemoryStore()
        self.limits = limits
        self.machine = Machine.load(self.store, limits)
        self.entries: list[bytes] = []
        self.now_ms = START_MS
        self.stepped_ms = 0
        """How far log time has stepped ahead of elapsed time."""
        if version is not None:
            self.form(version)

    def form(self, version: int = LATEST_VERSION) -> None:
        """Applies the entry with which a new cluster of this version begins."""
        self.command(Form("c1", {"n1": "d1"}), *map(RaiseVersion, range(2, version + 1)))
        assert self.machine.cluster.version == version

    @property
    def elapsed_ms(self) -> int:
        return self.now_ms - self.stepped_ms

    def step(self, ms: int) -> None:
        """Log time steps forward, as under a leader that starts where nobody has a reading."""
        self.now_ms += ms
        self.stepped_ms += ms

    @property
    def views(self) -> Views:
        return Views(self.machine, self.store)

    def apply(self, entry: bytes) -> Applied:
        self.entries.append(entry)
        applied = self.machine.apply(self.machine.applied_index + 1, 1, entry)
        self.store.write(applied.changes)
        return applied

    def command(self, *operations: AnyOperation, origin: str = "", epoch: int = 0, sequence: int = 0) -> Applied:
        command = Command(origin, epoch, sequence, list(operations))
        offset_ms = self.machine.state.clock.offset_ms
        applied = self.apply(encode_entry(encode_command(command), self.now_ms + offset_ms, self.elapsed_ms))
        self.step(offset_ms - self.machine.state.clock.offset_ms)
        return applied

    def result(self, operation: AnyOperation) -> Result:
        (result,) = self.command(operation).results
        return result

    def publish(self, *messages: str, level: int = 0, partition: int = 0, topic: str = "t") -> Appended:
        result = self.result(append(*messages, level=level, partition=partition, topic=topic))
        assert isinstance(result, Appended)
        return result

    def pull(self, count: int = 10, **given: Any) -> Pulled:
        """With the rest of what `pull` takes."""
        result = self.result(pull(count, **given))
        assert isinstance(result, Pulled)
        return result

    def read(self, pulled: Pulled) -> list[DeliveredMessage]:
        return self.views.read_ranges(pulled.topic, pulled.ranges)

    def consume(self, count: int = 10, **given: Any) -> list[str]:
        """The same."""
        pulled = self.pull(count, **given)
        return [message.message.decode() for message in self.read(pulled)]

    def open_origin(self, node: str = "n1", nonce: bytes = b"a") -> int:
        self.command(OpenOrigin(node, nonce))
        origin = self.machine.origin(node)
        assert origin is not None
        return origin.epoch

    def reload(self) -> None:
        """Forget memory, as a restart does."""
        self.machine = Machine.load(self.store, self.limits)

    def add_topic(self, name: str, config: TopicConfig) -> None:
        """A topic of another shape than a publish makes."""
        operation = SetTopic(0, name, 0, is_change=False, given=_given(config))
        assert isinstance(self.result(operation), TopicSet)

    def everything(self) -> list[tuple[bytes, bytes]]:
        return list(self.store.scan(b"", b"\xff"))


def node_at_once(limits: MachineLimits = DEFAULT_LIMITS) -> Node:
    """A node with the topic `t`, in which failed messages come again at once."""
    node = Node(limits)
    node.add_topic("t", TopicConfig(retry=AT_ONCE))
    return node


def node_of_version(version: int = LATEST_VERSION, limits: MachineLimits = DEFAULT_LIMITS) -> Node:
    """Returns a node whose cluster has risen to this version."""
    return Node(limits, version=version)


def problems_of(node: Node) -> list[str]:
    """Returns what `falconq node verify` would report about the node's store and state."""
    references = References(node.store)
    found = [problem for key, value in node.everything() for problem in references.see(key, read_pair(key, value))]
    return [*found, *references.end(), *broken(node.machine.state)]


def stray_gaps(machine: Machine, topic: TopicState, earlier_stops=()) -> list[RecordBatch]:
    """Returns the gaps that follow another gap, although no cursor keeps the two apart or has yet to reach them.

    Each of the `earlier_stops` is the partition, the level and the offset of a cursor that has kept two gaps apart.
    """
    found = []
    for partition in topic.partitions if machine.cluster.version >= JOINED_GAPS_VERSION else ():
        cursors = [consumer.cursors_of(partition) for consumer in topic.consumers.values()]
        for number, level in enumerate(partition.levels):
            stops = [at.next_offset for each in cursors for at in (each[number], each[number].indexed) if at]
            stops += [offset for *place, offset in earlier_stops if place == [partition.number, number]]
            end = min((each[number].next_offset for each in cursors if not each[number].taken_count), default=1 << 62)
            pairs = pairwise(
                takewhile(lambda batch, end=end: batch.base < end, level.batches(machine.reader, level.trimmed_base))
            )
            found += [
                second
                for first, second in pairs
                if first.is_gap and second.is_gap and not any(first.end <= stop < second.end for stop in stops)
            ]
    return found


def _given(config: TopicConfig) -> TopicSettings:
    return TopicSettings(*(getattr(config, name) for name in TopicSettings.__struct_fields__))


def append(
    *messages: str,
    level: int = 0,
    partition: int = 0,
    topic: str = "t",
    may_create: bool = True,
    not_after_ms: int = 0,
    dedupe_id: DedupeId | None = None,
) -> Append:
    records = b"".join(pack_record(message.encode()) for message in messages)
    operation = Append(not_after_ms, topic, partition, level, len(messages), records, may_create)
    return operation if dedupe_id is None else AppendDeduped.of(operation, dedupe_id)


def pull(
    count: int = 10,
    *,
    topic: str = "t",
    consumer: str = "c",
    partition: int = -1,
    attempt: str = "",
    bytes_max: int = 1 << 20,
    not_after_ms: int = 0,
    worker: str = "",
) -> Pull:
    return Pull(not_after_ms, topic, consumer, partition, count, bytes_max, attempt, worker)


def has_deliverable(views: Views, topic: str, consumer: str, partition: int = -1) -> bool:
    """Whether the consumer, which may be a new one, has undelivered messages and is not paused."""
    return any(views.pending(topic, consumer, partition)) and not views.consumers.is_paused(topic, consumer)
