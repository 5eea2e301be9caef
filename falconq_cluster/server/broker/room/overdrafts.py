"""The room that a node lends to a token's topics beyond the reserve of its quota, so that their jobs can end (P29).

A job's write may borrow if its topic has nearly no due messages, or if it closes a circle. Each topic has its own
*overdraft* for each `Kind` of write, so that neither other topics nor other publishers can use it up. Awaited writes
see another level of the quota than the others, and so have overdrafts of their own.

- An overdraft is measured from its *mark*, which is the topic's size when it was opened. The mark of a circle rises
  with what others add to the topic. It does not fall with the topic's size, so a circle can take back what it has
  freed, up to `OVERRUN_FACTOR_MAX` times the quota for all the token's topics together.
- For a write that is due at once, the topic's size leaves out its delayed messages. Only those count that its own jobs
  add while the token is beyond `DELAYS_FACTOR_MAX` times its quota, since a stage could otherwise delay all that it
  gets, and grow without end.
- An overdraft may reach half a reserve, or one write of any size.
- A token may have any number of topics, so all its overdrafts together end at `RESERVES_MAX` reserves. The second half
  of that room is only for one write at a time in each overdraft, which is enough to keep jobs moving.
- Delayed writes may keep their room for days. So they get none of the last reserve, and their mark falls with the
  topic's size.
"""

from collections.abc import Callable
from enum import Enum, auto

from falconq_cluster.server.machine.room.rule import (
    NEARLY_EMPTY_SHARE,
    OVERRUN_FACTOR_MAX,
    Claim,
    TopicSizes,
    Usage,
    reserve_of,
)

RESERVES_MAX = 5
"""With the default reserve, a token's jobs can thus reach four times its quota."""
DELAYS_FACTOR_MAX = OVERRUN_FACTOR_MAX - 1
"""This leaves room below the level at which a forward is no longer credited with what it frees."""

Sizes = Callable[[str], TopicSizes]


class Kind(Enum):
    """The kinds of write that may borrow."""

    CIRCULAR = auto()
    DELAYED = auto()
    DUE = auto()


class Overdraft:
    """What one kind of write has borrowed in one topic."""

    __slots__ = ("_mark", "_mark_max", "_passed", "_seen", "is_recent", "kind", "room", "topic", "used")

    def __init__(self, topic: str, kind: Kind, sizes: TopicSizes) -> None:
        self.topic, self.kind, self._seen = topic, kind, sizes
        self._passed = sizes.delayed if kind is Kind.DUE else 0
        """The size of the delayed messages that this overdraft leaves out of the topic's size."""
        self._mark = self.size
        self._mark_max = self._mark + sizes.letters
        """The size of all jobs that the circle has not created. Redrives can't raise the mark beyond it."""
        self.used = 0
        self.room = 0
        """The highest value of `used`. That many bytes stay lent until the topic has shrunk to the mark again."""
        self.is_recent = False
        """Whether a write was admitted after the last measurement, so that the topic's size may still lack it."""

    @property
    def size(self) -> int:
        """The topic's size for this kind of write, as it was last measured."""
        return self._seen.backlog - self._passed

    def measure(self, sizes: TopicSizes, freed_max: int, *, may_delay: bool) -> None:
        """Updates the mark and `used`. The mark stays at most `freed_max` above the topic's size."""
        seen, self._seen = self._seen, sizes
        fed, moved = sizes.fed - seen.fed, sizes.moved - seen.moved
        is_replaced = fed < 0  # A snapshot has replaced the topic, or it has been deleted.
        if self.kind is Kind.DUE:
            added = sizes.delayed if is_replaced or may_delay else max(sizes.fed_delayed - seen.fed_delayed, 0)
            self._passed = min(self._passed + added, sizes.delayed)
        size = self.size
        if is_replaced:
            self._mark, self._mark_max = size, size + sizes.letters
        elif self.kind is Kind.CIRCULAR:
            self._mark_max += fed - moved
            self._mark = max(self._mark, min(self._mark + fed, self._mark_max, size))
        self._mark = min(self._mark, size if self.kind is Kind.DELAYED else size + freed_max)
        self.used = size - self._mark


class Overdrafts:
    """The overdrafts of one token at this node."""

    __slots__ = ("_lent", "_open")

    def __init__(self) -> None:
        self._open: dict[tuple[str, Kind, bool], Overdraft] = {}
        """By the topic, the kind of write, and whether the writes are awaited."""
        self._lent = 0
        """The sum of their rooms."""

    def close(self, *, only_awaited: bool = False) -> None:
        """Ends the overdrafts, because the token is within its reserve again."""
        if self._open:
            self._open = {key: each for key, each in self._open.items() if only_awaited and not key[2]}
            self._lent = sum(each.room for each in self._open.values())

    def measure(self, sizes: Sizes, usage: Usage) -> None:
        """Finds what each overdraft uses, takes back the room of repaid ones, and closes those of empty topics."""
        freed_max, may_delay = OVERRUN_FACTOR_MAX * usage.most, usage.used <= DELAYS_FACTOR_MAX * usage.most
        for key, overdraft in list(self._open.items()):
            overdraft.measure(sizes(overdraft.topic), freed_max, may_delay=may_delay)
            freed_max += min(overdraft.used, 0)
            if overdraft.used <= 0 and not overdraft.is_recent:
                self._lent, overdraft.room = self._lent - overdraft.room, 0
                if not overdraft.size:
                    del self._open[key]
            overdraft.is_recent = False

    def open(self, topic: str, usage: Usage, claim: Claim, sizes: TopicSizes, *, is_delayed: bool) -> Overdraft | None:
        """Returns the overdraft for a write with this claim, or None if the write may not borrow."""
        may_borrow = claim.is_circular or (bool(claim.source) and _is_nearly_empty(usage))
        if not may_borrow or not claim.is_accepted or usage.is_overrun(claim):
            return None
        kind = Kind.CIRCULAR if claim.is_circular else Kind.DELAYED if is_delayed else Kind.DUE
        if (key := (topic, kind, claim.is_awaited)) not in self._open:
            self._open[key] = Overdraft(topic, kind, sizes)
        return self._open[key]

    def borrow(self, overdraft: Overdraft, usage: Usage, claim: Claim, size: int, count: int) -> bool:
        """Lends room for a write of `count` messages that does not fit into the reserve. Returns whether it could."""
        used = overdraft.used + size - (claim.freed_bytes if claim.source == overdraft.topic else 0)
        more, reserve = max(0, used - overdraft.room), reserve_of(usage.most, claim)
        lent_max = RESERVES_MAX * reserve
        has_share = used <= reserve // 2 and self._lent + more <= lent_max // 2
        has_more = self._lent < (lent_max - reserve if overdraft.kind is Kind.DELAYED else lent_max)
        is_only_write = overdraft.used < size and (count == 1 or _is_nearly_empty(usage)) and has_more
        if more and not has_share and not is_only_write:
            return False
        # What a forward frees is removed only later, so further writes can't count on it yet.
        overdraft.used, overdraft.room, overdraft.is_recent = overdraft.used + size, overdraft.room + more, True
        self._lent += more
        return True


def _is_nearly_empty(usage: Usage) -> bool:
    return usage.ahead * NEARLY_EMPTY_SHARE <= usage.most
