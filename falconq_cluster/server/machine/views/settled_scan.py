"""Finds the settled messages behind an unsettled one, ahead of the RemoveSettled that replaces them by gaps.

The scan looks only where messages were settled lately (machine/state/settlements.py), so a large backlog costs nothing.
Most messages are trimmed in their order within a second and never need a gap, so it waits that long, unless the topic
needs room. It also names the gaps beside what it finds, so that they are joined.

An expired or cancelled message counts as settled unless a consumer holds it. The scan looks for those where they are
due (machine/state/expiries.py): at once in a topic that needs room, and otherwise a little later.

The rules of machine/views/retention_scan.py hold here too.
"""

from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass, field

from falconq_cluster.server.machine.commands.topics import SettledBatches
from falconq_cluster.server.machine.delivery.taken import TakenBits
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.keys import RecordBatch
from falconq_cluster.server.machine.format.records import read_batch_header
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.machine.operations.gaps import Budget, cuts_of, removes_expired
from falconq_cluster.server.machine.operations.retention import is_far_over_size, needs_room, removes_settled
from falconq_cluster.server.machine.state.expiries import EXPIRED_KEPT_MS, SEARCH_EVERY_MS, Expiries, Search
from falconq_cluster.server.machine.state.key_store import KeyStore
from falconq_cluster.server.machine.state.levels import LevelState, PartitionState
from falconq_cluster.server.machine.state.settlements import NEAR_COUNT, Settlements
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.versions import JOINED_GAPS_VERSION, OWN_TIMES_VERSION

WAIT_MS = 1000
_NOTES_MAX = 5_000
"""One scan handles at most this many noted settlements for each level. Sorting them takes about a millisecond."""
_CHUNK_COUNT = 1_000
"""The number of messages that are checked for one consumer in one step. A single batch may have more."""
_COST_MAX = 50_000
"""A scan ends when reading its record batches has cost this much, so that what it has found is removed soon."""
_BATCH_COST, _SEEK_COST = 4, 40
_PIECE_KEYS = 4
_SPANS_PER_COST = 8
_NEVER_MS = 1 << 62

_Span = tuple[int, int]
"""A (start, stop) range of offsets, which selects the record batches that begin in it."""


def _joined(noted: list[_Span]) -> list[_Span]:
    """Merges the spans that overlap or lie close together, and returns all in descending order."""
    spans: list[_Span] = []
    for start, stop in sorted(noted):
        if spans and start <= spans[-1][1] + NEAR_COUNT:
            spans[-1] = spans[-1][0], max(spans[-1][1], stop)
        else:
            spans.append((start, stop))
    return spans[::-1]


@dataclass(slots=True)
class _Candidate:
    key: bytes
    batch: RecordBatch
    before_count: int
    settled: int
    """Bit i is set while no consumer was found to need the batch's message i."""
    is_expired: bool = False
    """Whether the batch has expired, so that its messages may be removed even if a consumer has not reached them."""

    def keep(self, offset: int, count: int) -> None:
        """Marks messages as needed. They may begin before the batch, and end after it."""
        first, end = max(offset - self.batch.base, 0), min(offset + count - self.batch.base, self.batch.record_count)
        if first < end:
            self.settled &= ~((1 << end) - (1 << first))


