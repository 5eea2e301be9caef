"""A consumer's settings, and the operations on consumers with their results."""

from enum import IntEnum
from typing import ClassVar

import msgspec

from falconq_cluster.server.machine.commands.base import KeysWritten, Operation, TopicRequest
from falconq_cluster.server.machine.commands.deliver import LEASE_BYTES, PAUSE_KEYS, OpenStream, StreamOpened
from falconq_cluster.server.machine.later_settings import LaterConsumerSettings
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.stored_settings import Rate
from falconq_cluster.server.machine.times import DurationMs
from falconq_cluster.server.machine.versions import (
    JOBS_VERSION,
    KEY_QUEUES_VERSION,
    LATER_SETTINGS_VERSION,
    PARTITION_SEEKS_VERSION,
    PAUSES_VERSION,
    RATES_VERSION,
)

_MOVED_MAX = MachineLimits().move_count_max
_PARTITIONS_MAX = MachineLimits().partitions_per_topic_max

NOTHING = -1
"""As the `count_max` of a `Redrive`, this ends the redrive that is in progress."""
EXPIRE_AFTER_MS = 604_800_000
"""Before cluster version 14, a consumer that a pull created expired after a week without use."""


class StartKind(IntEnum):
    """Where a consumer starts."""

    EARLIEST = 0
    LATEST = 1
    """After the last message at the time when the operation is applied."""
    OFFSET = 2
    """At this offset of every partition."""
    TIME = 3
    """At the first message of each partition that was published at this time or later."""


