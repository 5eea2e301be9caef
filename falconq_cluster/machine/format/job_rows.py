"""The stored values by which an id tells what became of its job (machine/delivery/outcomes.py).

The rules of `rows.py` apply. The Structs within a row are changed in place while an entry is applied.
"""

from __future__ import annotations

from enum import IntEnum

import msgspec

from falconq_cluster.machine.format.rows import Row
from falconq_cluster.machine.times import DurationMs, ElapsedMs, ElapsedMsOrZero, LogTimeMs

PAGE_BITS = 6
"""A page covers 64 successive ids or offsets, so that a set of its messages is one integer."""
PAGE_SIZE = 1 << PAGE_BITS
OUTCOME_BYTES = 64
"""This much counts toward quotas for each message whose outcome is kept, and again for each result."""
NO_RESULT = b"\0"
"""This begins a stored result that is a sentence about why there is none. No JSON begins with it."""


class Removal(IntEnum):
    """Why a message has left its topic. This is the outcome for each consumer that had not settled it."""

    NONE = 0
    SETTLED = 1
    """All consumers had settled or skipped it."""
    EXPIRED = 2
    CANCELLED = 3
    PURGED = 4
    DROPPED = 5
    """Retention removed it for its age, or for the size of the topic."""


class JobRun(msgspec.Struct, array_like=True, gc=False):
    """Messages with successive ids and offsets, whose outcomes are kept."""

    log_index: int
    number: int
    """The first one has the id "<log_index>.<number>"."""
    count: int
    keep_ms: DurationMs
    partition: int
    level: int
    offset: int
    """This is -1 while they are delayed."""
    only_for: int = 0
    """This is as in `keys.RecordBatch`."""
    removal: Removal = Removal.NONE
    removed_ms: LogTimeMs = 0

    def part(self, skipped: int, count: int) -> JobRun:
        offset = self.offset if self.offset < 0 else self.offset + skipped
        return msgspec.structs.replace(self, number=self.number + skipped, count=count, offset=offset)


class JobsRow(Row, frozen=False):  # type: ignore[misc]
    """A page of ids. It outlives its messages by the time for which their outcomes are kept."""

    runs: list[JobRun] = msgspec.field(default_factory=list)
    until_ms: ElapsedMsOrZero = 0
    """The outcomes of the removed messages are kept until this time."""
    dead_count: int = 0
    """The page also stays as long as any of this many `DeadRow`s of its messages does."""

    @property
    def is_finished(self) -> bool:
        """Whether the page waits for nothing but its time."""
        return not self.dead_count and all(run.removal for run in self.runs)

    def job(self, number: int) -> JobRun | None:
        """Returns the message with this number in its id, as a run of its own."""
        found = (run.part(number - run.number, 1) for run in self.runs if 0 <= number - run.number < run.count)
        return next(found, None)


class PositionsRow(Row, frozen=True):
    """A page of offsets, in which a settlement finds the ids of its messages. Removed messages leave it."""

    runs: list[JobRun] = msgspec.field(default_factory=list)


class Ending(IntEnum):
    """How a consumer has settled a message."""

    ACKED = 1
    WITH_RESULT = 2
    OVER_QUOTA = 3
    """It was acknowledged with a result for which the topic had no room."""
    DEAD = 4
    REDRIVEN = 5


class End(msgspec.Struct, array_like=True, gc=False):
    """Messages of one page that a consumer has settled at the same time and in the same way."""

    members: int
    """Bit i stands for the i-th id of the page."""
    ending: Ending
    tries: int
    at_ms: LogTimeMs
    until_ms: ElapsedMs
    """Their results are kept until this time, with which the results' keys begin."""


class EndsRow(Row, frozen=True):
    """What one consumer has settled in a page of ids. A message is in one `End` at most."""

    ends: list[End] = msgspec.field(default_factory=list)


class Stored(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The id of a message, and the position at which it was appended."""

    log_index: int
    number: int
    partition: int
    level: int
    offset: int

    @property
    def id(self) -> str:
        return f"{self.log_index}.{self.number}"


class DeadRow(Row, frozen=True):
    """A message that died for one consumer, and where it went on (machine/operations/dead_letters/history.py)."""

    message: Stored
    consumer_number: int
    keep_ms: DurationMs
    """This is 0 if the message's outcome is not kept."""
    died_ms: LogTimeMs
    tries: int
    reason: str
    error: str
    traceback: str
    letter_topic: str
    letter_topic_number: int
    """This is the `receipt_number` of the dead letter's topic, which a move does not change."""
    letter: Stored
    check_ms: ElapsedMs
    """The time of its timer, at which it is deleted unless it is still needed."""
    copy: Stored | None = None
    """The message that a redrive has made of the dead letter."""
    is_lease_expired: bool = False
    """Whether its last worker did not settle it in time."""


class LevelStart(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a consumer has skipped in one level, by its start and its seeks."""

    partition: int
    level: int
    skipped: tuple[tuple[int, int], ...] = ()
    """Each is a first offset and an end, in ascending order. The last end is where the consumer last started."""
    received_to: int = 0
    """Before a seek, it may have received the messages below this offset."""


class StartRow(Row, frozen=True):
    """Where a consumer started or was moved to (machine/delivery/starts.py)."""

    levels: tuple[LevelStart, ...]
    """A level in which it has always started at offset 0 is left out."""
