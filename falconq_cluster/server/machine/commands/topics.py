"""Operations on topics and on what they retain, and their results."""

from typing import ClassVar

import msgspec

from falconq_cluster.server.machine.commands.base import Operation, TopicRequest
from falconq_cluster.server.machine.later_settings import LATER_TOPIC_DEFAULTS, LaterTopicSettings
from falconq_cluster.server.machine.stored_settings import Quotas, TopicConfig, TopicSettings
from falconq_cluster.server.machine.versions import (
    DEFAULT_PRIORITY_VERSION,
    ERASURE_GAPS_VERSION,
    KEPT_MESSAGES_VERSION,
    KEY_QUEUES_VERSION,
    LASTING_KEYS_VERSION,
    LATER_SETTINGS_VERSION,
    LEFT_BEHIND_VERSION,
    OUTCOME_ROOM_VERSION,
    OVERFLOW_VERSION,
    PURGE_DELAYED_VERSION,
    SETTLED_GAPS_VERSION,
)

ANY_VERSION, EXISTING_VERSION, MISSING_VERSION = 0, -1, -2
"""Special values of `if_version`: there is no condition, the topic must exist, or it must be missing."""


class SetTopic(TopicRequest, frozen=True, tag=10):
    """Create a topic, or change the settings of one."""

    keys_max: ClassVar[int] = 3
    """It writes the topic's row, the row that records added partitions, and the dead-letter topic's row."""
    travels_alone: ClassVar[bool] = True
    if_version: int
    """The version that the topic must have, or `ANY_VERSION`, `EXISTING_VERSION` or `MISSING_VERSION`.

    A mismatch is refused as `precondition_failed`.
    """
    is_change: bool
    """Whether the topic must exist already."""
    given: TopicSettings
    """Other settings keep their values, or take their defaults in a new topic."""

    @property
    def creates_topic(self) -> bool:
        return not self.is_change

    @property
    def linked_topic(self) -> str:
        return self.given.dead_letter_topic or ""

    def later_settings(self) -> LaterTopicSettings:
        """Returns the settings from after cluster version 1 that this operation sets.

        The subclasses before `ConfigureTopic` have them as fields with the same names.
        """
        fields = msgspec.structs.asdict(self)
        return LaterTopicSettings(**{name: fields.get(name) for name in LaterTopicSettings.__struct_fields__})

    def size_bytes(self) -> int:
        return len(self.topic) + 160 + _settings_bytes(self.given)


class SetLimitedTopic(SetTopic, frozen=True, kw_only=True, tag=13):
    """A `SetTopic` that also sets the topic's quotas."""

    since: ClassVar[int] = 2
    quotas: Quotas

    @classmethod
    def of(cls, change: SetTopic, quotas: Quotas) -> SetLimitedTopic:
        return cls(**msgspec.structs.asdict(change), quotas=quotas)


class SetFairTopic(SetTopic, frozen=True, kw_only=True, tag=14):
    """A `SetTopic` with the settings that came with cluster version 8. None keeps a setting's value."""

    since: ClassVar[int] = KEY_QUEUES_VERSION
    quotas: Quotas | None = None
    fairness: str | None = None
    in_flight_per_key_max: int | None = None


class SetTopicWithDefault(SetFairTopic, frozen=True, kw_only=True, tag=188):
    """A `SetFairTopic` that also sets the topic's default priority."""

    since: ClassVar[int] = DEFAULT_PRIORITY_VERSION
    default_priority: str

    def size_bytes(self) -> int:
        return super().size_bytes() + len(self.default_priority)


class ConfigureTopic(SetTopic, frozen=True, kw_only=True, tag=189):
    """A `SetTopic` that can carry any setting from after cluster version 1, including future ones.

    It replaces `SetLimitedTopic`, `SetFairTopic` and `SetTopicWithDefault`.
    """

    since: ClassVar[int] = LATER_SETTINGS_VERSION
    later: LaterTopicSettings

    @property
    def needed_version(self) -> int:
        return max(super().needed_version, self.later.since)

    def later_settings(self) -> LaterTopicSettings:
        return self.later

    def size_bytes(self) -> int:
        return super().size_bytes() + len(msgspec.msgpack.encode(self.later))


