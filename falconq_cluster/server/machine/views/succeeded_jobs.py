"""Lists the kept jobs that one consumer has acknowledged, the last published first, in steps of bounded cost."""

from collections.abc import Iterator
from functools import reduce
from operator import or_

from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.job_rows import PAGE_BITS, PAGE_SIZE, Ending, EndsRow, FactsRow
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.views.job_lists import (
    BATCH_COST,
    BYTES_PER_COST,
    SEEK_COST,
    JobListScan,
    ListedJob,
    ListPosition,
)
from falconq_cluster.server.machine.views.reading import DeliveredMessage

_SUCCESSES = Ending.ACKED, Ending.WITH_RESULT, Ending.OVER_QUOTA
_LOOKUP_COST = 200
_OTHERS_MAX = 8
"""After this many rows of other consumers in one page, a new seek costs less than reading on."""


class SucceededJobsStep(JobListScan):
    """A bounded part of the work of listing the jobs that have succeeded.

    A list position is the (log index, number) of an id, and the list goes on with the ids below it.
    """

    def _search(self, start: ListPosition) -> Iterator[ListPosition]:
        below = (start[0], min(start[1], keys.NUMBER_MAX)) if start else (keys.INDEX_MAX, keys.NUMBER_MAX)
        for log_index, page in self._pages(*below):
            for number in self._numbers(log_index, page):
                if (log_index, number) < below:
                    self._look_up(log_index, number)
                    yield log_index, number
            if (log_index, page << PAGE_BITS) < below:
                yield log_index, page << PAGE_BITS

    def _pages(self, log_index: int, number: int) -> Iterator[tuple[int, int]]:
        """Yields the pages (blocks of consecutive ids) in which any job has ended, from this id's page down."""
        first = keys.topic_range(keys.JOB_ENDS, self._topic.number)[0]
        stop: bytes | None = keys.job_key(keys.JOB_ENDS, self._topic.number, log_index, (number >> PAGE_BITS) + 1)
        while stop is not None:
            found, stop, last, repeat_count = self._reader.scan_keys(first, stop, reverse=True), None, None, 0
            self._cost += SEEK_COST
            for page in map(keys.read_job_key, found):
                self._cost += BATCH_COST
                if page != last:
                    last, repeat_count = page, 0
                    yield page
                elif (repeat_count := repeat_count + 1) > _OTHERS_MAX:
                    stop = keys.job_key(keys.JOB_ENDS, self._topic.number, *page)
                    break

    def _numbers(self, log_index: int, page: int) -> list[int]:
        """Returns the page's jobs that have succeeded and may have the wanted key, in descending order."""
        value = self._reader.get(keys.job_key(keys.JOB_ENDS, self._topic.number, log_index, page, self._consumer.name))
        ends = () if value is None else decode_row(value, EndsRow).ends
        members = reduce(or_, (end.members for end in ends if end.ending in _SUCCESSES), 0)
        found = [member for member in reversed(range(members.bit_length())) if members >> member & 1]
        self.scanned_count += len(found)
        self._cost += BATCH_COST + len(found) // 4
        if found and self._key is not None:
            value = self._reader.get(keys.job_key(keys.JOB_FACTS, self._topic.number, log_index, page))
            self._cost += BATCH_COST
            if value is not None:
                page_keys = dict(decode_row(value, FactsRow).keys)
                found = [member for member in found if page_keys.get(member) == self._key]
        return [page * PAGE_SIZE + member for member in found]

    def _look_up(self, log_index: int, number: int) -> None:
        job = self._views.follow(self._topic.name, log_index, number, None, self._consumer.name)
        self._cost += _LOOKUP_COST
        if job is None:
            return
        self._cost += 2 * job.read_bytes // BYTES_PER_COST
        if job.together.status != "acked" or not self._wanted.admits_error(job.together.earlier_error):
            return
        stored = self._views.body(self._topic.name, log_index, number, job.position) if job.is_stored else None
        at, facts = job.last_position, job.facts
        message = stored or DeliveredMessage(job.together.id, b"null", at.level, -1, at.partition, 0, None, facts.key)
        if self._wanted.key in (None, message.key):
            self._add(ListedJob(message, job.together, facts, stored is not None, job.keep_ms))
