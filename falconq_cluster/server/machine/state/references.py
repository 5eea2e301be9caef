"""Checks that the store's key-value pairs agree: whatever one refers to exists, and each count is right.

Rules:
- Pairs come in key order, so a topic comes before its partitions, and these before their record batches.
- What is trimmed, deleted or expired may have left the store already.
"""

from collections import Counter
from collections.abc import Iterator

from falconq_cluster.server.machine.format import consumer_rows, keys, row_codec, rows, shard_rows, topic_rows
from falconq_cluster.server.machine.format.key_limit_rows import KeyLimitRow
from falconq_cluster.server.machine.format.records import BatchHeader
from falconq_cluster.server.machine.state.dedupe_table import weight_of
from falconq_cluster.server.machine.state.job_references import JobReferences
from falconq_cluster.server.machine.state.lease_runs import LeaseRun
from falconq_cluster.server.storage.store import Reader

EMPTY = topic_rows.LevelCounts(0, 0)


class References:
    """Checks the store's key-value pairs against each other, one by one in key order.

    Raises: CorruptionError, if the rows that record deletions are not readable.
    """

    def __init__(self, reader: Reader) -> None:
        self._reader = reader
        self._topics: dict[int, int] = {}
        """Number of each topic -> how many partitions it has."""
        self._purged_to: dict[int, bytes] = {}
        self._jobs: dict[int, JobReferences] = {}
        self._partitions: dict[tuple[int, int], topic_rows.PartitionRow] = {}
        self._consumers: set[tuple[int, int]] = set()
        """(topic number, consumer number)."""
        self._level_ends: dict[bytes, int] = {}
        """By each level's key prefix, how many messages it had received up to the end of the last batch checked."""
        self._weights: Counter[tuple[int, int]] = Counter()
        """By (topic number, generation), the sum of `weight_of` over the dedupe rows that were found."""
        self._generations: dict[tuple[int, int], int] = {}
        """The weight of each generation as its topic's `GenerationsRow` records it."""
        self._key_counts: dict[int, tuple[int, int]] = {}
        """By topic number, the keys that its row counts as having their own limits, and those with a rate."""
        self._limited_keys: Counter[int] = Counter()
        self._rated_keys: Counter[int] = Counter()
        self._deleted: set[int] = set()
        self._unlinked: set[tuple[int, int]] = set()
        self._over: set[tuple[int, int]] = set()
        for _, value in reader.scan(keys.DELETION, keys.prefix_end(keys.DELETION)):
            row = row_codec.decode_row(value, topic_rows.DeletionRow)
            if row.generation:
                self._over.add((row.topic, row.generation))
            elif row.consumer:
                self._unlinked.add((row.topic, row.consumer))
            elif not row.purged_to:
                self._deleted.add(row.topic)
        imports = reader.get(keys.IMPORTS)
        if (
            imports is not None
            and (staging := row_codec.decode_row(imports, shard_rows.ImportsRow).staging) is not None
        ):
            self._deleted.update(dict(staging.numbers).values())  # An unfinished copy need not be consistent.

    def see(self, key: bytes, row: rows.Row | BatchHeader | None) -> Iterator[str]:
        """Checks the next stored key with its row from `format.pairs.read_pair`. Yields a sentence for each problem."""
        prefix = key[:1]
        if isinstance(row, shard_rows.StagedRow):
            self._deleted.add(row.number)
        elif isinstance(row, topic_rows.TopicRow):
            self._topics[row.number] = row.config.partitions
            self._purged_to[row.number] = row.purged_to
            self._key_counts[row.number] = row.key_limit_count, row.key_rate_count
            self._jobs[row.number] = JobReferences(self._reader, row)
        elif prefix == keys.DUE:
            waiting = keys.read_due_key(key)
            if self._is_delayed(waiting) and self._reader.get(keys.delayed_key(waiting)) is None:
                yield "the delayed messages are missing"
        elif prefix in keys.OF_TOPICS:
            topic = keys.read_topic_number(key)
            if topic in self._topics:
                yield from self._see_of_topic(key, topic, row)
            elif topic not in self._deleted:
                yield "its topic is neither there nor deleted"

    def end(self) -> Iterator[str]:
        """Yields a sentence for each count that disagrees with the rows. Call it after `see` has had the last pair."""
        for topic, count in self._topics.items():
            yield from (f"topic number {topic}: {text}" for text in self._jobs[topic].end())
            yield from (f"topic number {topic}: {text}" for text in self._end_key_limits(topic))
            for number in range(count):
                partition = self._partitions.get((topic, number))
                for level, counts in enumerate(() if partition is None else partition.levels):
                    found = self._level_ends.get(keys.level_prefix(topic, number, level), 0)
                    if counts.appended_count > counts.trimmed_count and found != counts.appended_count:
                        text = f"its record batches end after {found} messages, it counts {counts.appended_count}"
                        yield f"topic number {topic}, partition {number}, level {level}: {text}"
        for (topic, generation), weight in self._weights.items():
            counted = self._generations.get((topic, generation), 0)
            # A key that is reused just as it expires is counted twice, so the count may exceed the stored weight.
            if weight > counted and (topic, generation) not in self._over:
                text = f"generation {generation} has deduplicated appends of weight {weight}, it counts {counted}"
                yield f"topic number {topic}: {text}"

    def _end_key_limits(self, topic: int) -> Iterator[str]:
        limit_count, rate_count = self._key_counts[topic]
        if self._limited_keys[topic] != limit_count:
            yield f"{self._limited_keys[topic]} keys have limits of their own, it counts {limit_count}"
        if self._rated_keys[topic] != rate_count:
            yield f"{self._rated_keys[topic]} keys have rates of their own, it counts {rate_count}"

    def _see_of_topic(self, key: bytes, topic: int, row: rows.Row | BatchHeader | None) -> Iterator[str]:
        if key[:1] in keys.OF_CONSUMERS:
            owner = topic, int.from_bytes(key[9:17], "big")
            if owner in self._unlinked:
                return
            if owner not in self._consumers:
                yield "its consumer is neither there nor deleted"
        if key[:1] in (keys.SCHEDULE, keys.SCHEDULE_MESSAGE):
            yield from self._see_schedule(key)
        if key.startswith(keys.PROGRESS) and not self._has_progress(*keys.read_lease_key(key)):
            yield "its message is not in flight, or has no progress"
        if key[:1] in keys.OF_OUTCOMES:
            yield from self._jobs[topic].see(key, row)
        match row:
            case topic_rows.PartitionRow():
                self._partitions[keys.read_partition_key(key)] = row
                if keys.read_partition_key(key)[1] >= self._topics[topic]:
                    yield f"its topic has {self._topics[topic]} partitions"
            case consumer_rows.ConsumerRow():
                self._consumers.add((topic, row.number))
                if row.key_index is not None:
                    self._consumers.add((topic, row.key_index.number))
            case consumer_rows.CursorRow():
                yield from self._see_cursors(key, row)
            case BatchHeader():
                yield from self._see_batch(key, row)
            case consumer_rows.InFlightRow() if key.startswith(keys.RETRY):
                yield from self._see_position(topic, *keys.read_retry_key(key))
            case consumer_rows.InFlightRow():
                _, _, partition, offset = keys.read_lease_key(key)
                yield from self._see_position(topic, partition, row.level, offset)
            case consumer_rows.LeaseRunRow():
                run = LeaseRun.of_row(*keys.read_lease_key(key)[2:], row)
                for offset in run.offsets():
                    yield from self._see_position(topic, run.partition, row.lease.level, offset)
            case topic_rows.DelayedRow():
                waiting = keys.read_delayed_key(key)
                if self._is_delayed(waiting) and self._reader.get(keys.due_key(waiting)) is None:
                    yield "its due time is missing"
            case topic_rows.PlacedRow():
                yield from self._see_position(topic, row.partition, row.level, row.base)
            case KeyLimitRow():
                self._limited_keys[topic] += 1
                self._rated_keys[topic] += row.rate.messages > 0
            case topic_rows.DedupeRow():
                generation = int.from_bytes(key[9:17], "big")
                self._weights[topic, generation] += weight_of(key[18:].decode(), row)
            case topic_rows.GenerationsRow():
                self._generations |= {(topic, number): weight for number, _, weight in row.generations + row.lasting}
            case _:
                return

    def _has_progress(self, topic: int, consumer: int, partition: int, offset: int) -> bool:
        levels = range(len(self._partitions[topic, partition].levels) if (topic, partition) in self._partitions else 0)
        retries = (keys.retry_key(topic, consumer, partition, level, offset) for level in levels)
        values = map(self._reader.get, (keys.lease_key(topic, consumer, partition, offset), *retries))
        return any(
            row_codec.decode_row(value, consumer_rows.InFlightRow).has_progress for value in values if value is not None
        )

    def _see_schedule(self, key: bytes) -> Iterator[str]:
        """Yields a problem if a schedule or its message is missing, since both are written and deleted together."""
        for prefix, missing in ((keys.SCHEDULE, "its schedule"), (keys.SCHEDULE_MESSAGE, "the schedule's message")):
            if prefix != key[:1] and self._reader.get(prefix + key[1:]) is None:
                yield f"{missing} is missing"

    def _is_delayed(self, waiting: keys.Waiting) -> bool:
        """Whether the messages will be released: their topic exists, and they were not purged."""
        return waiting.topic in self._topics and not keys.is_purged(waiting, self._purged_to[waiting.topic])

    def _see_cursors(self, key: bytes, row: consumer_rows.CursorRow) -> Iterator[str]:
        topic, _, partition = keys.read_cursor_key(key)
        for level, cursor in enumerate(row.levels):
            if cursor.next_offset > cursor.batch_offset:  # in the middle of a batch
                yield from self._see_position(topic, partition, level, cursor.next_offset)

    def _see_position(self, topic: int, partition: int, level: int, offset: int) -> Iterator[str]:
        """Yields a problem unless the level holds the message or has trimmed it."""
        if offset < self._counts(topic, partition, level).trimmed_to:
            return
        prefix = keys.level_prefix(topic, partition, level)
        start, stop = keys.batches_from(prefix, 0), keys.batches_from(prefix, offset + 1)
        found = next(iter(self._reader.scan_keys(start, stop, reverse=True)), None)
        if found is None or keys.read_batch_key(found).end <= offset:
            yield f"there is no message at offset {offset} of partition {partition}, level {level}"

    def _see_batch(self, key: bytes, header: BatchHeader) -> Iterator[str]:
        """Yields a problem if batches are missing. Each header counts the level's messages before its batch."""
        prefix = key[: len(keys.level_prefix(0, 0, 0))]
        partition, level = int.from_bytes(prefix[9:13], "big"), prefix[13]
        if (keys.read_topic_number(key), partition) not in self._partitions:
            yield "the counts of its partition are missing"
        before = self._level_ends.get(prefix)
        trimmed_count = self._counts(keys.read_topic_number(key), partition, level).trimmed_count
        # Any trimmed batch may be missing, because erasure skips those that a repeated pull may still return.
        if header.before_count != before and not (before or 0) <= header.before_count <= trimmed_count:
            yield f"{header.before_count} messages came before it, and {before or 0} are there: batches are missing"
        self._level_ends[prefix] = header.before_count + header.count

    def _counts(self, topic: int, partition: int, level: int) -> topic_rows.LevelCounts:
        row = self._partitions.get((topic, partition))
        return row.levels[level] if row is not None and level < len(row.levels) else EMPTY