class DeleteTopic(TopicRequest, frozen=True, tag=11):
    """Delete a topic; its messages are erased later (P12)."""

    keys_max: ClassVar[int] = 3
    """It deletes the topic's row, and writes that of its dead-letter topic, and a `DeletionRow` for the rest."""
    travels_alone: ClassVar[bool] = True
    deletes_topic: ClassVar[bool] = True
    if_version: int

    def size_bytes(self) -> int:
        return len(self.topic) + 160


class DeleteTopicWithLetters(DeleteTopic, frozen=True, tag=208):
    """Delete a topic and its dead-letter topic, unless another topic uses that too."""

    since: ClassVar[int] = LEFT_BEHIND_VERSION
    keys_max: ClassVar[int] = 4
    dead_letter_topic: str
    """The dead-letter topic that the caller was allowed to delete. The topic must still have this one."""

    def size_bytes(self) -> int:
        return 2 * DeleteTopic.size_bytes(self) + len(self.dead_letter_topic)


class EraseDeleted(Operation, frozen=True, tag=12):
    """Erase the next keys of deleted topics and consumers, as many as one log entry may (P12)."""


class TopicSet(msgspec.Struct, frozen=True, tag=True):
    """The topic has the wanted settings."""

    topic: str
    created_ms: int
    version: int
    config: TopicConfig
    is_new: bool
    is_dead_letters: bool = False
    """It is a dead-letter topic."""
    dead_letter_count: int = 0
    """Messages in its dead-letter topic."""
    retained_count: int = 0
    retained_bytes: int = 0
    """Both are totals over all levels and partitions."""
    delayed_count: int = 0
    later: LaterTopicSettings = LATER_TOPIC_DEFAULTS


