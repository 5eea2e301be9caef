"""The latest events of the cluster, as a set that members merge.

Rules:
- An event never changes, and its id follows from its fields.
- The newest `EVENTS_MAX` are kept. So members that have received the same events hold the same list, regardless of
  order and duplicates.
"""

from bisect import bisect_left
from collections.abc import Callable
from hashlib import blake2b
from itertools import islice

from falconq_cluster.server.gateway.ports import ClusterEvent

EVENTS_MAX = 500
"""This is not a setting, because members with different limits would never hold the same events."""
TEXT_CHARS_MAX = 600


def new_event(event: str, text: str, *, at_ms: int, node: str, number: int, topic: str = "") -> ClusterEvent:
    name = blake2b(f"{at_ms} {node} {number} {event} {text}".encode(), digest_size=8).hexdigest()
    return ClusterEvent(at_ms, node, number, name, event, text[:TEXT_CHARS_MAX], topic)


class EventSet:
    """The events that one member knows."""

    def __init__(self) -> None:
        self.kept: list[ClusterEvent] = []
        """The oldest first."""
        self.added_count = 0

    def add(self, event: ClusterEvent) -> None:
        """Does nothing for an event that is known, or too old."""
        position = bisect_left(self.kept, event)
        if event in self.kept[position : position + 1] or (position == 0 and len(self.kept) == EVENTS_MAX):
            return
        self.kept.insert(position, event)
        del self.kept[:-EVENTS_MAX]
        self.added_count += 1

    def digest(self) -> bytes:
        """Returns a hash that is equal on members with the same events."""
        return blake2b("".join([event.id for event in self.kept]).encode(), digest_size=8).digest()

    def latest(self, limit: int, sees: Callable[[str], bool]) -> list[ClusterEvent]:
        """Up to `limit` events, the newest first, without those about topics that `sees` refuses."""
        return list(islice((event for event in reversed(self.kept) if not event.topic or sees(event.topic)), limit))