@dataclass(slots=True)
class _Naming:
    """Collects the batches of one level whose settled messages a command is to replace by gaps (placeholders).

    It also lists the existing gaps next to those messages, so that the command joins them.
    """

    budget: Budget
    batches: list[tuple[bytes, bytes]] = field(default_factory=list)
    _end_count: int = -1
    """The number of the level's messages up to the end of the last gap, whether that is stored or still to be made.

    A batch whose `before_count` equals this follows that gap directly.
    """
    _gap: _Candidate | None = None
    """The last gap, if it is already stored and is not in `batches` yet."""

    def add(self, each: _Candidate, settled: int) -> None:
        count = each.batch.record_count
        if settled & 1 and each.before_count == self._end_count:
            self._name_gap()
        self.batches.append((each.key, settled.to_bytes((settled.bit_length() + 7) // 8, "little")))
        self._gap, self._end_count = None, each.before_count + count if settled >> count - 1 else -1

    def add_gap(self, gap: _Candidate) -> bool:
        """Notes a stored gap.

        Returns False if it touches the previous gap, but the command has no room to join them.
        """
        is_next, has_room = gap.before_count == self._end_count, not self.budget.is_spent
        if is_next and has_room:
            self._name_gap()
            self._gap = gap
            self._name_gap()
        else:
            self._gap = gap
        self._end_count = gap.before_count + gap.batch.record_count
        return has_room or not is_next

    def _name_gap(self) -> None:
        if self._gap is not None:
            self.batches.append((self._gap.key, b""))
            self.budget.take(self._gap.batch, 0)
            self._gap = None


@dataclass(slots=True)
class SettledScan:
    """Scans one topic. Each step of `run` yields its cost."""

    machine: Machine
    topic: TopicState
    index: int
    """`Machine.id_index` when `consumers` were listed."""
    consumers: list[ConsumerState]
    elapsed_ms: int
    found: list[SettledBatches] = field(default_factory=list)
    has_more: bool = False
    """Whether the scan has left settlements unchecked that are due to be checked."""
    budget: Budget = field(init=False)
    """The budget of work that one command would have left after removing the messages in `found`."""
    unseen: tuple[int, int] = 0, 0
    """The number and the size of all messages in the levels that the scan has not finished."""
    search: Search | None = None
    """The search for expired messages that the scan is part of, if any."""
    _cost_left: int = _COST_MAX
    _finds_settled: bool = True

    def __post_init__(self) -> None:
        self.budget = Budget.of(self.machine.limits)

    def run(self, trimmable: dict[int, dict[int, int]], *, is_urgent: bool, is_blocked: bool) -> Iterator[int]:
        """`trimmable` has, by partition and level, the offsets before which all messages are about to be trimmed.

        `is_blocked` says that the topic is a log which needs room, and whose oldest messages are unsettled.
        """
        is_urgent = is_urgent or is_blocked or needs_room(self.machine.state, self.topic)
        due_ms = _NEVER_MS if is_urgent else self.elapsed_ms - WAIT_MS
        self._finds_settled = bool(self.consumers) and (is_blocked or removes_settled(self.machine.state, self.topic))
        if removes_expired(self.topic) and not is_far_over_size(self.topic):
            self.search = self._take_search(is_urgent=is_urgent)
        self.topic.search = None
        if not self._finds_settled and self.search is None:
            return
        level_ids = [
            (partition, number) for partition in self.topic.partitions for number in range(len(partition.levels))
        ]
        # A scan may end before the last level, so each scan starts at a different level.
        first = self.index % len(level_ids)
        for partition, number in level_ids[first:] + level_ids[:first]:
            level = partition.levels[number]
            least = trimmable.get(partition.number, {}).get(number, level.trimmed_to)
            settlements = level.settlements
            if not level.retained_count:
                if settlements is not None:
                    settlements.recent.clear()
                continue
            if not self._finds_settled:
                settlements, level.settlements = Settlements(0, []), None
            elif settlements is None or settlements.term != self.machine.applied_term:
                whole = [(level.trimmed_base, partition.next_offset)]
                settlements = level.settlements = Settlements(self.machine.applied_term, whole)
            expired = [] if self.search is None else self._take_expired(partition, level, least, self.search)
            if level.expiries is not None:
                yield len(level.expiries.spans) // _SPANS_PER_COST
            if settlements.recent or settlements.unvisited or expired:
                yield from self._see_level(partition, number, settlements, expired, (least, due_ms))

    def _take_search(self, *, is_urgent: bool) -> Search | None:
        """Continues the topic's search, or begins one if it is time."""
        # Use the last entry's log time, and not this node's clock: an entry on its way may still lease a message that
        # has expired by that clock.
        topic, term, now_ms = self.topic, self.machine.applied_term, self.machine.log_time_ms
        search = topic.search
        if (
            search is not None
            and search.term == term
            and search.log_time_ms <= now_ms
            and search.is_urgent >= is_urgent
        ):
            return search
        if is_urgent:
            return Search(term, now_ms, topic.appended)
        if self.machine.cluster.version < OWN_TIMES_VERSION or self.elapsed_ms < topic.next_search_ms:
            return None
        topic.next_search_ms = self.elapsed_ms + SEARCH_EVERY_MS
        return Search(term, self._long_expired_ms(now_ms), topic.appended, is_urgent=False)

    def _long_expired_ms(self, now_ms: int) -> int:
        """Returns the time by which a message must have expired to be removed, although its topic needs no room."""
        return self.machine.state.clock.trusted_ms(now_ms) - EXPIRED_KEPT_MS

    def awaits_entry(self, log_time_ms: int) -> bool:
        """Whether a message has expired at `log_time_ms`, which the state of a quiet cluster has not reached yet."""
        if self.search is None:
            return False
        due_ms = log_time_ms if self.search.is_urgent else self._long_expired_ms(log_time_ms)
        levels = (level for partition in self.topic.partitions for level in partition.levels if level.retained_count)
        return any(each.expiries and each.expiries.has_due(due_ms) for each in levels)

    def _take_expired(self, partition: PartitionState, level: LevelState, least: int, search: Search) -> list[_Span]:
        """Returns the spans that may have an expired batch."""
        if level.expiries is None or level.expiries.term != search.term:
            level.expiries = Expiries(search.term)
        spans = level.expiries.take_due(level.trimmed_base, partition.next_offset, search.log_time_ms)
        if spans and least > level.trimmed_to:
            # The scan skips the batches that are about to be trimmed, so it notes them again in case they stay.
            level.expiries.note(level.trimmed_base, least, 0)
        return [span for span in spans if span[1] > least]

    def _note_expiries(self, level: LevelState, messages: list[_Candidate]) -> None:
        """Notes when these batches must be checked again.

        Batches that are about to be removed are noted too, in case they stay.
        """
        if level.expiries is None or self.search is None:
            return
        held_ms = self.search.log_time_ms + WAIT_MS
        expiring = [
            (each.batch, held_ms if each.is_expired and not each.settled else each.batch.expires_ms)
            for each in messages
            if each.batch.expires_ms
        ]
        if expiring:
            start, stop = min(batch.base for batch, _ in expiring), max(batch.end for batch, _ in expiring)
            level.expiries.note(start, stop, min(at_ms for _, at_ms in expiring))

    def _passed_to(self, partition: PartitionState, number: int) -> int:
        """Returns an offset from which on no message has been settled by all consumers.

        It is that of the slowest cursor. Cursors whose consumers have taken messages out of order give no such bound.
        """
        end = partition.next_offset
        for consumer in self.consumers:
            cursors = consumer.cursors.get(partition.number, [])
            if number >= len(cursors):
                return 0
            if not cursors[number].taken_count:
                end = min(end, cursors[number].next_offset)
        return end

    def _see_level(
        self,
        partition: PartitionState,
        number: int,
        settlements: Settlements,
        expired: list[_Span],
        bounds: tuple[int, int],
    ) -> Iterator[int]:
        """Finds the removable messages of one level, adds them to `found`, and yields the cost of each step.

        `bounds` is (lowest offset, latest time): settlements below that offset or after that time are not examined.
        """
        level, (least, due_ms), budget = partition.levels[number], bounds, self.budget
        # Settlements beyond the slowest consumer's cursor can be dropped: they are noted again when that consumer
        # settles those messages.
        spans, noted_count = self._take_spans(settlements, (least, self._passed_to(partition, number)), due_ms)
        spans = _joined([*spans, *expired])
        is_partial = noted_count >= _NOTES_MAX and bool(settlements.recent)
        yield 1 + noted_count // 2 + len(self.consumers) // 8
        naming, seen_to, has_expired = _Naming(budget), -1, False
        while spans and not budget.is_spent and self._cost_left > 0:
            chunk, cost = self._next_chunk(level, spans, least)
            self._cost_left -= cost + sum(each.settled.bit_length() for each in chunk)
            yield cost
            messages = [each for each in chunk if not each.batch.is_gap]
            for consumer in self.consumers:
                if not any(each.settled for each in messages):
                    break
                yield self._see_consumer(consumer, partition, number, messages)
            self._note_expiries(level, messages)
            for each in chunk:
                if not each.batch.is_gap:
                    if self._is_worthwhile(each) and (settled := self._take(each, level, spans)):
                        naming.add(each, settled)
                        has_expired = has_expired or each.is_expired
                elif each.batch.base > seen_to:  # Two spans may have the same neighbour.
                    seen_to = each.batch.base
                    if not naming.add_gap(each):
                        spans.append((each.batch.base, each.batch.base + 1))
        settlements.unvisited = sorted(spans)
        if spans and level.expiries is not None and self.search is not None:
            self.topic.search = self.search
            for span in spans:
                level.expiries.note(*span, 0)
        if spans or is_partial:
            self.has_more = True
            self.unseen = self.unseen[0] + level.retained_count, self.unseen[1] + level.retained_bytes
        if naming.batches:
            budget.enter_level(self.topic, len(self.consumers) if has_expired else 0)
            names = self.topic.name, self.topic.number, self.index
            self.found.append(SettledBatches(*names, partition.number, number, naming.batches))

    def _take_spans(self, settlements: Settlements, within: _Span, due_ms: int) -> tuple[list[_Span], int]:
        """Removes the due settlements from their list. Returns their spans, cut to `within`, and how many they were."""
        noted, recent, count = settlements.unvisited, settlements.recent, len(settlements.unvisited)
        least, end = within
        while recent and count < _NOTES_MAX and (recent[0][0] <= due_ms or recent[0][2] <= least):
            noted.append(recent.popleft()[1:])
            count += 1
        return [(first, last) for first, noted_end in noted if (last := min(noted_end, end)) > max(least, first)], count

    def _next_chunk(self, level: LevelState, spans: list[_Span], least: int) -> tuple[list[_Candidate], int]:
        """Takes the next batches off the spans, and returns them with the cost of reading them."""
        chunk: list[_Candidate] = []
        cost = count = size = 0
        joins_gaps, bytes_max = self.machine.cluster.version >= JOINED_GAPS_VERSION, self.machine.limits.trim_bytes_max
        while spans and cost + count < _CHUNK_COUNT and size < bytes_max:
            start, stop = spans.pop()
            first = keys.batches_from(level.prefix, level.trimmed_base)
            low, high = max(keys.batches_from(level.prefix, start), first), keys.batches_from(level.prefix, stop)
            cost += _SEEK_COST * (3 if joins_gaps else 1)
            chunk += self._neighbour(first, low, least, reverse=True) if joins_gaps else ()
            for key, value in self.machine.reader.scan(low, high):
                batch = keys.read_batch_key(key)
                cost, size = cost + _BATCH_COST, size + batch.size
                if batch.end > least and (joins_gaps or not batch.is_gap):
                    message_count = 0 if batch.is_gap else batch.record_count
                    count += message_count
                    is_expired = self.search is not None and batch.is_expired(self.search.log_time_ms)
                    bits = (1 << message_count) - 1 if is_expired or self._finds_settled else 0
                    chunk.append(_Candidate(key, batch, read_batch_header(value).before_count, bits, is_expired))
                if (cost + count >= _CHUNK_COUNT or size >= bytes_max) and batch.end < stop:
                    spans.append((batch.end, stop))
                    return chunk, cost + size // 1024
            chunk += self._neighbour(high, keys.prefix_end(level.prefix), least, reverse=False) if joins_gaps else ()
        return chunk, cost + size // 1024

    def _neighbour(self, start: bytes, stop: bytes, least: int, *, reverse: bool) -> list[_Candidate]:
        """Returns the first batch between these keys, if it is a gap that is not about to be trimmed."""
        reader = self.machine.reader
        key = next(iter(reader.scan_keys(start, stop, reverse=reverse)), None)
        if key is None or not (batch := keys.read_batch_key(key)).is_gap or batch.end <= least:
            return []
        return [_Candidate(key, batch, read_batch_header(reader.get(key) or b"").before_count, 0)]

    def _see_consumer(
        self, consumer: ConsumerState, partition: PartitionState, number: int, chunk: list[_Candidate]
    ) -> int:
        """Marks the messages of the chunk that the consumer still needs, and returns the cost.

        It does not yield, so that no message can move, for example from flight to the stored retries, between its
        checks.
        """
        cursors, level, cost = consumer.cursors.get(partition.number, []), partition.levels[number], len(chunk)
        if number >= len(cursors):
            for each in chunk:
                each.settled = each.settled if each.is_expired else 0
            return cost
        cursor, in_flight = cursors[number], consumer.in_flight
        taken = TakenBits(KeyStore(self.machine.reader), consumer, level, cursor)
        for each in chunk:
            batch = each.batch
            if not each.is_expired:
                passed_count = min(max(cursor.next_offset - batch.base, 0), batch.record_count)
                each.settled &= (1 << passed_count) - 1 | taken.read(each.before_count, batch.record_count)
            if each.settled and len(in_flight):
                cost += batch.record_count
                for offset in range(batch.base, batch.end):
                    if in_flight.has(partition.number, offset):
                        each.keep(offset, 1)
        bases = [each.batch.base for each in chunk]
        for offset, count in self._held(consumer, (partition.number, number), chunk):
            cost += 1
            for each in chunk[max(bisect_left(bases, offset + 1) - 1, 0) : bisect_left(bases, offset + count)]:
                each.keep(offset, count)
        return cost + consumer.attempts.count

    def _held(
        self, consumer: ConsumerState, level_id: tuple[int, int], chunk: list[_Candidate]
    ) -> Iterator[tuple[int, int]]:
        """Yields (offset, count) of the consumer's stored retries, and of what a repeated pull would read again."""
        if consumer.cursors[level_id[0]][level_id[1]].retry_count:
            of, spans = (self.topic.number, consumer.number, *level_id), list[_Span]()
            for batch in (each.batch for each in chunk if each.settled):
                is_near = spans and batch.base <= spans[-1][1] + NEAR_COUNT
                spans.append((spans.pop()[0] if is_near else batch.base, batch.end))
            for start, stop in spans:
                for key in self.machine.reader.scan_keys(keys.retry_key(*of, start), keys.retry_key(*of, stop)):
                    yield keys.read_retry_key(key)[-1], 1
        for attempt in consumer.attempts:
            for each in () if attempt.row.leased_until_ms else attempt.row.ranges:
                if (each.partition, each.level) == level_id:
                    yield each.offset, each.count

    def _is_worthwhile(self, candidate: _Candidate) -> bool:
        """Whether to rewrite the batch. Unless a limit counts its messages, at least half of them must be settled."""
        if not candidate.settled or 2 * candidate.settled.bit_count() >= candidate.batch.record_count:
            return bool(candidate.settled)
        return self.topic.config.retention.messages > 0 or bool(self.machine.state.byte_limits_of(self.topic))

    def _take(self, candidate: _Candidate, level: LevelState, spans: list[_Span]) -> int:
        """Returns the bits of the settled messages that the command has room for.

        If some don't fit, the batch goes back into `spans`.
        """
        batch, budget = candidate.batch, self.budget
        # The command skips trimmed messages. If they used up its cuts, the same batch would be named for ever.
        trimmed_count = max(level.trimmed_to - batch.base, 0)
        wanted = candidate.settled >> trimmed_count << trimmed_count
        settled = 0 if budget.is_spent else wanted
        cuts, cuts_max = cuts_of(settled, batch.record_count), max(self.machine.limits.trim_keys_max // _PIECE_KEYS, 2)
        if len(cuts) > cuts_max:
            settled &= (1 << cuts[cuts_max]) - 1
        if settled != wanted:
            spans.append((batch.base, batch.end))
            budget.keys_left = min(budget.keys_left, 0)
        if settled:
            budget.take(batch, settled, has_outcomes=self.topic.outcomes.message_count > 0)
        return settled
