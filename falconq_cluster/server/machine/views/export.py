"""Export: one member of a shard reads families of topics for the shard that they move to.

The export scans the topics' rows in key order, while the topics go on changing. It notes the keys that later entries
change, and reads those again, so it holds no snapshot of the store. Once the families are fenced, the first moment at
which nothing is left to read is a consistent copy. All of this is in one node's memory: if that node stops, the move
begins again.
"""

from bisect import bisect_left, insort
from collections.abc import Iterator, Sequence
from itertools import islice

import msgspec

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.machine.commands.base import NO_DEADLINE
from falconq_cluster.server.machine.commands.imports import FinishImport, ImportRows, MovedTopic, StagedTopic
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.row_codec import decode_row, encode_row
from falconq_cluster.server.machine.format.topic_rows import DeletionRow
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.machine.operations.homes import topics_of
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.versions import RECORDED_MOVES_VERSION
from falconq_cluster.server.storage.store import Change

PAGE_ROWS_MAX = 800
"""A page of the export ends once the rows read and the seeks made in the store add up to this number."""
PAGE_BYTES_MAX = 1 << 20
"""A page ends after this many bytes were read, so one large record batch may make it longer."""
CHANGED_MAX = 1_000_000
"""The export fails if this many changed rows wait to be sent again. Their keys then take about 150 MB of memory."""
_NO_ROW = b""
"""`_unsent` yields this as the key of work that counts toward a page's limits but adds no row, such as a seek."""


