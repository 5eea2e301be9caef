"""The stored rows of consumers: their positions, leases, retries and keys. rows.py has the rules for all rows."""

import struct
from typing import Annotated, ClassVar

import msgspec
from msgspec.structs import replace

from falconq_cluster.server.machine.commands.consumers import ConsumerConfig, Ordering
from falconq_cluster.server.machine.commands.deliver import Range
from falconq_cluster.server.machine.format.rows import Row
from falconq_cluster.server.machine.later_settings import CONSUMER_DEFAULTS, LaterConsumerSettings
from falconq_cluster.server.machine.stored_settings import NO_RATE, Rate
from falconq_cluster.server.machine.times import DurationMs, ElapsedMs, ElapsedMsOrZero, LogTimeMs, TimeKind

DueRetry = tuple[ElapsedMs, int, int]
"""(time from which it is ready, partition, offset) of a stored retry."""
ExpiringRetry = tuple[LogTimeMs, int, int]
"""(time at which it expires, partition, offset) of a stored retry."""
Timer = tuple[ElapsedMs, bytes]
"""(time at which it is due, hash of a partition key) of a timer that ends a key's throttling or deletes its usage."""


RUN = struct.Struct("<HQQIQIQQ")
"""The format of a *run*, which stands for successive messages in the queue of one partition key.

The fields are the partition, the first offset, the number of earlier messages in the level, and the count. Their record
batch's base offset, average record size, log time and expiry follow.
"""


class KeyQueue(msgspec.Struct, array_like=True, gc=False):
    """The waiting messages of one key in one level (machine/delivery/key_queues.py)."""

    level: int
    count: int
    head: bytes
    """The positions of the first messages, as packed `RUN`s. It is empty only while `count` is 0."""
    tail: bytes = b""
    """The positions of the last messages. Those between `head` and `tail` are in rows of their own, called pages."""
    first_page: int = 0
    end_page: int = 0
    next_key: bytes = b""
    """The hash of the key whose turn follows in this level. It is empty while this queue may not take turns."""


def shifted_retry_runs(runs: bytes, by_ms: int) -> bytes:
    """Adds `by_ms` to the time of each packed `RUN` from a key's queue of retries.

    In such a queue, the field for the log time holds the elapsed time at which the retry became ready.
    """
    return b"".join(RUN.pack(*rest, at_ms + by_ms, expiry) for *rest, at_ms, expiry in RUN.iter_unpack(runs))


def _shifted_retries(queue: KeyQueue, by_ms: int) -> KeyQueue:
    return replace(queue, head=shifted_retry_runs(queue.head, by_ms), tail=shifted_retry_runs(queue.tail, by_ms))


class KeyRow(Row, frozen=True):
    """The queues of one key, the least urgent first; from cluster version 8 on."""

    written_count: ClassVar[int] = 1
    queues: list[KeyQueue]
    retries: list[Annotated[KeyQueue, TimeKind("runs with elapsed times", _shifted_retries)]] = []  # noqa: RUF012
    """The key's due retries, by priority. Each shares its turns with the item of `queues` that has the same priority.

    That item always exists.
    """
    retried_levels: int = 0
    """Bit n is set if the key's last turn in level n went to a retry, so that a new message goes next."""
    is_throttled: bool = False
    """Whether the key has used up its delivery rate, and takes no turns until a timer ends the throttling."""


class Ring(msgspec.Struct, array_like=True, gc=False):
    """The keys that take turns in one level. The queue of the last one names the first as its next."""

    count: int = 0
    first: bytes = b""
    last: bytes = b""


class KeyIndex(msgspec.Struct, array_like=True):
    """What a consumer keeps in memory of its key queues, which list the waiting messages of each partition key."""

    number: int = 0
    """The number under which the queues' rows are stored.

    It is 0 if the consumer has no queues. Messages ahead of its cursors may still be marked as delivered then.
    """
    ordering: Ordering = Ordering.NONE
    in_flight_max: int = 0
    """The consumer's ordering and the topic's limit for each key, for which the queues were built."""
    count: int = 0
    """The number of messages in all queues, including those that are gone and will be skipped."""
    rings: list[Ring] = []
    """For each priority level, the keys that take turns. A level that is missing has none."""


