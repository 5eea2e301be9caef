"""Batches of plain messages as vectors: one operation, one waiter and one result for many messages.

Rules:
- Messages of one partition and level become record batches as large as merged appends, in their order.
- Each message has its own result. If a record batch was refused, or its outcome is unknown, this is the result of all
  its messages.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate

from falconq_cluster.broker.api.messages import AppendedRange, PackedMessages, Published
from falconq_cluster.broker.batches import ProposedBatch
from falconq_cluster.broker.proposals.pipeline import Proposals
from falconq_cluster.broker.proposals.waiters import Outcome, Waiter, accepted
from falconq_cluster.broker.publishing import Composer, check_parts, is_misrouted, published, published_each
from falconq_cluster.errors import FalconQError
from falconq_cluster.machine.commands.append import (
    KEYED_COUNT_MAX,
    Append,
    Appended,
    AppendedKeyed,
    AppendedMany,
    AppendKeyed,
    AppendMany,
    DedupeId,
    Duplicate,
    Part,
    key_in_batch,
)
from falconq_cluster.machine.commands.base import NO_DEADLINE, Refused
from falconq_cluster.machine.operations.dedupe import digest_of
from falconq_cluster.machine.settings import TopicConfig


async def publish_keyed(
    topic: str,
    messages: PackedMessages,
    key: str,
    composer: Composer,
    proposals: Proposals,
    *,
    deadline_ms: int,
) -> list[Published | FalconQError]:
    """Append the messages of a batch with a key one by one. Raises: overloaded, quota_exceeded."""

    async def compose(place: int) -> tuple[Append, TopicConfig]:
        config = proposals.topic_config(topic) or TopicConfig()
        own_key = key_in_batch(key, place)
        append = composer.keyed_append(
            topic,
            messages.records[place],
            messages.priorities[place],
            messages.partition_keys[place],
            config,
            key=own_key,
        )
        return append, config

    proposals.rates.check(topic)
    batch = ProposedBatch(proposals, len(messages.records))
    await batch.propose(range(len(messages.records)), compose, deadline_ms=deadline_ms)
    return await batch.results()


class PlainBatch:
    """Plain messages for one topic, grouped."""

    def __init__(
        self,
        topic: str,
        config: TopicConfig,
        messages: PackedMessages,
        composer: Composer,
        *,
        key: str | None = None,
    ) -> None:
        """`key` is the batch's: then each message is appended at most once. Raises: unknown_priority, bad_request."""
        self._topic = topic
        self._levels = config.levels
        self._messages = messages
        self._composer = composer
        self._key = key
        self.count = len(messages.records)
        self.operations: list[tuple[Append, Sequence[int]]] = []
        """Each append, with the numbers of its messages in the batch."""
        self._compose(range(self.count), config)

    def _compose(self, wanted: Sequence[int], config: TopicConfig) -> None:
        """Adds the appends of the messages with these numbers."""
        topic, limits, all_records = self._topic, self._composer.limits, self._messages.records
        count_max = limits.merge_count_max if self._key is None else min(limits.merge_count_max, KEYED_COUNT_MAX)
        for (partition, level), numbers in self._by_place(wanted, config).items():
            records = all_records if len(numbers) == self.count else [all_records[number] for number in numbers]
            starts = [0, *accumulate(map(len, records))]
            start = 0
            while start < len(records):
                fitting = bisect_right(starts, starts[start] + limits.merge_bytes_max) - 1
                end = min(max(fitting, start + 1), start + count_max)
                packed = b"".join(records[start:end])
                append = Append(
                    NO_DEADLINE, topic, partition, level, end - start, packed, limits.auto_create, config.partitions
                )
                if self._key is not None:
                    append = AppendKeyed.of(append, self._key, numbers[start:end], records[start:end])
                self.operations.append((append, numbers[start:end]))
                start = end

    def _by_place(self, wanted: Sequence[int], config: TopicConfig) -> dict[tuple[int, int], list[int]]:
        """(partition, level) -> the numbers of its messages."""
        priorities, keys, place_of = self._messages.priorities, self._messages.partition_keys, self._composer.place_of
        if config.partitions == 1 and priorities.count(priorities[0]) == self.count:
            return {place_of(self._topic, priorities[0], None, config): list(wanted)}
        places: dict[tuple[int, int], list[int]] = {}
        for number in wanted:
            places.setdefault(place_of(self._topic, priorities[number], keys[number], config), []).append(number)
        return places

    def as_one(self, key: str | None) -> tuple[AppendMany, list[int]]:
        """What `Composer.append_of_all` returns for the same messages. Raises: body_too_large."""
        parts = [Part(each.partition, each.level, each.count, each.records) for each, _ in self.operations]
        check_parts(parts)
        order = [number for _, numbers in self.operations for number in numbers]
        positions = sorted(range(self.count), key=order.__getitem__)
        dedupe_id = None
        if key is not None:
            levels = [level for part in parts for level in [part.level] * part.count]
            compared = zip(map(levels.__getitem__, positions), self._messages.records, strict=True)
            dedupe_id = DedupeId(key, digest=digest_of(*compared))
        first = self.operations[0][0]
        many = AppendMany(
            NO_DEADLINE, self._topic, parts, first.may_create, dedupe_id=dedupe_id, routed_by=first.routed_by
        )
        return many, positions

    async def publish(self, proposals: Proposals, *, deadline_ms: int) -> list[Outcome]:
        """The outcome of each operation, in order. Raises: overloaded, quota_exceeded; then nothing was proposed."""
        proposals.rates.check(self._topic)
        outcomes = await self._propose(self.operations, proposals, deadline_ms)
        while misrouted := [place for place, outcome in enumerate(outcomes) if is_misrouted(outcome)]:
            # The topic has got partitions meanwhile (P16).
            numbers = sorted(number for place in misrouted for number in self.operations[place][1])
            lost = self.operations[misrouted[0]][0]
            kept = [place for place in range(len(outcomes)) if place not in misrouted]
            self.operations = [self.operations[place] for place in kept]
            outcomes = [outcomes[place] for place in kept]
            try:
                self._compose(numbers, proposals.topic_config(self._topic) or TopicConfig())
                outcomes += await self._propose(self.operations[len(kept) :], proposals, deadline_ms)
            except FalconQError as error:
                # The others are stored: only these have failed.
                self.operations[len(kept) :] = [(lost, numbers)]
                return [*outcomes, Outcome(error)]
        return outcomes

    async def _propose(
        self, operations: Sequence[tuple[Append, Sequence[int]]], proposals: Proposals, deadline_ms: int
    ) -> list[Outcome]:
        outbox = proposals.outbox
        outbox.promise(len(operations))
        outcomes: list[Outcome | None] = [None] * len(operations)
        left = len(operations)
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def taker(number: int) -> Callable[[Outcome], None]:
            def take(outcome: Outcome) -> None:
                nonlocal left
                outcomes[number] = outcome
                left -= 1
                if not left and not done.done():
                    done.set_result(None)

            return take

        waiters: list[Waiter] = []
        try:
            for number, (operation, _) in enumerate(operations):
                take = taker(number)
                try:
                    waiter = proposals.submit(operation, deadline_ms=deadline_ms, done=take, is_promised=True)
                except FalconQError as error:
                    take(Outcome(error))
                else:
                    waiter.keeps_route = True  # All are routed again together, or their order would change.
                    waiters.append(waiter)
        finally:
            outbox.withdraw(len(operations) - len(waiters))
        try:
            await done
        except asyncio.CancelledError:
            for waiter in waiters:
                waiter.cancel()
            raise
        return [outcome for outcome in outcomes if outcome is not None]

    def results(self, outcomes: Sequence[Outcome]) -> list[Published | FalconQError]:
        """The result of each message, in their order."""
        results: list[Published | FalconQError | None] = [None] * self.count
        for (_, numbers), outcome in zip(self.operations, outcomes, strict=True):
            for number, result in zip(numbers, self._results_of(outcome, len(numbers)), strict=True):
                results[number] = result
        return [result for result in results if result is not None]

    def _results_of(self, outcome: Outcome, count: int) -> list[Published | FalconQError]:
        """The result of each of an operation's messages."""
        others: Mapping[int, Duplicate | Refused] = {}
        try:
            appended: Appended | None
            if self._key is None:
                appended = accepted(outcome, Appended)
            else:
                keyed = accepted(outcome, AppendedKeyed)
                appended, others = keyed.appended, keyed.others
        except FalconQError as error:
            return [error] * count
        stored = iter([] if appended is None else published_each(appended, outcome.index, self._levels))
        return [
            _result_of(Outcome(others[number], outcome.index), self._levels) if number in others else next(stored)
            for number in range(count)
        ]

    @staticmethod
    def is_appended(outcomes: Sequence[Outcome]) -> bool:
        """Whether all messages are stored."""
        return all(isinstance(outcome.result, Appended) for outcome in outcomes)

    def ranges(self, outcomes: Sequence[Outcome]) -> list[AppendedRange]:
        """The positions of messages that are all stored, one range for each record batch."""
        return [each for outcome in outcomes for each in appended_ranges(outcome, self._levels)]


def appended_ranges(outcome: Outcome, levels: Sequence[str]) -> list[AppendedRange]:
    """One range for each record batch of an append that is no repeat. Raises: FalconQError."""
    appended = outcome.result if isinstance(outcome.result, AppendedMany) else accepted(outcome, Appended)
    ranges: list[AppendedRange] = []
    number = appended.first_id
    for place in appended.places if isinstance(appended, AppendedMany) else (appended,):
        ranges.append(
            AppendedRange(
                partition=place.partition,
                priority=levels[place.level],
                offset=place.base_offset,
                count=place.count,
                id=f"{outcome.index}.{number}",
                index=outcome.index,
            )
        )
        number += place.count
    return ranges


def _result_of(outcome: Outcome, levels: Sequence[str]) -> Published | FalconQError:
    try:
        return published(outcome, levels)
    except FalconQError as error:
        return error
