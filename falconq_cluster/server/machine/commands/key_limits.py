"""The operation that gives a partition key its own limits (machine/delivery/key_limits.py)."""

from typing import ClassVar

from falconq_cluster.server.machine.commands.base import TopicRequest
from falconq_cluster.server.machine.stored_settings import Rate
from falconq_cluster.server.machine.versions import KEY_LIMITS_VERSION

KEY_LIMITS_MAX = 1_000_000
"""The topics of one shard have at most this many keys with limits of their own."""
KEY_LIMIT_BYTES = 400
"""A key with limits counts as this many bytes toward the quota of a token."""
WOKEN_CONSUMERS_MAX = 64
"""A change of a key's limits acts on every consumer at once, so its topic may have at most this many."""
_CONSUMER_KEYS = 6


class LimitKey(TopicRequest, frozen=True, tag=205):
    """Replace a key's own limits. If it gets neither, the limits for all keys apply to it again."""

    keys_max: ClassVar[int] = 2 + WOKEN_CONSUMERS_MAX * _CONSUMER_KEYS
    since: ClassVar[int] = KEY_LIMITS_VERSION
    key: str
    in_flight_max: int
    rate: Rate

    def size_bytes(self) -> int:
        return len(self.topic) + 4 * len(self.key) + 96