class Export:
    """One attempt to copy the families. Call `applied` with the changes of every entry, until it is over."""

    def __init__(self, machine: Machine, families: tuple[str, ...], attempt: bytes) -> None:
        self.machine, state = machine, machine.state
        self._families, self._attempt = families, attempt
        self._stages_topics = state.cluster.version >= RECORDED_MOVES_VERSION
        self.page_count = self.sent_bytes = 0
        self._names = {state.topics[name].number: name for family in families for name in topics_of(state, family)}
        """The names of the topics by their numbers, including those that were deleted since the start."""
        self._numbers = sorted(self._names)
        self._undescribed = dict.fromkeys(self._numbers)
        """The numbers of the topics whose description (`StagedTopic`) is unsent, or has changed since it was sent."""
        self._sizes: dict[int, int] = {}
        self.total_bytes = 0
        """The stored bytes of the topics whose descriptions were sent so far. The whole copy is somewhat larger."""
        self._scanned_to = b""
        self._changed: dict[bytes, None] = {}
        self.is_caught_up = False
        """Whether the last page had all that was left."""

    def applied(self, changes: Sequence[Change]) -> None:
        if len(self._changed) >= CHANGED_MAX:
            return
        state = self.machine.state
        for name in (key[1:].decode() for key, _ in changes if key[:1] == keys.TOPIC):
            if state.directory.family_of(name) in self._families and (topic := state.topics.get(name)):
                if topic.number not in self._names:
                    insort(self._numbers, topic.number)
                self._names[topic.number], self._undescribed[topic.number] = name, None
        for key, value in changes:
            if key[:1] == keys.DUE:
                key = keys.delayed_key(keys.read_due_key(key))  # noqa: PLW2901  # The two rows travel together.
            if key[:1] == keys.DELETION and value is not None:
                if (number := decode_row(value, DeletionRow).topic) in self._names:
                    self._undescribed[number] = None
            elif key[:1] in keys.OF_TOPICS and (number := keys.read_topic_number(key)) in self._names:
                self._undescribed[number] = None
                if key < self._scanned_to:
                    self._changed[key] = None

    def next_page(self, elapsed_ms: int) -> tuple[ImportRows, FinishImport | None]:
        """Returns the next page of rows, and the `FinishImport` to send after it, or None if the copy is not final yet.

        The copy is final once no rows are left and the families are fenced, which means that no shard accepts their
        requests. `elapsed_ms` is the present elapsed time.

        Raises: overloaded if the topics change faster than they are copied.
        """
        if len(self._changed) >= CHANGED_MAX:
            raise FalconQError("overloaded", "the topics change faster than they can be copied")
        rows: list[Change] = []
        size, self.is_caught_up = 0, False
        for count, (key, value) in enumerate(self._unsent(), 1):
            size += len(key) + len(value or b"")
            if key != _NO_ROW:
                rows.append((key, value))
                self.sent_bytes += len(key) + len(value or b"")
            if key.startswith(keys.DELAYED):
                due_key = keys.due_key(keys.read_delayed_key(key))
                rows.append((due_key, self.machine.reader.get(due_key)))
            if max(count, len(rows)) >= PAGE_ROWS_MAX or size >= PAGE_BYTES_MAX:
                break
        else:
            self.is_caught_up = True
            if self.machine.state.clock.jumps:  # The target must also leave clock jumps out of message ages.
                rows.append((keys.CLOCK, encode_row(self.machine.state.clock)))
        head = NO_DEADLINE, self._families, self._attempt
        page = ImportRows(*head, self.page_count, self.machine.log_time_ms, elapsed_ms, rows)
        self.page_count += 1
        return page, self._last_step(elapsed_ms) if self.is_caught_up else None

    def _unsent(self) -> Iterator[Change]:
        """Yields each row that the target lacks, and counts it as sent.

        Rows that have changed since they were sent go first, because remembering their keys takes memory.
        """
        deletions = self._deletions() if self._undescribed else {}
        for number in list(islice(self._undescribed, PAGE_ROWS_MAX)):
            del self._undescribed[number]
            topic = self._topic(number)
            size = 0 if topic is None else topic.stored_bytes
            self.total_bytes += size - self._sizes.get(number, 0)
            self._sizes[number] = size
            staged = None if topic is None else StagedTopic(_moved(topic, deletions), _rows_count(topic))
            described = None if staged is None else msgspec.msgpack.encode(staged)
            yield keys.staged_key(number) if self._stages_topics else _NO_ROW, described
        for key in list(islice(self._changed, PAGE_ROWS_MAX)):
            del self._changed[key]
            yield key, self.machine.reader.get(key)
        for prefix in keys.OF_TOPICS:
            while self._scanned_to < keys.prefix_end(prefix):
                yield from self._scan(prefix)

    def _scan(self, prefix: bytes) -> Iterator[Change]:
        """Continues the scan of one table with one seek, and yields rows until one is of a topic that stays here."""
        numbers, start = self._numbers, max(self._scanned_to, keys.topic_range(prefix, 0)[0])
        position, passed = bisect_left(numbers, keys.read_topic_number(start)), (keys.prefix_end(prefix), b"")
        if position < len(numbers):
            first, stop = keys.topic_range(prefix, numbers[position], numbers[-1])
            for key, value in self.machine.reader.scan(max(start, first), stop):
                if keys.read_topic_number(key) not in self._names:
                    passed = key, value
                    break
                self._scanned_to = key + b"\0"
                yield key, value
        self._scanned_to = passed[0]
        yield _NO_ROW, passed[1]

    def _topic(self, number: int) -> TopicState | None:
        topic = self.machine.state.topics.get(self._names[number])
        return topic if topic is not None and topic.number == number else None

    def _deletions(self) -> dict[int, list[bytes]]:
        """Returns, by topic number, the records of what is still to be erased, such as deleted consumers' rows."""
        found: dict[int, list[bytes]] = {}
        for deletion in self.machine.state.deletions.values():
            if deletion.topic in self._names and not deletion.is_topic:
                found.setdefault(deletion.topic, []).append(encode_row(deletion))
        return found

    def _last_step(self, elapsed_ms: int) -> FinishImport | None:
        machine, state = self.machine, self.machine.state
        fences = tuple(state.directory.moving[family] for family in self._families if family in state.directory.moving)
        if len(fences) < len(self._families) or any(fence.shard != state.shard_number for fence in fences):
            return None
        fenced = (state.fenced.get(family) for family in self._families)
        paused_ms = tuple(elapsed_ms if each is None else each.since_ms for each in fenced)
        topics: tuple[MovedTopic, ...] = ()
        if not self._stages_topics:
            deletions = self._deletions()
            topics = tuple(_moved(topic, deletions) for topic in filter(None, map(self._topic, self._numbers)))
        head = NO_DEADLINE, self._families, self._attempt, self.page_count, machine.log_time_ms, elapsed_ms
        return FinishImport(*head, fences, paused_ms, machine.id_index, topics)


def _moved(topic: TopicState, deletions: dict[int, list[bytes]]) -> MovedTopic:
    row, own = encode_row(topic.row()), tuple(deletions.get(topic.number, ()))
    return MovedTopic(topic.name, row, topic.delayed_count, topic.delayed_bytes, own)


def _rows_count(topic: TopicState) -> int:
    """Estimates how many rows the target reads to load the topic."""
    return 2 + len(topic.partitions) * (1 + len(topic.consumers)) + len(topic.schedules) + topic.held_count.value
