"""Finds out which consumers have workers, on any node.

A pull that finds nothing never reaches the log, so only the node that received it knows of it. Members therefore
announce the consumers of such pulls in their periodic reports to each other (bulletins), a bounded number at a time.
"""

from collections.abc import Callable, Iterable

from falconq_cluster.server.broker.jobs.workers import WorkerRegistry
from falconq_cluster.server.broker.room.waits import RoomWaits
from falconq_cluster.server.clock import Clock

ANNOUNCED_MAX = 1000
"""One report to the other members names at most this many consumers. If a node serves more, they take turns."""
ROUND_MS = 1500
"""A consumer is announced at most once in this time."""

ConsumerName = tuple[str, str]
"""(topic, consumer)."""


class Workers:
    """Collects the pulls of this node's clients and those that other members announce."""

    def __init__(
        self,
        take_pulling: Callable[[], Iterable[ConsumerName]],
        named: WorkerRegistry,
        room_waits: RoomWaits,
        clock: Clock,
    ) -> None:
        self.named, self.room_waits = named, room_waits
        self._take_pulling = take_pulling
        self._clock = clock
        self._unannounced: list[ConsumerName] = []
        self._next_round_ms = 0
        self._seen: dict[ConsumerName, int] = {}

    def to_announce(self) -> list[ConsumerName]:
        """Returns the consumers to name in the next report to the other members, because they were pulled here."""
        now_ms = self._clock.monotonic_ms()
        if not self._unannounced and now_ms >= self._next_round_ms:
            self._unannounced, self._next_round_ms = list(self._take_pulling()), now_ms + ROUND_MS
        names = self._unannounced[-ANNOUNCED_MAX:]
        del self._unannounced[-ANNOUNCED_MAX:]
        self.heard(names)
        return names

    def heard(self, names: Iterable[ConsumerName]) -> None:
        """Notes that these consumers have workers now."""
        self._seen.update(dict.fromkeys(names, self._clock.wall_ms()))

    def take_seen(self) -> dict[ConsumerName, int]:
        """Returns the consumers that were heard of since the last call, each with the wall time of the latest news."""
        seen, self._seen = self._seen, {}
        return seen