class RetrySummary(msgspec.Struct, array_like=True, gc=False):
    """What a consumer keeps in memory of its stored retries of one priority (machine/delivery/retries.py)."""

    count: int = 0
    first: DueRetry | None = None
    """No retry comes before this one in the order of `keys.RETRY_DUE`. It is None if that table has none."""
    sorted_to: DueRetry | None = None
    """The retries up to this one have been sorted into the queues of their partition keys, except those in `late`."""
    unsorted: DueRetry | None = None
    """Sorting into the keys' queues goes on here, since no retry lies between `sorted_to` and this position.

    It is None if there is no retry after `sorted_to`.
    """
    late: tuple[DueRetry, ...] = ()
    queued_count: int = 0
    """The number of retries in the keys' queues, including those that are gone and will be skipped."""


class RetryTallyRow(Row, frozen=True):
    """Counts the messages of one partition key that wait for a retry in the store, if the key is ordered or limited."""

    count: int
    positions: tuple[tuple[int, int], ...] = ()
    """(partition, offset) of each, in order, if the key is ordered."""


class LastError(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An error that workers gave with a nack or a rejection."""

    text: str
    at_ms: LogTimeMs
    """The log time at which it was last given."""
    count: int
    """How often workers gave it since it entered the list of last errors."""


class ErrorsRow(Row, frozen=True):
    """A consumer's last errors, the newest first (machine/delivery/failures.py)."""

    written_count: ClassVar[int] = 1
    errors: tuple[LastError, ...]
    positions: tuple[tuple[int, int] | None, ...] = ()
    """For each error, the partition and offset of the message that had it last. It is empty before version 10."""


class UsageRow(Row, frozen=True):
    """How much of a delivery rate is used up and has not drained yet (machine/delivery/rates.py)."""

    at_ms: ElapsedMsOrZero = 0
    """The elapsed time of the last delivery."""
    amount: int = 0
    """The usage at that time, in millionths of a message."""


class Pause(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A pause of a consumer or of one key. Nothing is delivered for it before `until_ms`."""

    until_ms: ElapsedMs
    reason: str = ""
    key: str = ""
    """The paused key, if the pause is of one. It is kept here because the key of its row has only a hash."""


class KeyUsageRow(UsageRow, frozen=True):
    """The usage of one key."""

    written_count: ClassVar[int] = 2
    pause: Pause | None = None


class DeliveryLimits(msgspec.Struct, array_like=True, gc=False):
    """What a consumer keeps in memory of its delivery rates."""

    total: Rate = NO_RATE
    per_key: Rate = NO_RATE
    usage: UsageRow = UsageRow()
    """The usage of the total rate. The usage of each key is in the store."""
    next_unthrottle: Timer | None = None
    first_usage: Timer | None = None
    """The earliest timer that ends a key's throttling, and the earliest that deletes a key's usage.

    Each may be None.
    """


class ConsumerRow(Row, frozen=False):  # type: ignore[misc]
    """The stored fields of a consumer. `ConsumerState` inherits them, so they are not frozen."""

    written_count: ClassVar[int] = 11
    number: int
    created_ms: LogTimeMs
    last_partition: int
    """The partition served last; ties go to the one after it (P16). -1 if none was served."""
    served: tuple[int, ...] = ()
    """For each priority level, the messages delivered in the current round of weighted scheduling. Missing means 0."""
    turns: tuple[int, ...] = ()
    """By level, the partition that weighted scheduling served last. Missing levels: none."""
    config: ConsumerConfig = ConsumerConfig()
    is_paused: bool = False
    """Nothing is delivered to it."""
    used_ms: ElapsedMsOrZero = 0
    """Elapsed time of its last use, to the minute."""
    delivery_number: int = 0
    """Number of the last delivery to an event stream."""
    stream: bytes = b""
    """Nonce of the last exclusive event stream."""
    returned_levels: int = 0
    """Bit n is set if level n last delivered a retry, so that a new message goes next.

    For the consumer of an SQS FIFO queue it is the reverse: the bit is set if a new message group went ahead of a
    retry, so that the retry goes next.
    """
    messages_per_key: int = 1
    """The most messages of one ordering key that a pull takes."""
    key_index: KeyIndex | None = None
    retries: tuple[RetrySummary, ...] = ()
    """For each priority, a summary of the messages that wait for a retry in the store. It is empty if none does."""
    failed_count: int = 0
    """Deliveries that ended in a nack, a rejection or an expired lease."""
    open_turns: tuple[tuple[int, int], ...] = ()
    """Each (level, count) says how many messages are left of a key's turn that the end of a large pull cut short."""
    rates: DeliveryLimits | None = None
    first_expiry: ExpiringRetry | None = None
    """None of the retries that wait in the store expires before this one. It is None if none has a time to live."""
    replays_below: int = 0
    """A message below this offset may have died before the consumer's start or last seek (delivery/replays.py)."""
    later: LaterConsumerSettings = LaterConsumerSettings()
    """The settings from after cluster version 1 that have no field above, and differ from their defaults."""
    resumed_ms: ElapsedMsOrZero = 0
    """When the consumer was created, or used again after a long idle time.

    It is set only if the topic has `retention.acked` at that time.
    """
    solved_crash: int = 0
    """Identifies the last crash of a worker whose cause is known, by its `Crashes.reported_in`.

    One of that crash's jobs has crashed again while it ran alone, so the others are no longer suspected.
    """
    pause: Pause | None = None
    """The pause of the whole consumer, which may be over.

    While this or `keys_paused_ms` is set, `rates` is not None, even if the consumer has no rate limit.
    """
    keys_paused_ms: ElapsedMsOrZero = 0
    """All pauses of single keys are over by this time. It is 0 once no key's row has a pause."""
    has_taken_in_turn: bool = False
    """Whether the queues of its partition keys may still list messages that were cancelled for this consumer."""
    expires_by_choice: bool = False
    """Whether it was given an expiry in cluster version 14 or later, so that a week is not the old default."""
    counts_running: bool = False
    """Whether the limit of an unordered key leaves out its retries, as it does from cluster version 14 on.

    It is set once a key has a limit.
    """

    @property
    def batch_size(self) -> int:
        return self.later.batch_size or 1

    @property
    def later_settings(self) -> LaterConsumerSettings:
        """All settings that were introduced after cluster version 1, with defaults for those that are not set."""
        rates = self.rates or DeliveryLimits()
        own = LaterConsumerSettings(self.messages_per_key, rates.total, rates.per_key)
        return CONSUMER_DEFAULTS.updated(self.later).updated(own)

    def store_later(self, settings: LaterConsumerSettings) -> None:
        """Stores all settings from after cluster version 1 except the rates, which `set_rates` stores."""
        rest = replace(settings, rate=None, key_rate=None).without_defaults().named
        self.messages_per_key = rest.pop("messages_per_key", 1)
        self.later = LaterConsumerSettings(**rest)


class CursorPosition(Row, frozen=True):
    """A consumer's position in one level of a partition."""

    batch_offset: int
    """Base offset of the record batch in which `next_offset` lies; equal to it between two batches."""
    next_offset: int
    """The messages of this level before it are delivered, those from it on are not."""
    delivered_count: int
    """Counted from the level's first message; includes messages trimmed before they were delivered."""
    lost_count: int = 0
    """Messages that were trimmed before they were delivered or settled."""


class KeyPosition(Row, frozen=True):
    """The further fields of a `state.Cursor`, which are stored only once partition keys take turns."""

    taken_count: int
    is_behind: bool
    indexed: CursorPosition | None


class CursorRow(Row, frozen=True):
    """A consumer's cursors in one partition, one per level. Missing cursors are at 0 (P16)."""

    written_count: ClassVar[int] = 1
    levels: list[CursorPosition]
    by_key: tuple[KeyPosition, ...] = ()
    retries: tuple[tuple[int, int], ...] = ()
    """By level, `retry_count` and `retry_from` of `state.Cursor`."""
    gaps_ahead: tuple[int, ...] = ()
    """By level, `gaps_ahead` of `state.Cursor`. It is empty if all are 0."""
    retries_passed_to: tuple[int, ...] = ()
    """By level, `retries_passed_to` of `state.Cursor`. It is empty if all are 0."""


class AttemptRow(Row, frozen=True):
    """The result of a pull, returned again if the pull is repeated."""

    written_count: ClassVar[int] = 6
    attempt: str
    until_ms: ElapsedMs
    """Elapsed time at which it expires."""
    ranges: list[Range]
    start_offsets: list[tuple[int, int]]
    """(partition, lowest offset that had not been delivered), in the order of service."""
    worker: str = ""
    """The worker that made the attempt; empty if it named none."""
    counts: list[tuple[int, int]] = []  # noqa: RUF012 - msgspec copies the default.
    """For each range, the `delivery_count` and `acquired_count` of `commands.LeasedRange`.

    It is empty if all are first deliveries.
    """
    leased_until_ms: ElapsedMsOrZero = 0
    """The elapsed time at which the pull's leases end, or 0 if it took none."""


class Crashes(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a message's deliveries say about whether it ends its worker's process (machine/delivery/crashes.py)."""

    lost_count: int = 0
    """The leases that expired while other jobs may have run beside it. They are among its failed deliveries."""
    count: int = 0
    """How often its process ended while it ran alone."""
    is_suspect: bool = False
    """Whether it must run alone."""
    is_alone: bool = False
    """Whether it runs alone under its present lease."""
    is_last_try: bool = False
    """Whether a nack of its present lease makes it dead.

    If this is set, `InFlightRow.is_last` only says whether an expiry of the lease does so too.
    """
    reported_in: int = 0
    """Identifies the job's first crash by the `id_index` of the log entry in which a supervisor reported it.

    All jobs that ran in the crashed process have the same value. It becomes -1 after a further crash, or once the job
    is no longer suspected.
    """
    postponed_count: int = 0
    """How often it was postponed while it was suspected of a crash."""


class InFlightRow(Row, frozen=True):
    """A message in flight: leased and not settled, waiting for redelivery, or blocked by its ordering key."""

    written_count: ClassVar[int] = 16
    level: int
    """The level in which it is stored."""
    batch_offset: int
    size_bytes: int
    """The batch's average record size, as counted against a pull's `bytes_max`."""
    priority: int
    """The priority level with which it is redelivered. A nack can make this differ from `level`."""
    failed_count: int
    """Deliveries that ended in a nack or an expired lease."""
    acquired_count: int
    nonce: bytes
    """Nonce of the pull that delivered it. It stays after the lease expires; empty after a nack or a release."""
    until_ms: ElapsedMsOrZero
    """Elapsed time at which the lease ends; without a nonce, at which it may be redelivered."""
    backoff_ms: DurationMs
    """Delay between the end of the lease and redelivery."""
    is_last: bool = False
    """This is the last delivery: if it fails, the message is dead."""
    reason: str = ""
    """Why it is dead; empty if it is not."""
    number: int = 0
    """Number of its delivery to an event stream; 0 without one, and after a release or nack."""
    order_key: bytes = b""
    """Messages with the same ordering key are delivered one at a time. It is empty if the message has none.

    From cluster version 8 on, the key's hash is followed by the message's rank among those of its key
    (machine/state/key_holders.py).
    """
    is_blocked: bool = False
    """It was never delivered: another message of its ordering key goes first."""
    expires_ms: LogTimeMs = 0
    """Log time from which it is no longer redelivered; 0 for never."""
    stream_before: tuple[bytes, int] | None = None
    """The message's delivery to an event stream that another has since replaced, or None without one.

    It has the first bytes of that stream's nonce, and the number of the delivery.
    """
    received: tuple[LogTimeMs, ElapsedMs] | None = None
    """The log time and the elapsed time of its latest delivery.

    In an SQS queue, and before cluster version 12, the log time is that of the first delivery instead. Before version
    10, this field is set only in SQS queues.
    """
    key_hash: bytes = b""
    """The hash of its partition key, once it was retried in that key's turn. It is empty if `order_key` has it."""
    is_postponed: bool = False
    """A worker has put it off without a failure."""
    error: str = ""
    """The last error that a nack has given."""
    is_released: bool = False
    """A worker has given it back untouched, so it goes first, whatever happened to earlier deliveries."""
    traceback: str = ""
    """The end of the traceback of the last failure."""
    has_progress: bool = False
    """Whether its progress is stored in `keys.PROGRESS`. The progress itself is not kept in memory."""
    is_cancelled: bool = False
    """Whether the job was cancelled while it ran. Unless it is acknowledged, it then ends without a dead letter.

    `is_last` is set together with this.
    """
    crashes: Crashes | None = None
    postponed_for: str = ""
    """The reason of its last postponement."""
    successor: str = ""
    """The id of the newer unique job for which it was cancelled."""

    @property
    def first_ms(self) -> int:
        return 0 if self.received is None else self.received[0]

    @property
    def try_count(self) -> int:
        """The deliveries that have failed, and the present one. Released and postponed ones don't count."""
        return self.failed_count + (1 if self.nonce else 0)


class LeaseRunRow(Row, frozen=True):
    """Messages in flight that share one row; from cluster version 4 on."""

    lease: InFlightRow
    members: bytes
    """A little-endian bitmap. Bit i is set if the run has the message at the offset in the row's key plus i."""
