"""Finds the positions of messages of one topic by their ids.

Batches entered a level in the order of their ids. So one bisection of each level serves all ids: each probe divides
them between its two sides, and a stretch that is short for its ids is read through. A search for each id would repeat
the same probes, in every level of every partition.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterator
from itertools import islice

from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.records import read_batch_header
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.machine.state.levels import PartitionState
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.views.delivery_state import MessagePosition
from falconq_cluster.server.machine.views.job_lists import BATCH_COST, BYTES_PER_COST, SEEK_COST, STEP_COST
from falconq_cluster.server.machine.views.messages import MessageViews, kept_run

DENSE_OFFSETS = 16
"""A range of offsets is read in order, and not bisected, if it has at most this many offsets for each wanted id.

Each such read covers at most this many record batches.
"""

Id = tuple[int, int]


class Locator:
    """Searches for some ids. The state may change between two steps, so whoever uses a position checks it again."""

    def __init__(self, machine: Machine, topic: TopicState, ids: Collection[Id]) -> None:
        self._reader, self._topic = machine.reader, topic
        self._messages = MessageViews(machine.state, machine.reader)
        self._missing = {each for each in ids if 0 <= each[0] <= keys.INDEX_MAX and 0 <= each[1] <= keys.NUMBER_MAX}
        self.found: dict[Id, MessagePosition] = {}

    def steps(self) -> Iterator[None]:
        """Fills `found`, and yields after each few milliseconds of work."""
        spent = 0
        for cost in self._search():
            spent += cost
            if spent >= STEP_COST:
                spent = 0
                yield

    def _search(self) -> Iterator[int]:
        yield from self._search_keys()
        for partition in self._topic.partitions:
            for number, level in enumerate(partition.levels):
                if self._missing and level.retained_count:
                    yield from self._search_level(partition, number)
        yield from self._search_keys()  # A message may have moved to a level that the search had already passed.

    def _search_keys(self) -> Iterator[int]:
        """Finds the messages whose positions are stored under their ids."""
        for each in sorted(self._missing):
            if (run := kept_run(self._reader, self._topic, *each)) is not None:
                self._missing.discard(each)
                if not run.removal:
                    self.found[each] = MessagePosition(run.partition, run.level, run.offset)
            elif (position := self._messages.known(self._topic, *each)) is not None:
                self._missing.discard(each)
                self.found[each] = position
            yield 3 * SEEK_COST

    def _search_level(self, partition: PartitionState, number: int) -> Iterator[int]:
        level = partition.levels[number]
        stretches = [(level.trimmed_base, partition.next_offset, sorted(self._missing))]
        while stretches:
            low, high, ids = stretches.pop()
            if not ids or low >= high:
                continue
            is_dense, cost = high - low <= DENSE_OFFSETS * len(ids), SEEK_COST
            middle = low if is_dense else (low + high) >> 1
            span = keys.batches_from(level.prefix, middle), keys.batches_from(level.prefix, high)
            before, following = ids, high
            for index, (key, value) in enumerate(islice(self._reader.scan(*span), DENSE_OFFSETS if is_dense else 1)):
                batch, header = keys.read_batch_key(key), read_batch_header(value)
                entered = (batch.entered_index, batch.entered_id) if batch.log_index else None
                log_index, first_id = entered or (header.log_index, header.first_id)
                start = bisect_left(ids, (log_index, first_id))
                # Two kinds of batch cover no ids in this search: a gap (removed messages), and a batch that entered the
                # level later than it got its ids, as after a delay.
                id_count = 0 if batch.is_gap or entered else batch.record_count
                end = bisect_left(ids, (log_index, first_id + id_count))
                for each in () if batch.is_cancelled else ids[start:end]:
                    if not level.is_trimmed(offset := batch.base + each[1] - first_id):
                        self._missing.discard(each)
                        self.found[each] = MessagePosition(partition.number, number, offset)
                before = before if index else ids[:start]
                ids, following = ids[end:], batch.end
                cost += BATCH_COST + len(value) // BYTES_PER_COST
                if not ids or cost >= STEP_COST:
                    break
            stretches += [(following, high, ids), (low, middle, before)]
            yield cost
