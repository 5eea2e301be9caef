"""Checks that the stored rows of one topic's outcomes agree with each other and with the topic's totals (P25)."""

from collections import Counter
from collections.abc import Iterator
from itertools import pairwise

from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.flow_rows import NoticeRow, QuestionRow
from falconq_cluster.server.machine.format.job_rows import (
    PAGE_BITS,
    DeadRow,
    EndsRow,
    FactsRow,
    JobRun,
    JobsRow,
    NotesRow,
    PositionsRow,
    TriesRow,
    UniqueRow,
)
from falconq_cluster.server.machine.format.keys import Kept, KeptKind
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.format.topic_rows import TopicRow
from falconq_cluster.server.storage.store import Reader


class JobReferences:
    """Checks one topic's rows in `keys.OF_OUTCOMES`. It keeps only counts, however many outcomes there are."""

    def __init__(self, reader: Reader, topic: TopicRow) -> None:
        self._reader, self._topic, self._totals = reader, topic.number, topic.outcomes
        self._history_count, self._result_bytes = topic.history_count, topic.result_bytes
        self._unique_count, self._unique_bytes = topic.unique_count, topic.unique_bytes
        self._counts = Counter[str]()

    def see(self, key: bytes, row: object) -> Iterator[str]:
        """Checks one stored key with its decoded row, and yields a sentence for each problem."""
        self._counts["bytes"] += (size := keys.counted_bytes(key, self._reader.get(key)))
        match row:
            case JobsRow():
                yield from self._see_page(key, row)
            case PositionsRow():
                for run in row.runs:
                    self._counts["positions"] += run.count
                    yield from self._see_positions(run)
            case EndsRow():
                yield from self._see_ends(key, row)
            case FactsRow() | TriesRow() | NotesRow():
                log_index, number = keys.read_job_key(key)
                page = number >> PAGE_BITS if isinstance(row, NotesRow) else number
                if self._page(log_index, page) is None:
                    yield from self._see_forgotten(log_index, page)
            case QuestionRow() | NoticeRow():
                log_index, number = keys.read_job_key(key)
                if (jobs := self._page(log_index, number >> PAGE_BITS)) is None or jobs.job(number) is None:
                    yield "the first job of its flow is forgotten"
            case DeadRow():
                self._counts["histories"] += row.is_counted
                self._counts["deaths"] += row.keep_ms > 0
                timer = Kept(row.check_ms, KeptKind.DEAD_JOB, *keys.read_job_key(key), keys.read_job_consumer(key))
                if not self._has(timer):
                    yield "its timer is missing"
            case UniqueRow():
                name = key.removeprefix(keys.unique_key(self._topic, "")).decode()
                self._counts.update({"unique keys": 1, "unique bytes": size})
                if not self._has(Kept(row.check_ms, KeptKind.UNIQUE_KEY, 0, 0, name)):
                    yield "its timer is missing"
            case _:
                self._counts["results"] += size
                yield from self._see_timer(key)

    def end(self) -> Iterator[str]:
        """Yields a sentence for each total that disagrees with the rows. Call it after `see` has had the last row."""
        counts, totals = self._counts, self._totals
        for what, found, counted in (
            ("jobs whose outcomes are to be kept", counts["messages"], totals.message_count),
            ("bytes of outcomes", counts["bytes"], totals.size_bytes),
            ("histories", counts["histories"], self._history_count),
            ("unique keys", counts["unique keys"], self._unique_count),
            ("bytes of unique keys", counts["unique bytes"], self._unique_bytes),
            ("timers of unique keys", counts["unique timers"], counts["unique keys"]),
            ("positions of jobs", counts["positions"], counts["stored messages"]),
            ("dead jobs whose outcomes are kept", counts["deaths"], counts["counted deaths"]),
        ):
            if found != counted:
                yield f"it has {found} {what}, and counts {counted}"
        if counts["results"] < self._result_bytes:
            yield f"it has {counts['results']} bytes of results, and counts {self._result_bytes}"
        if counts["page timers"] < counts["finished pages"]:
            yield f"{counts['finished pages']} pages of jobs wait for their time, and {counts['page timers']} have one"

    def _see_page(self, key: bytes, row: JobsRow) -> Iterator[str]:
        log_index, page = keys.read_job_key(key)
        spans = sorted((run.number, run.number + run.count) for run in row.runs)
        bounds = [page << PAGE_BITS, *(number for span in spans for number in span), page + 1 << PAGE_BITS]
        if any(run.log_index != log_index for run in row.runs) or any(low > high for low, high in pairwise(bounds)):
            yield "its jobs overlap, or belong to another page"
        if row.uncounted & ~row.members:
            yield "it has stopped counting a job that it does not have"
        self._counts["counted deaths"] += row.dead_count
        self._counts["finished pages"] += row.is_finished
        for run in row.runs:
            if not run.removal:
                self._counts["messages"] += run.count
                self._counts["stored messages"] += run.count if run.offset >= 0 else 0
                if not self._is_in_store(run):
                    yield f"message {log_index}.{run.number} is gone, and its outcome is not recorded"

    def _is_in_store(self, run: JobRun) -> bool:
        """Whether the run's first message is in the store, where a purged one stays until it is erased."""
        if run.offset < 0:
            key = self._last_key(*keys.ids_range(keys.DELAYED, self._topic, run.log_index, run.number))
            return key is not None and run.number < sum(keys.read_delayed_key(key)[3:])
        prefix = keys.level_prefix(self._topic, run.partition, run.level)
        key = self._last_key(keys.batches_from(prefix, 0), keys.batches_from(prefix, run.offset + 1))
        return key is not None and run.offset < (batch := keys.read_batch_key(key)).end and not batch.is_cancelled

    def _see_positions(self, run: JobRun) -> Iterator[str]:
        for skipped in (0, run.count - 1):
            one = run.part(skipped, 1)
            page = self._page(run.log_index, one.number >> PAGE_BITS)
            if page is None or page.job(one.number) != one:
                yield f"the page of job {run.log_index}.{one.number} does not have it at offset {one.offset}"
                return

    def _see_ends(self, key: bytes, row: EndsRow) -> Iterator[str]:
        log_index, number = keys.read_job_key(key)
        if (page := self._page(log_index, number)) is None:
            yield from self._see_forgotten(log_index, number)
            return
        unsettled = page.members | page.forgotten
        for end in row.ends:
            if end.members & ~unsettled:
                yield "it settles a job twice, or one that its page does not have"
            unsettled &= ~end.members

    def _see_forgotten(self, log_index: int, page: int) -> Iterator[str]:
        if not self._has(Kept(self._totals.next_ms, KeptKind.PAGE, log_index, page)):
            yield "its page of jobs is neither there nor being forgotten"

    def _see_timer(self, key: bytes) -> Iterator[str]:
        timer = keys.read_kept_key(key)
        if not 0 < self._totals.next_ms <= timer.until_ms:
            yield f"its topic expects the first timer at {self._totals.next_ms}"
        self._counts["page timers"] += timer.kind == KeptKind.PAGE
        self._counts["unique timers"] += timer.kind == KeptKind.UNIQUE_KEY

    def _page(self, log_index: int, page: int) -> JobsRow | None:
        value = self._reader.get(keys.job_key(keys.JOBS, self._topic, log_index, page))
        return None if value is None else decode_row(value, JobsRow)

    def _has(self, timer: Kept) -> bool:
        return self._reader.get(keys.kept_key(self._topic, timer)) is not None

    def _last_key(self, start: bytes, stop: bytes) -> bytes | None:
        return next(iter(self._reader.scan_keys(start, stop, reverse=True)), None)