class Start(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Where a consumer starts or continues."""

    kind: StartKind = StartKind.EARLIEST
    value: int = 0
    """The offset, or the time in ms."""


class Ordering(IntEnum):
    """Which messages are delivered strictly one at a time."""

    NONE = 0
    KEY = 1
    """Those with the same key."""
    PARTITION = 2
    """Those of the same partition."""


class ConsumerConfig(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The settings of a consumer. The defaults of the fields are frozen, and a new one gets `CREATED_CONFIG`."""

    start: Start = Start()
    """Used only when the consumer is created."""
    lease_ms: DurationMs = 0
    """0 takes the topic's setting."""
    in_flight_max: int = 0
    """0 takes the topic's setting."""
    expire_after_ms: DurationMs = EXPIRE_AFTER_MS
    """Deleted when unused for this long; 0 keeps it for ever."""
    ordering: Ordering = Ordering.NONE


class ConsumerSettings(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The settings that a request contains: the fields of ConsumerConfig in their order, None for those left out."""

    start: Start | None = None
    lease_ms: int | None = None
    in_flight_max: int | None = None
    expire_after_ms: int | None = None
    ordering: Ordering | None = None


CREATED_CONFIG = ConsumerConfig(expire_after_ms=0)
"""The defaults of a new consumer, which does not expire."""


class SetConsumer(TopicRequest, frozen=True, tag=22):
    """Create a consumer, or change the given settings of one."""

    writes_all_cursors: ClassVar[bool] = True
    consumer: str
    given: ConsumerSettings
    offsets: tuple[int, ...] = ()
    """If the consumer starts at a time, this has its first offset in each partition, as the proposing node found it."""
    is_change: bool = False
    """Whether the consumer must exist already."""

    def later_settings(self) -> LaterConsumerSettings:
        """Returns the settings from after cluster version 1 that this operation sets.

        The subclasses before `ConfigureConsumer` have them as fields with the same names.
        """
        fields = msgspec.structs.asdict(self)
        return LaterConsumerSettings(**{name: fields.get(name) for name in LaterConsumerSettings.__struct_fields__})

    def size_bytes(self) -> int:
        return len(self.topic) + len(self.consumer) + 160 + len(self.offsets) * LEASE_BYTES

    def keys_written(self, partitions: int) -> KeysWritten:
        return _consumer_keys(partitions)


class SetBatchingConsumer(SetConsumer, frozen=True, kw_only=True, tag=46):
    """A `SetConsumer` that also sets how many messages of one ordering key a pull may take."""

    since: ClassVar[int] = KEY_QUEUES_VERSION
    messages_per_key: int

    @classmethod
    def of(cls, change: SetConsumer, messages_per_key: int) -> SetBatchingConsumer:
        return cls(**msgspec.structs.asdict(change), messages_per_key=messages_per_key)


class SetRatedConsumer(SetConsumer, frozen=True, kw_only=True, tag=121):
    """A `SetConsumer` that also sets `messages_per_key` and the delivery rates. None keeps a setting's value."""

    since: ClassVar[int] = RATES_VERSION
    messages_per_key: int | None = None
    rate: Rate | None = None
    key_rate: Rate | None = None


class ConfigureConsumer(SetConsumer, frozen=True, kw_only=True, tag=190):
    """A `SetConsumer` that can carry any setting from after cluster version 1, including future ones.

    It replaces `SetBatchingConsumer` and `SetRatedConsumer`.
    """

    since: ClassVar[int] = LATER_SETTINGS_VERSION
    later: LaterConsumerSettings

    @property
    def needed_version(self) -> int:
        return max(super().needed_version, self.later.since)

    def later_settings(self) -> LaterConsumerSettings:
        return self.later


class DeleteConsumer(TopicRequest, frozen=True, tag=23):
    """Delete a consumer; its leases and cursors are erased later (P12)."""

    consumer: str

    def size_bytes(self) -> int:
        return len(self.topic) + len(self.consumer) + 160

    def keys_written(self, partitions: int) -> KeysWritten:
        return _consumer_keys(partitions)


class Seek(TopicRequest, frozen=True, tag=24):
    """Move a consumer's cursors. All its leases end."""

    writes_all_cursors: ClassVar[bool] = True
    consumer: str
    to: Start
    offsets: tuple[int, ...] = ()
    """For a seek to a time, this has the new offset in each partition, as the proposing node found it."""

    def size_bytes(self) -> int:
        return len(self.topic) + len(self.consumer) + 160 + len(self.offsets) * LEASE_BYTES

    def keys_written(self, partitions: int) -> KeysWritten:
        return _consumer_keys(partitions)


STAYS = -1


class SeekPartitions(Seek, frozen=True, tag=209):
    """A `Seek` to the offset that `offsets` has for each partition. Its `to` is not used.

    A partition whose offset is missing or `STAYS` continues at the oldest unfinished message of each level.
    """

    since: ClassVar[int] = PARTITION_SEEKS_VERSION


PAUSE_REASON_CHARS_MAX = 200


class PauseConsumer(TopicRequest, frozen=True, tag=25):
    """Stop deliveries to a consumer, or resume them. Leases can be settled meanwhile."""

    consumer: str
    is_paused: bool

    def size_bytes(self) -> int:
        return len(self.topic) + len(self.consumer) + 160

    def keys_written(self, partitions: int) -> KeysWritten:
        return _consumer_keys(partitions)


class PauseFor(TopicRequest, frozen=True, tag=198):
    """Pause a consumer or one of its keys for a time, or end such a pause."""

    since: ClassVar[int] = PAUSES_VERSION
    consumer: str
    key: str | None
    duration_ms: int
    """With 0, the pause ends now. Otherwise an existing pause that ends later is kept."""
    reason: str = ""

    def size_bytes(self) -> int:
        return len(self.topic) + len(self.consumer) + 4 * (len(self.key or "") + len(self.reason)) + 160

    def keys_written(self, partitions: int) -> KeysWritten:
        return KeysWritten(_consumer_keys(partitions).own + PAUSE_KEYS)


class Redrive(TopicRequest, frozen=True, tag=26):
    """Move dead letters of a topic back, in as many commands as it takes (P12)."""

    keys_max: ClassVar[int] = 2 * _MOVED_MAX + _PARTITIONS_MAX + 1
    """It writes a record batch and a partition's row for each message, the dead letters' partitions, and the topic."""
    adds_messages: ClassVar[bool] = True
    count_max: int
    """The most dead letters to move. 0 moves all that exist now, and `NOTHING` ends the redrive that is in progress."""
    rate: int = 0
    """Messages a second at most; 0 for no limit."""

    def size_bytes(self) -> int:
        return len(self.topic) + 64


class RedriveToFailed(Redrive, frozen=True, tag=158):
    """A `Redrive` that gives each dead letter only to the consumer that failed. If that is gone, the letter stays."""

    since: ClassVar[int] = JOBS_VERSION


class Expire(Operation, frozen=True, tag=27):
    """Do the upkeep that is due for these consumers, such as making dead letters, and continue these redrives.

    It does only as much as one log entry may (P12).
    """

    consumers: list[tuple[str, str]]
    """(topic, consumer)."""
    redrives: list[str]
    """The dead-letter topics whose redrives are to be continued."""


def with_consumer_settings(config: ConsumerConfig, given: ConsumerSettings) -> ConsumerConfig:
    """The configuration, updated with the settings of a request."""
    values = {name: value for name, value in msgspec.structs.asdict(given).items() if value is not None}
    return msgspec.structs.replace(config, **values)


ConsumerOperation = (
    SetConsumer
    | SetBatchingConsumer
    | SetRatedConsumer
    | ConfigureConsumer
    | DeleteConsumer
    | Seek
    | SeekPartitions
    | PauseConsumer
    | PauseFor
)
QueueOperation = OpenStream | Redrive | RedriveToFailed


def _consumer_keys(partitions: int) -> KeysWritten:
    """Counts the keys of the consumer, its deletion, the deletion of its key queues, its start, and its cursors."""
    return KeysWritten(4 + partitions)


class ConsumerSet(msgspec.Struct, frozen=True, tag=True):
    """The consumer has the wanted settings."""

    topic: str
    consumer: str
    is_new: bool


class Redriven(msgspec.Struct, frozen=True, tag=True):
    """A redrive of `count` dead letters has begun. This log entry moves some of them, and later entries the rest."""

    topic: str
    dead_letter_topic: str
    count: int


ConsumerResult = ConsumerSet | StreamOpened | Redriven
