"""The room that a node lends to a token's topics beyond the reserve of its quota, so that their jobs can end (P29).

A job's write may borrow if its topic is nearly empty, or if it closes a circle. Each topic has its own *overdraft*
for each of these two kinds, so that neither other topics nor other publishers can use it up.

- An overdraft may reach half a reserve, or one write of any size.
- A token may have any number of topics, so all its overdrafts together end at `RESERVES_MAX` reserves. The second half
  of that room is only for one write at a time in each overdraft, which is enough to keep jobs moving.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

from falconq_cluster.machine.room import NEARLY_EMPTY_SHARE, Claim, Usage, reserve_of

RESERVES_MAX = 5
"""With the default reserve, a token's jobs can thus reach four times its quota."""


class Sizes(Protocol):
    """The sizes by which the two kinds of overdraft are measured. `Views` implements this."""

    def backlog_bytes(self, name: str) -> int: ...

    def circular_bytes(self, name: str) -> int: ...


@dataclass(slots=True)
class _Overdraft:
    topic: str
    is_circular: bool
    mark: int = 0
    """Its `level` before it borrowed."""
    used: int = 0
    room: int = 0
    """The most that it has used. It keeps this room until it is back at its mark."""
    is_recent: bool = False
    """Whether a write has passed since it was last measured, so that its level may not show that write yet."""

    def level(self, sizes: Sizes) -> int:
        return sizes.circular_bytes(self.topic) if self.is_circular else sizes.backlog_bytes(self.topic)


class Overdrafts:
    """The overdrafts of one token at this node."""

    __slots__ = ("_lent", "_open")

    def __init__(self) -> None:
        self._open: dict[tuple[str, bool], _Overdraft] = {}
        self._lent = 0
        """The sum of their rooms."""

    def clear(self) -> None:
        self._open.clear()
        self._lent = 0

    def measure(self, sizes: Sizes) -> None:
        """Finds what each overdraft still uses, and closes those that are repaid."""
        for key, overdraft in list(self._open.items()):
            overdraft.used = overdraft.level(sizes) - overdraft.mark
            if overdraft.used <= 0 and not overdraft.is_recent:
                self._lent -= self._open.pop(key).room
            overdraft.is_recent = False

    def borrow(self, topic: str, usage: Usage, claim: Claim, size: int, count: int, sizes: Sizes) -> bool:
        """Lends room for a write of `count` messages that does not fit into the reserve. Returns whether it could."""
        is_nearly_empty = usage.backlog * NEARLY_EMPTY_SHARE <= usage.most
        may_borrow = claim.is_circular or (is_nearly_empty and bool(claim.source))
        if not may_borrow or not claim.is_accepted or usage.is_overrun(claim):
            return False
        if (overdraft := self._open.get((topic, claim.is_circular))) is None:
            overdraft = _Overdraft(topic, claim.is_circular)
            overdraft.mark = overdraft.level(sizes)
        used = overdraft.used + size - (claim.freed_bytes if claim.source == topic else 0)
        more, reserve = max(0, used - overdraft.room), reserve_of(usage.most, claim)
        lent_max = RESERVES_MAX * reserve
        has_share = used <= reserve // 2 and self._lent + more <= lent_max // 2
        is_only_write = overdraft.used < size and (count == 1 or is_nearly_empty) and self._lent < lent_max
        if more and not has_share and not is_only_write:
            return False
        overdraft.used, overdraft.room, overdraft.is_recent = used, overdraft.room + more, True
        self._open[topic, claim.is_circular] = overdraft
        self._lent += more
        return True