class RetentionScan(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What can be removed from a topic because its consumers are done with it, as the proposing node has found."""

    topic: str
    number: int
    """The topic's number."""
    index: int
    """`Machine.id_index` when the scan began. The scan has seen every consumer that was created up to that index."""
    acked: list[tuple[int, int, int]]
    """(partition, level, offset before which every consumer has settled everything)."""
    erasable: list[tuple[int, int, int]]
    """Each is a (partition, level, base offset) below which all batches are trimmed and no repeated pull needs any."""
    held: list[tuple[str, int, int]]
    """(consumer, partition, level) with trimmed messages in flight."""

    @property
    def item_count(self) -> int:
        return len(self.acked) + len(self.erasable) + len(self.held)


class ApplyRetention(Operation, frozen=True, tag=40):
    """Remove (trim) the messages that topics need not retain, and erase trimmed ones from the store.

    It does only as much as one log entry may (P12).
    """

    topics: list[str]
    """The topics that may exceed their limits of age or size."""
    scans: tuple[RetentionScan, ...] = ()
    """The scans may be of the topics in `topics` or of others."""


class LevelGaps(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Ranges of trimmed record batches in one level that can be erased, although earlier batches must stay.

    Those earlier batches stay because a repeated pull may still return their messages.
    """

    topic: str
    topic_number: int
    partition: int
    level: int
    gaps: list[tuple[int, int]]
    """Each (start, stop) covers the batches with such base offsets. They are in ascending order."""


class ApplyRetentionWithGaps(ApplyRetention, frozen=True, kw_only=True, tag=49):
    """An `ApplyRetention` that also erases the trimmed record batches which `levels` names."""

    since: ClassVar[int] = ERASURE_GAPS_VERSION
    levels: list[LevelGaps]


class SettledBatches(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The record batches of one level that have messages which all consumers have settled.

    From cluster version 11 on, an expired or cancelled message counts as settled unless a consumer holds it.
    """

    topic: str
    topic_number: int
    index: int
    """`Machine.id_index` when the scan began. The scan has seen every consumer that was created up to that index."""
    partition: int
    level: int
    batches: list[tuple[bytes, bytes]]
    """The key of each batch, in ascending order, with a little-endian bitmap of its settled messages.

    From cluster version 10 on, the list also has gaps (placeholders for removed messages) that can be joined with a
    neighbour. Their bitmaps are empty.
    """


class RemoveSettled(Operation, frozen=True, tag=120):
    """Replace settled messages by gaps, which are empty record batches, as many as one log entry may (P12)."""

    since: ClassVar[int] = SETTLED_GAPS_VERSION
    levels: list[SettledBatches]
    is_last: bool
    """Whether the proposer knows of no further settled messages to remove."""


class FullTopic(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A topic that exceeds its size, with the settled and expired messages that a scan has found."""

    scan: RetentionScan
    """Of the scan's lists, only `acked` is filled."""
    settled: list[SettledBatches]
    version: int
    """This is the version of the topic's settings."""
    appended: tuple[int, int]
    """The number and the size of all messages that the topic had ever received when the scan began.

    If the leader's search for expired messages began earlier, they are from that time.
    """
    unseen: tuple[int, int]
    """The number and size of the messages in levels that the scan had no time to finish. Any of them may be settled."""


class DropOverflow(Operation, frozen=True, tag=130):
    """Remove these topics' settled messages, and then drop further messages until the topics fit their size limits.

    Only the messages that the leader's scan has seen count toward those limits.
    """

    since: ClassVar[int] = OVERFLOW_VERSION
    topics: list[FullTopic]


class NeedRoom(Operation, frozen=True, tag=199):
    """Let the following operation of this command remove the settled messages of these logs, whatever their age."""

    since: ClassVar[int] = KEPT_MESSAGES_VERSION
    topics: list[str]


class ForgetLastingKeys(Operation, frozen=True, tag=206):
    """Forget idempotency keys that have outlasted their topics' usual window, because disks are nearly full."""

    since: ClassVar[int] = LASTING_KEYS_VERSION


class Purge(TopicRequest, frozen=True, tag=41):
    """Trim all messages of a topic; they are erased later (P12)."""

    keys_max: ClassVar[int] = 2
    """This leaves out the row of each partition, because the operation is alone in its command and can afford them."""
    travels_alone: ClassVar[bool] = True

    def size_bytes(self) -> int:
        return len(self.topic) + 160


class DeleteOutcomes(TopicRequest, frozen=True, tag=185):
    """Begin to delete the outcomes of the topic's jobs that have ended. The leader's upkeep does the work (P12)."""

    keys_max: ClassVar[int] = 1
    since: ClassVar[int] = OUTCOME_ROOM_VERSION

    def size_bytes(self) -> int:
        return len(self.topic) + 160


class PurgeWithDelayed(Purge, frozen=True, tag=44):
    """Purge a topic, including its delayed messages."""

    since: ClassVar[int] = PURGE_DELAYED_VERSION


class Purged(msgspec.Struct, frozen=True, tag=True):
    """The topic is empty."""

    count: int
    """Messages removed."""


TopicOperation = (
    SetTopic
    | SetLimitedTopic
    | SetFairTopic
    | SetTopicWithDefault
    | ConfigureTopic
    | DeleteTopic
    | DeleteTopicWithLetters
    | Purge
    | PurgeWithDelayed
    | DeleteOutcomes
)
TopicResult = TopicSet | Purged


def _settings_bytes(given: TopicSettings) -> int:
    scheduler = given.scheduler
    by_level = () if scheduler is None else scheduler.weights + scheduler.overdue_after_ms
    names = (*(given.levels or ()), *(level for level, _ in by_level))
    return sum(len(name) + 8 for name in names) + len(given.dead_letter_topic or "")
