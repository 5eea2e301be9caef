"""The messages that a pull, a consume, a peek, a replay or an event stream returns."""

from collections.abc import Sequence

import msgspec

from falconq_cluster.server.machine.format.consumer_rows import Crashes
from falconq_cluster.server.machine.views.history import Missing
from falconq_cluster.server.machine.views.reading import RecordSlice

REASONS = EMPTY, PAUSED, IN_FLIGHT_FULL, RATE_LIMITED = "empty", "paused", "in_flight_full", "rate_limited"
"""Why a consumer got nothing."""


def lease_id(partition: int, offset: int, nonce: bytes) -> str:
    """Returns the id that settles the message at this position while its lease lasts."""
    return f"{partition}.{offset}.{nonce.hex()}"


class Message(msgspec.Struct, frozen=True, gc=False):
    """One message of `Deliveries`, unpacked."""

    id: str
    message: bytes
    """JSON text, as published. A binary message is a string in base64."""
    priority: str
    """Name of the level."""
    offset: int
    partition: int
    timestamp_ms: int
    headers: bytes | None
    """A JSON object, as published."""
    partition_key: str | None
    delivery_count: int
    lease_id: str | None = None
    expires_ms: int = 0
    """Log time at which the lease expires."""
    progress: bytes = b""
    """What an earlier try has reported, as JSON."""


class DeliveredSlice(msgspec.Struct, frozen=True, gc=False):
    """Consecutive stored messages, and what their deliveries have in common."""

    stored: RecordSlice
    priority: str
    """Name of the level."""
    delivery_count: int = 0
    """0 if the messages were only read."""
    nonce: bytes = b""
    expires_ms: int = 0
    """Log time at which the leases expire, or 0 without leases."""
    first_ms: int = 0
    """In an SQS queue, the log time of the first delivery."""
    keeps_outcome: bool = False
    """Whether the publisher has asked the cluster to keep these jobs' outcomes. Only a pull or a stream sets this."""
    progress: bytes = b""
    """The last progress of an earlier delivery, as JSON."""
    crashes: Crashes | None = None
    """The worker crashes during earlier deliveries of the job.

    This is set only for a worker that runs a job alone when the job is suspected of causing crashes.
    """
    is_last_try: bool = False
    """Whether a failure of these deliveries makes dead letters of the messages."""


class Deliveries(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The result of a pull, consume, peek or replay, or one part of an event stream.

    The messages stay packed as they are stored, so that a response is built without an object for each of them.
    """

    topic: str
    consumer: str | None = None
    """None for a peek or replay."""
    slices: Sequence[DeliveredSlice] = ()
    index: int
    """Log index of the state that the result shows."""
    reason: str | None = None
    """Why a consumer got no messages. It is one of `REASONS`."""
    lease_ids: Sequence[str] = ()
    """A few lease ids, each for a range of offsets, that together cover all leases of this result."""
    ordering: str | None = None
    """This is `key` or `partition` if an ordered consumer has leased the messages."""
    stream: bytes = b""
    """Names the event stream. A client resumes from this name and the number of a delivery."""
    first_number: int = 0
    """In an event stream, the number of the first delivery. The others follow it."""
    partition: int | None = None
    """The partition of a consume, peek or replay that reads only one.

    If this is None, the offsets and `cursor` below are None too.
    """
    start_offset: int | None = None
    """For a consume, the lowest offset that was undelivered before it. For a peek, the offset at which it began."""
    next_offset: int | None = None
    """For a consume, the lowest offset that is still undelivered. For a peek or replay, where the next page starts."""
    has_more: bool = False
    """Whether a peek or replay has a next page."""
    missing: Sequence[Missing] = ()
    """For a peek from an offset or a time, the partitions that no longer have all messages from there on."""
    cursor: dict[str, int] | None = None
    """For a consume, the offset after the last delivered message of each level."""
    pending: dict[str, int] | None = None
    """For a consume, the number of undelivered messages of each level."""

    @property
    def count(self) -> int:
        return sum(each.stored.count for each in self.slices)

    @property
    def messages(self) -> list[Message]:
        """Unpacks the messages, which is slow. Raises: RecordError."""
        return [
            Message(
                message.id,
                message.message,
                each.priority,
                message.offset,
                message.partition,
                message.timestamp_ms,
                message.headers,
                message.key,
                each.delivery_count,
                lease_id(message.partition, message.offset, each.nonce) if each.expires_ms else None,
                each.expires_ms,
                each.progress,
            )
            for each in self.slices
            for message in each.stored.messages()
        ]
