"""Topic settings: the stored configuration, and the partial settings of a request.

`TopicConfig` and `TopicSettings` have the same fields in the same order. In a request, None means "not set". Both are
encoded as arrays, inside every topic row and every `SetTopic` operation, so they and the structs in them are frozen:
even a new field with a default changes the bytes that old cluster versions write, and replicas would diverge during a
rolling upgrade.

New settings go into `later_settings.py`.
"""

import msgspec

from falconq_cluster.server.machine.times import DurationMs

STRICT, WEIGHTED, AGED = "strict", "weighted", "aged"
LEASE_MS_MIN = 100
LEASE_MS_MAX = 43_200_000
IN_FLIGHT_MAX = 50_000
MESSAGES_PER_KEY_MAX = 400
"""The highest value of `messagesPerKey`. It equals the number of messages that one pull may lease."""
KEEP_MS_MAX = 366 * 86_400_000
"""The longest time for which an outcome is kept."""
RETURN_MS_MAX_BEFORE_V14 = 604_800_000
"""Before cluster version 14, a redelivery or a pause was at most a week ahead."""
DEDUPE_WINDOW_MS = 300_000
"""The default time for which a repeated publish is recognized as a duplicate.

It is part of the published API, and it also applies to old stored rows that name no time of their own.
"""
FACTOR_ONE = 1000
"""Factors are in thousandths: the machine uses no fractions."""
_RETRY_STEPS_MAX = 100
_SPREAD = 5
"""Retry delays are spread by up to a fifth in both directions."""
_HASH_FACTOR = 0x9E3779B97F4A7C15
"""2**64 divided by the golden ratio: neighbouring numbers land far apart (Knuth, volume 3, section 6.4)."""
_MASK_64 = 2**64 - 1
_NAME_CHARS_MAX = 200
DEAD_SUFFIX = ".dead"
"""Names with this ending are reserved for dead-letter topics."""
RETENTION_DEFAULT_MS = 14 * 86_400_000
"""The age limit of a new topic. Older cluster versions have the same one, so it is frozen."""
DROP_OLDEST, REJECT, DROP_LOWEST = "drop-oldest", "reject", "drop-lowest"
OVERFLOWS = (DROP_OLDEST, REJECT, DROP_LOWEST)
"""What happens when a topic is full."""
UNFAIR, BY_KEY = "none", "key"
FAIRNESS_POLICIES = (UNFAIR, BY_KEY)
EARLIEST, LATEST = "earliest", "latest"
CONSUMER_STARTS = (EARLIEST, LATEST)
"""The possible start positions of a consumer that is created by its first pull."""


