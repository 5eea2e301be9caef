"""Requests and responses about dead letters."""

from collections.abc import Callable, Mapping, Sequence

import msgspec

from falconq_cluster.server.machine.views.job_lists import JobFilter


class DeadLettersRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request for one page of a topic's dead letters."""

    topic: str
    after: tuple[int, int]
    """The (offset, partition) of the last message on the previous page, or (0, -1) for the first page."""
    limit: int
    is_in_queue: bool = False
    """Whether `after` is a position in the SQS dead-letter queue, which is listed after the dead-letter topic."""
    may_read: Callable[[str], bool] | None = None
    """Tells whether the caller may consume a topic. It is None if the caller may consume all.

    Other topics may share the dead-letter topic or the SQS dead-letter queue. Their dead letters are hidden from a
    caller that may consume only `topic`.
    """
    wanted: JobFilter = JobFilter()
    consumer: str | None = None
    origin: str | None = None
    """If given, only the dead letters of this consumer, and only those that came from this topic, are listed."""
    end: int | None = None
    """Where the list ends, as `broker/listings.py` describes it."""

    @property
    def is_filtered(self) -> bool:
        return (self.wanted, self.consumer, self.origin, self.may_read) != (JobFilter(), None, None, None)


class RedriveRequest(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A request to move dead letters back to their topic."""

    topic: str
    count_max: int | None
    """None moves all dead letters, and 0 stops a redrive in progress."""
    rate: int
    """The maximum number of messages per second, or 0 for no limit."""
    is_to_failed: bool = False
    """Whether each dead letter goes only to the consumer that failed to process it."""
    deadline_ms: int


class RunningRedrive(msgspec.Struct, frozen=True, gc=False):
    """A redrive that has not ended. Its `rate` is per second, and 0 means no limit."""

    left_count: int
    rate: int


class RedriveForecast(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """What was known just before a redrive began."""

    withheld: Mapping[str, int]
    """The number of its dead letters whose jobs will not run, by the reason."""
    is_exact: bool
    """Whether all its dead letters were examined."""
    replaced: RunningRedrive | None
    """The earlier redrive, which it has ended."""


class RedriveInfo(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The result of starting a redrive."""

    topic: str
    dead_letter_topic: str
    count: int
    forecast: RedriveForecast
    index: int
    dead_letter_queue: str | None = None
    """The topic of the SQS dead-letter queue, if there is one. `count` does not include that queue's messages."""


class DeadLetter(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A message in a dead-letter topic. If it was published there directly, the fields about its origin are None."""

    id: str
    message: bytes
    priority: str
    partition_key: str | None
    headers: bytes | None
    """The headers that the message had in its original topic."""
    died_ms: int
    reason: str | None
    consumer: str | None
    delivery_count: int | None
    topic: str | None
    partition: int | None
    offset: int | None
    job_id: str
    original_id: str | None
    error: str | None = None
    """The last error that a worker gave with a nack."""
    is_in_queue: bool = False
    """Whether it lies in the SQS dead-letter queue."""


class DeadLetterPage(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """One page of dead letters, oldest first."""

    topic: str
    dead_letter_topic: str
    letters: Sequence[DeadLetter]
    following: tuple[int, int] | None
    """The `after` of the next page, or None on the last page."""
    index: int
    """Log index of the state shown."""
    follows_in_queue: bool = False
    """The `is_in_queue` of the next page."""
    dead_letter_queue: str | None = None
    redrive_failure: str | None = None
    """Why the latest redrive from the SQS dead-letter queue (a move task, in SQS terms) has stopped early."""
    scanned_count: int = 0
    redrive: RunningRedrive | None = None

    def holder_of(self, letter: DeadLetter) -> str:
        return (letter.is_in_queue and self.dead_letter_queue) or self.dead_letter_topic
