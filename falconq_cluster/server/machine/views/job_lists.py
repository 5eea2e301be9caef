"""Lists the jobs of one consumer that have not ended, in steps of bounded cost.

The list goes through the most urgent level first, and through each level by partition and offset. It merges three
sources there: the messages in flight, the stored retries, and the messages that the cursor has not passed. The delayed
messages of the topic come last.

Rules:
- A step counts seeks, bytes and rows, whether or not they match. It always gets past one job at least.
- A job that keeps its status while the steps go on is listed exactly once.
"""

from collections.abc import Iterator
from heapq import merge
from operator import itemgetter
from typing import Literal

import msgspec
from msgspec.structs import replace

from falconq_cluster.server.machine.delivery.taken import TakenBits
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.consumer_rows import InFlightRow
from falconq_cluster.server.machine.format.job_rows import PAGE_BITS, FactsRow, JobsRow
from falconq_cluster.server.machine.format.keys import RecordBatch
from falconq_cluster.server.machine.format.records import (
    BATCH_HEADER_BYTES,
    iter_records,
    read_batch_header,
    skip_records,
)
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.state.leases_in_flight import InFlightMessage
from falconq_cluster.server.machine.state.levels import Cursor, LevelState, PartitionState
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.views.job_states import JobFacts, JobState
from falconq_cluster.server.machine.views.jobs import JobViews
from falconq_cluster.server.machine.views.reading import GAP_MAX, DeliveredMessage, RecordSlice

STEP_COST = 3000
"""One step of a list ends when it has cost this much. A unit of cost is roughly a microsecond."""
SEEK_COST, BATCH_COST, JOB_COST, LISTED_COST = 30, 4, 6, 10
BYTES_PER_COST = 1000

LiveStatus = Literal["running", "retrying", "waiting", "delayed", "acked"]
"""The statuses by which jobs can be listed. `acked` jobs are listed by machine/views/succeeded_jobs.py."""
ListPosition = tuple[int, ...]
"""Where a list goes on: (level, partition, offset), or the two parts of a delayed message's id. () is the start."""
DELAYED_PARTS = 2


class JobFilter(msgspec.Struct, frozen=True, gc=False):
    key: str | None = None
    """If set, only jobs with exactly this partition key are listed."""
    error: str = ""
    """If set, only jobs whose error contains this text are listed. Case is ignored."""

    def admits_error(self, *texts: str | None) -> bool:
        return not self.error or any(self.error.casefold() in text.casefold() for text in texts if text)


class ListedJob(msgspec.Struct, frozen=True, gc=False):
    message: DeliveredMessage
    state: JobState
    facts: JobFacts = JobFacts()
    """The stored facts of a kept job. Only the list of jobs that have succeeded fills them all in."""
    has_message: bool = True
    keep_ms: int = 0
    """This is 0 if the outcome is not kept."""


class _Batch:
    """A record batch, whose messages are read in ascending order."""

    __slots__ = ("_at", "_position", "batch", "header", "value")

    def __init__(self, batch: RecordBatch, value: bytes) -> None:
        self.batch, self.value, self.header = batch, value, read_batch_header(value)
        self._at, self._position = batch.base, BATCH_HEADER_BYTES

    def is_near(self, offset: int) -> bool:
        """Whether reading on to this offset is likely to cost less than a seek."""
        is_small = self.batch.size // self.batch.record_count * GAP_MAX <= 2 * SEEK_COST * BYTES_PER_COST
        return offset <= self.batch.end + (GAP_MAX if is_small else 0)

    def record(self, offset: int) -> bytes:
        self._position, self._at = skip_records(self.value, self._position, offset - self._at), offset
        return self.value[self._position : skip_records(self.value, self._position, 1)]

    def message(self, partition: int, level: int, offset: int, record: bytes) -> DeliveredMessage:
        header, number = self.header, self.header.first_id + offset - self.batch.base
        one = RecordSlice(partition, level, offset, 1, header.log_index, number, header.timestamp_ms, record)
        return next(one.messages())


_Candidate = tuple[int, InFlightMessage | _Batch | None]
"""An offset to examine, with its unsettled message or, if it is undelivered, with its record batch.

With None instead, there is no job to list at that offset, and the item only advances the list's position.
"""


