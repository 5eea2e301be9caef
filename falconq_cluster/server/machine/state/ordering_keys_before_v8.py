"""Ordering keys of a consumer: messages that share one are delivered one at a time.

This serves messages that were delivered or blocked before cluster version 8. Later ones are in `key_holders`.

Rules (P16):
- A delivered message owns its key until it is acked or dead-lettered.
- While a key has no owner, its next blocked message may be delivered: highest priority first, then lowest partition
  and offset.
- The next message follows from the messages in flight alone.
"""

from heapq import heappop, heappush

from falconq_cluster.server.machine.format.consumer_rows import InFlightRow

Position = tuple[int, int]
"""(partition, offset)."""


class _OrderKey:
    __slots__ = ("blocked", "candidate", "owner")

    def __init__(self) -> None:
        self.owner: Position | None = None
        self.blocked: list[tuple[int, int, int]] = []
        """Heap of (-priority, partition, offset); may hold stale entries."""
        self.candidate: Position | None = None
        """The blocked message that may be delivered next."""


class OrderingKeys:
    """The ordering keys of one consumer, with their owners and blocked messages."""

    __slots__ = ("_blocked", "_order_keys")

    def __init__(self) -> None:
        self._order_keys: dict[bytes, _OrderKey] = {}
        self._blocked: set[Position] = set()

    def __contains__(self, name: bytes) -> bool:
        return name in self._order_keys

    @property
    def blocked_count(self) -> int:
        return len(self._blocked)

    def enter(self, position: Position, row: InFlightRow) -> None:
        """Add a message in flight: blocked, or as the key's owner."""
        order_key = self._order_keys.setdefault(row.order_key, _OrderKey())
        if row.is_blocked:
            self._blocked.add(position)
            heappush(order_key.blocked, (-row.priority, *position))
        else:
            order_key.owner = position

    def leave(self, position: Position, row: InFlightRow) -> None:
        """Remove a message that is no longer in flight."""
        self._blocked.discard(position)
        order_key = self._order_keys.get(row.order_key)
        if order_key is not None and order_key.owner == position:
            order_key.owner = None

    def claim(self, name: bytes, position: Position) -> None:
        """Make the message the key's owner, since it is being delivered."""
        self._blocked.discard(position)
        self._order_keys.setdefault(name, _OrderKey()).owner = position

    def is_free(self, name: bytes, priority: int, position: Position) -> bool:
        """Whether a message that is not in flight may be delivered: no other message of its key goes first."""
        order_key = self._order_keys.get(name)
        if order_key is None:
            return True
        best = self._best(order_key)
        return order_key.owner is None and (best is None or (-priority, *position) < best)

    def changed(self, name: bytes) -> tuple[Position | None, Position | None]:
        """Updates which blocked message of this key may be delivered next, and returns the old and the new position.

        A position is None if there is no such message. Both are None if nothing has changed.
        """
        order_key = self._order_keys.get(name)
        if order_key is None:
            return None, None
        best = None if order_key.owner is not None else self._best(order_key)
        before, after = order_key.candidate, None if best is None else best[1:]
        order_key.candidate = after
        if order_key.owner is None and after is None:
            del self._order_keys[name]
        return (None, None) if before == after else (before, after)

    def clear(self) -> None:
        """Forget all keys and blocked messages."""
        self._order_keys.clear()
        self._blocked.clear()

    def _best(self, order_key: _OrderKey) -> tuple[int, int, int] | None:
        while order_key.blocked and order_key.blocked[0][1:] not in self._blocked:
            heappop(order_key.blocked)
        return order_key.blocked[0] if order_key.blocked else None