class Scheduler(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How a pull chooses the priority level to deliver from next."""

    policy: str = STRICT
    weights: tuple[tuple[str, int], ...] = ()
    """(level, share), sorted by name; a missing level has the share 1."""
    overdue_after_ms: tuple[tuple[str, DurationMs], ...] = ()
    """(level, limit), sorted by name: how long a message may wait before it goes ahead of more urgent ones. A missing
    level has no limit."""


class Retry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Default delay between a failed delivery and the next one."""

    min_ms: DurationMs = 1_000
    """After the first failed delivery."""
    max_ms: DurationMs = 300_000
    factor: int = 2 * FACTOR_ONE
    """Ratio of each delay to the one before, in thousandths."""

    def wait_ms(self, failed_count: int, partition: int, offset: int) -> int:
        """The delay of this message after this number of failed deliveries, which is at least 1.

        Delays are spread, so that messages that failed together do not return together. Every node computes the same.
        """
        return self.wait_within(self.range_ms(failed_count), failed_count, partition, offset)

    @staticmethod
    def wait_within(range_ms: tuple[int, int], failed_count: int, partition: int, offset: int) -> int:
        """Returns the same delay as `wait_ms`, for a caller that already has the result of `range_ms`."""
        least_ms, most_ms = range_ms
        seed = offset ^ partition << 40 ^ failed_count << 52
        return least_ms + ((seed * _HASH_FACTOR & _MASK_64) * (most_ms - least_ms + 1) >> 64)

    def range_ms(self, failed_count: int) -> tuple[int, int]:
        """The shortest and the longest delay after this number of failed deliveries, between `min_ms` and `max_ms`."""
        wait_ms = self._step_ms(failed_count)
        spread_ms = wait_ms // _SPREAD
        return max(wait_ms - spread_ms, self.min_ms), min(wait_ms + spread_ms, self.max_ms)

    def _step_ms(self, failed_count: int) -> int:
        wait_ms = self.min_ms
        for _ in range(min(failed_count - 1, _RETRY_STEPS_MAX)):
            if wait_ms >= self.max_ms:
                break
            wait_ms = wait_ms * self.factor // FACTOR_ONE
        return min(wait_ms, self.max_ms)


class Retention(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a topic retains, over all its partitions; 0 is no limit."""

    ms: DurationMs = 0
    """Maximum age of a message, in log time. With the overflow `reject`, it applies only to settled ones (P15)."""
    bytes: int = 0
    """Total size of the packed records."""
    messages: int = 0
    acked: bool = False
    """If set, the topic keeps only messages that some consumer has not settled, or all if it has no consumers (P15)."""


class Quotas(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a topic or an access token may use; 0 is no limit."""

    publishes_per_second: int = 0
    """The messages that may be published in a second, at each node (broker/quotas/rate_limits.py)."""
    bytes_per_second: int = 0
    """The bytes of messages that may be published in a second, at each node."""
    requests: int = 0
    """The requests of a token that may be in progress at once, at each node."""
    stored_bytes: int = 0
    """The size of the packed records. For a token, it is the total of all topics to which it may publish."""
    remembered_keys: int = 0
    """The idempotency keys and producers. For a token, it is the total of all topics to which it may publish."""
    in_flight: int = 0
    """The messages in flight of all consumers. For a token, it is the total of all topics from which it may consume."""


NO_QUOTAS = Quotas()


class Fairness(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How a topic shares its consumers among the keys of its messages."""

    policy: str = UNFAIR
    in_flight_per_key_max: int = 0
    """The most unsettled messages of one key that a consumer may have; 0 is no limit."""


NO_FAIRNESS = Fairness()


class Rate(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A limit of deliveries. It is no limit if `messages` is 0."""

    messages: int = 0
    per_ms: DurationMs = 0
    burst: int = 0
    """The most deliveries that may happen at once after an idle time.

    With 0, the burst is what the rate allows in a tenth of a second, and at least one.
    """


NO_RATE = Rate()


class TopicConfig(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The settings of a topic. The defaults of the fields are frozen, and those of a new topic are in `NEW_TOPIC`."""

    partitions: int = 1
    levels: tuple[str, ...] = ("low", "high")
    """The names of the topic's 1 to 16 priority levels, from the least to the most urgent."""
    scheduler: Scheduler = Scheduler()
    lease_ms: DurationMs = 30_000
    """Default duration of a lease."""
    in_flight_max: int = 1_000
    """Default number of messages that a consumer may have leased at a time."""
    deliveries_max: int = 20
    """A message is dead-lettered after this number of failed deliveries; 0 for never."""
    dead_letter_topic: str = ""
    """Empty for the topic's name plus `.dead`."""
    retry: Retry = Retry()
    retention: Retention = Retention()
    overflow: str = DROP_OLDEST
    dedupe_window_ms: DurationMs = DEDUPE_WINDOW_MS
    """How long a repeated append is recognized, in elapsed time; a change applies to later appends."""
    auto_create_consumers: bool = True
    """A pull or event stream creates a missing consumer; otherwise it is refused."""
    consumer_start: str = EARLIEST
    """The start position of a consumer that a pull or event stream creates."""


NEW_TOPIC = TopicConfig(retention=Retention(ms=RETENTION_DEFAULT_MS), overflow=REJECT)
"""The settings of a topic that nobody has configured."""


class TopicSettings(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The settings that a request contains."""

    partitions: int | None = None
    levels: tuple[str, ...] | None = None
    scheduler: Scheduler | None = None
    lease_ms: int | None = None
    in_flight_max: int | None = None
    deliveries_max: int | None = None
    dead_letter_topic: str | None = None
    retry: Retry | None = None
    retention: Retention | None = None
    overflow: str | None = None
    dedupe_window_ms: int | None = None
    auto_create_consumers: bool | None = None
    consumer_start: str | None = None


def dead_letter_topic(topic: str, config: TopicConfig) -> str:
    """The topic's dead-letter topic. A long name is cut to leave room for the suffix."""
    return config.dead_letter_topic or topic[: _NAME_CHARS_MAX - len(DEAD_SUFFIX)] + DEAD_SUFFIX


def with_default_names(topic: str, config: TopicConfig) -> TopicConfig:
    """Returns the configuration with `dead_letter_topic` emptied if it equals the default name."""
    default = msgspec.structs.replace(config, dead_letter_topic="")
    return default if config.dead_letter_topic == dead_letter_topic(topic, default) else config


def with_settings(config: TopicConfig, given: TopicSettings) -> TopicConfig:
    """The configuration, updated with the settings of a request."""
    values = {name: value for name, value in msgspec.structs.asdict(given).items() if value is not None}
    return msgspec.structs.replace(config, **values)