class JobListScan:
    """A bounded part of the work of listing a consumer's jobs.

    `run` fills `jobs`; the state must not change meanwhile.
    """

    def __init__(
        self, views: JobViews, topic: TopicState, consumer: ConsumerState, status: LiveStatus, wanted: JobFilter
    ) -> None:
        self._views, self._reader, self._topic, self._consumer = views, views.machine.reader, topic, consumer
        self._status, self._wanted = status, wanted
        self._key = None if wanted.key is None else wanted.key.encode()
        self._cost = 0
        self._kept_pages: dict[tuple[int, int], tuple[JobsRow, FactsRow]] = {}
        self.jobs: list[ListedJob] = []
        self.scanned_count = self.size_bytes = 0

    def run(self, start: ListPosition, limit: int, bytes_max: int) -> ListPosition | None:
        """Returns where the next step begins, or None at the end of the list."""
        for following in self._search(start):
            if len(self.jobs) >= limit or self.size_bytes >= bytes_max or self._cost >= STEP_COST:
                return following
        return None

    def _search(self, start: ListPosition) -> Iterator[ListPosition]:
        """Yields the position after each job that it has examined."""
        if len(start) != DELAYED_PARTS:
            partitions, level_count = self._topic.partitions, len(self._topic.config.levels)
            first_level, first_partition, least = start or (level_count - 1, 0, 0)
            for level in reversed(range(min(first_level + 1, level_count))):
                for partition in partitions[first_partition if level == first_level else 0 :]:
                    if partition.levels[level].retained_count:
                        is_first = (level, partition.number) == (first_level, first_partition)
                        yield from self._search_level(partition, level, least if is_first else 0)
                        yield level, partition.number + 1, 0
        if self._status == "delayed" and not self._wanted.error:
            yield from self._search_delayed(*(start if len(start) == DELAYED_PARTS else (0, 0)))

    def _search_delayed(self, log_index: int, number: int) -> Iterator[ListPosition]:
        for view in self._views.messages.delayed_from(self._topic.name, log_index, number):
            message = view.message
            self.scanned_count += 1
            self._cost += JOB_COST + BATCH_COST + _size_of(message) // BYTES_PER_COST
            if self._wanted.key in (None, message.key):
                self._cost += BATCH_COST if self._topic.has_flow_jobs else 0
                state = self._views.of_delayed(self._topic, self._consumer.name, view)
                self._add(self._listed(message, state))
            first, _, second = message.id.partition(".")
            yield int(first), int(second) + 1

    def _search_level(self, partition: PartitionState, number: int, least: int) -> Iterator[ListPosition]:
        level, cursor = partition.levels[number], self._consumer.cursors_of(partition)[number]
        least, in_flight = max(least, level.trimmed_to), self._consumer.in_flight
        self._cost += JOB_COST + min(len(in_flight) // 1000, JOB_COST)
        sources: list[Iterator[_Candidate]] = [
            ((held.offset, held) for held in in_flight.of_level(partition.number, number, least))
        ]
        if cursor.retry_count and self._status != "running":
            sources.append(self._stored_retries(partition.number, number, max(least, cursor.retry_from)))
        if self._status == "waiting" and not self._wanted.error and cursor.left_count(level):
            sources.append(self._undelivered(level, cursor, max(least, cursor.next_offset)))
        batches: Iterator[_Batch] = iter(())
        current: _Batch | None = None
        for offset, found in merge(*sources, key=itemgetter(0)):
            if isinstance(found, _Batch):
                self._examine(found, (partition.number, number, offset), None)
            elif found is not None and (state := self._state_if_wanted(found)) is not None:
                if current is None or not current.is_near(offset):
                    batches, current = self._batches(level, offset), None
                while (current is None or current.batch.end <= offset) and (later := next(batches, None)):
                    current = later
                if current is not None and current.batch.base <= offset < current.batch.end:
                    self._examine(current, (partition.number, number, offset), state)
            yield number, partition.number, offset + 1

    def _state_if_wanted(self, held: InFlightMessage) -> JobState | None:
        self.scanned_count += 1
        self._cost += JOB_COST
        if not self._wanted.admits_error(held.row.error):
            return None
        state = self._views.of_held(self._topic, self._consumer, "", held)
        return state if state.status == self._status else None

    def _examine(self, batch: _Batch, position: tuple[int, int, int], state: JobState | None) -> None:
        """Lists the job if its partition key passes the filter. `state` is None if the job is undelivered."""
        if batch.batch.is_cancelled:
            return
        record = batch.record(position[2])
        self._cost += 2
        if self._key is None or (self._key in record and next(iter_records(record)).key == self._wanted.key):
            message = batch.message(*position, record)
            state = self._undelivered_state(message) if state is None else replace(state, id=message.id)
            self._add(self._listed(message, state))

    def _listed(self, message: DeliveredMessage, state: JobState) -> ListedJob:
        """Returns the job, with its keep time and its flow if its outcome is kept."""
        facts = JobFacts(state.awaiting_since_ms)
        if not self._topic.outcomes.message_count:
            return ListedJob(message, state, facts)
        log_index, number = map(int, message.id.split("."))
        jobs, row = self._kept_page((log_index, number >> PAGE_BITS))
        if (run := jobs.job(number)) is None:
            return ListedJob(message, state, facts)
        flow = row.flow_of(number)
        facts = replace(facts, forwarded_by=row.source_of(number), first=None if flow is None else flow.first)
        return ListedJob(message, state, facts, keep_ms=run.keep_ms)

    def _kept_page(self, page: tuple[int, int]) -> tuple[JobsRow, FactsRow]:
        if page not in self._kept_pages:
            self._cost += 2 * BATCH_COST + JOB_COST
            jobs = self._reader.get(keys.job_key(keys.JOBS, self._topic.number, *page))
            facts = self._reader.get(keys.job_key(keys.JOB_FACTS, self._topic.number, *page))
            self._kept_pages[page] = (
                JobsRow() if jobs is None else decode_row(jobs, JobsRow),
                FactsRow() if facts is None else decode_row(facts, FactsRow),
            )
        return self._kept_pages[page]

    def _add(self, job: ListedJob) -> None:
        self.jobs.append(job)
        self.size_bytes += _size_of(job.message)
        self._cost += LISTED_COST

    def _undelivered_state(self, message: DeliveredMessage) -> JobState:
        return JobState(consumer=self._consumer.name, status="waiting", id=message.id, tries=0)

    def _stored_retries(self, partition: int, level: int, least: int) -> Iterator[_Candidate]:
        numbers = self._topic.number, self._consumer.number, partition, level
        self._cost += SEEK_COST
        for key, value in self._reader.scan(keys.retry_key(*numbers, least), keys.retry_key(*numbers, keys.OFFSET_MAX)):
            offset = keys.read_retry_key(key)[-1]
            self._cost += BATCH_COST
            yield offset, self._consumer.in_flight.outside(partition, offset, decode_row(value, InFlightRow))

    def _undelivered(self, level: LevelState, cursor: Cursor, least: int) -> Iterator[_Candidate]:
        bits = TakenBits(self._views.store, self._consumer, level, cursor)
        for each in self._batches(level, least):
            batch, first = each.batch, max(least, each.batch.base)
            first += cursor.skipped_count(batch, first, self._consumer.name, self._views.passed_ms)
            if first == batch.end:
                yield batch.end - 1, None
            elif self._key is not None and self._key not in each.value:
                self.scanned_count += batch.end - first
                yield batch.end - 1, None
            else:
                taken = bits.read(each.header.before_count + first - batch.base, batch.end - first)
                for offset in range(first, batch.end):
                    is_taken = taken and taken >> offset - first & 1
                    self.scanned_count += not is_taken
                    self._cost += 1
                    yield offset, None if is_taken else each

    def _batches(self, level: LevelState, offset: int) -> Iterator[_Batch]:
        """Yields the level's batches, from the one that holds the offset or else follows it."""
        holding = level.batch_holding(self._reader, offset)
        start = keys.batches_from(level.prefix, offset if holding is None else holding.base)
        self._cost += 2 * SEEK_COST
        is_first = True
        for key, value in self._reader.scan(start, keys.prefix_end(level.prefix)):
            cost = BATCH_COST + len(value) // BYTES_PER_COST
            # A listing resumes by reading its last batch again, so a huge batch must not use up the whole budget.
            self._cost += min(cost, STEP_COST // 3) if is_first else cost
            is_first = False
            yield _Batch(keys.read_batch_key(key), value)


def _size_of(message: DeliveredMessage) -> int:
    return len(message.message) + len(message.headers or b"")
