"""Stores a batch whose sender reads only the status, and sends the whole batch again after a refusal.

Such a *strict* batch must store nothing if it is refused, so it is submitted as an atomic batch. One that is too large
for a log entry is first validated against its topic, and is then halved until its parts fit. The parts are stored one
after the other, and the first refusal ends the batch.

The parts are numbered like the nodes of a heap: the whole batch is 1, and the halves of part n are 2n and 2n + 1. A
part's idempotency key has that number, so a retry stores only the parts that are missing. Without a key, each retry
would store the first parts again, so such a batch begins only if the topic has room for all of it.
"""

from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError, detached
from falconq_cluster.server.broker.api.publish import (
    ATOMIC_MESSAGES_MAX,
    WHOLE_BATCH,
    PublishBatch,
    PublishedRange,
    PublishResult,
    key_of_part,
)
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.broker.proposals.waiters import error_of
from falconq_cluster.server.broker.publish.planner import RECORD_BATCHES_MAX, Planner
from falconq_cluster.server.broker.publish.submission import Done, Submission
from falconq_cluster.server.machine.commands.base import Refused

PART_BYTES_MAX = 3 * 1024 * 1024
"""The rest of a log entry is left for trace contexts. They don't count here, because a retry may have other ones."""


@dataclass(frozen=True, slots=True)
class _Part:
    """Successive messages of the batch, from `start` to before `stop`."""

    number: int
    start: int
    stop: int

    def halves(self) -> tuple[_Part, _Part]:
        middle = (self.start + self.stop) // 2
        return _Part(2 * self.number, self.start, middle), _Part(2 * self.number + 1, middle, self.stop)


class StrictSubmission:
    """One strict batch between its admission and its result."""

    def __init__(
        self,
        engine: BrokerEngine,
        planner: Planner,
        batch: PublishBatch,
        records: list[bytes],
        *,
        deadline_ms: int,
        done: Done,
    ) -> None:
        """`records` are those of the batch as they are stored."""
        self._engine = engine
        self._batch = batch
        self._records = records
        self._done: Done | None = done
        self._planner = planner
        self._deadline_ms = deadline_ms
        self._current: Submission | None = None
        self._waiting = [_Part(WHOLE_BATCH, 0, len(records))]
        """The parts that are not submitted yet. The next one is at the end."""
        self._stored: list[PublishedRange] = []

    def start(self) -> None:
        """Submits the first part. `done` may be called within this call."""
        try:
            # The rate is checked only once, or the first part would use it up and every retry would end there too.
            self._engine.limiters.check(self._batch.topic)
        except FalconQError as error:
            self._finish(detached(error))
            return
        if self._is_too_large(self._waiting[0]):
            self._current = self._submission(self._batch, self._validated)
            self._current.validate(self._records)
        else:
            self._submit_next()

    def cancel(self) -> None:
        """Withdraws the parts that are not in a command yet. `done` is never called."""
        current, self._current, self._done = self._current, None, None
        if current is not None:
            current.cancel()

    def _is_too_large(self, part: _Part) -> bool:
        records = self._batch.records[part.start : part.stop]
        if len(records) > ATOMIC_MESSAGES_MAX:
            return True
        return len(records) > 1 and sum(map(len, records)) > PART_BYTES_MAX

    def _validated(self, result: PublishResult | FalconQError) -> None:
        if isinstance(result, FalconQError):
            self._finish(result)
        elif (refusal := self._refusal_of_room()) is not None:
            self._finish(error_of(refusal))
        else:
            self._submit_next()

    def _refusal_of_room(self) -> Refused | None:
        if self._batch.idempotency_key is not None:
            return None
        return self._engine.views().refusal_of_room(self._batch.topic, self._records)

    def _submit_next(self) -> None:
        while self._is_too_large(self._waiting[-1]):
            self._waiting += reversed(self._waiting.pop().halves())
        part = self._waiting.pop()
        records = self._records[part.start : part.stop]
        self._current = self._submission(self._batch_of(part), partial(self._part_ended, part))
        self._current.start(records)

    def _submission(self, batch: PublishBatch, done: Done) -> Submission:
        submission = Submission(self._engine, self._planner, batch, self._deadline_ms, done)
        submission.is_admitted = True
        return submission

    def _batch_of(self, part: _Part) -> PublishBatch:
        """Returns the part as an atomic batch."""
        batch, start, stop = self._batch, part.start, part.stop
        key = batch.idempotency_key
        return replace(
            batch,
            records=batch.records[start:stop],
            priorities=batch.priorities[start:stop],
            partition_keys=batch.partition_keys[start:stop],
            options={index - start: each for index, each in batch.options.items() if start <= index < stop},
            idempotency_key=None if key is None else key_of_part(key, part.number),
            is_atomic=True,
        )

    def _part_ended(self, part: _Part, result: PublishResult | FalconQError) -> None:
        if isinstance(result, PublishResult):
            self._stored += [_moved(stored, part.start) for stored in result.ranges]
        elif RECORD_BATCHES_MAX in result.details:
            self._waiting += reversed(part.halves())
        else:
            errors = dict.fromkeys(range(part.start, len(self._records)), result)
            self._finish(PublishResult(self._stored, errors))
            return
        if self._waiting:
            self._submit_next()
        else:
            self._finish(PublishResult(self._stored, {}))

    def _finish(self, result: PublishResult | FalconQError) -> None:
        done, self._done, self._current = self._done, None, None
        if done is not None:
            done(result)


def _moved(stored: PublishedRange, start: int) -> PublishedRange:
    """Returns a part's range with the indexes that its messages have in the whole batch."""
    return PublishedRange(stored.first, [start + index for index in stored.indexes]) if start else stored
