"""Whether a write fits under one limit. The limits of topics, tokens and nodes all ask `fits`.

- A write that adds no more than it frees passes. This has a bound too (`OVERRUN_FACTOR_MAX`), because a seek can bring
  back the messages that the write has freed.
- Accepted work may go beyond a limit, into its *reserve*. One write of any size passes while the reserve is unused.
- The second half of the reserve is only for writes into a topic that is nearly empty, or whose jobs wait for room in
  the writing job's own topic (a *circle*). Otherwise the first stage of a pipeline would take all of it, and leave none
  for the stages that free the room.
- A topic can be beyond its whole reserve, as after a redrive or under a lowered limit. Writes that close a circle may
  therefore always add half a reserve to the *mark*, which is the level at which others were first refused.
  A token's quota lends such room to each of its topics instead (broker/room/overdrafts.py).
- Dead letters and outcomes don't use up the reserve of the jobs under the same limit, up to `OVERRUN_FACTOR_MAX`.
- Only the end of a flow frees its results and its waiting final job, so those never hold back an *awaited* write.

Disks report their `Depth`, and ask `Claim.depth_allowed`.
"""

from enum import IntEnum
from typing import NamedTuple

import msgspec

NO_ROOM = frozenset(("topic_full", "quota_exceeded", "disk_low", "dedupe_full", "delayed_full"))
"""The codes of the refusals that end once there is room."""
LATER_STAGE = "laterStage"
"""The detail of a refusal that names the topic without room, if that is a later stage or that of a final job."""
NEARLY_EMPTY_SHARE = 16
"""A topic is nearly empty for a write if the messages ahead of it take at most 1/NEARLY_EMPTY_SHARE of the limit."""
OVERRUN_FACTOR_MAX = 4
"""The multiple of a limit at which the exceptions for accepted work end.

If dead letters and outcomes (`Usage.remains`) alone exceed it, accepted work must wait unless it is awaited. If the
jobs themselves exceed it, accepted work no longer passes just because it frees as much as it adds.
"""


class Depth(IntEnum):
    """How far a write goes beyond a limit."""

    WITHIN = 0
    RESERVE = 1
    LAST_RESERVE = 2
    BEYOND = 3


class Usage(NamedTuple):
    """A limit and what counts toward it. All four have the same unit, such as bytes or messages."""

    most: int
    used: int
    backlog: int
    """The part of `used` that the messages of the written topic take."""
    remains: int = 0
    """The part of `used` that ended jobs have left, which are dead letters and outcomes. No further work frees it."""
    above_mark: int | None = None
    """How much `used` has grown since the *mark*, which is its value when accepted work was first refused.

    It is 0 while no mark is set, and None for a limit that keeps no mark.
    """
    delayed: int = 0
    """The part of `used` that delayed messages take, among which are the final jobs that wait for their steps."""
    behind: int = 0
    """The part of `backlog` that the write passes, which is the delayed messages if the write is due at once."""

    @property
    def ahead(self) -> int:
        """The part of `backlog` that decides whether the topic is nearly empty."""
        return self.backlog - self.behind

    def is_overrun(self, claim: Claim) -> bool:
        """Whether accepted work must wait too, since a chain of jobs could leave remains without end."""
        return self.remains > OVERRUN_FACTOR_MAX * self.most and not claim.is_awaited


class TopicSizes(NamedTuple):
    """The bytes by which a token's quota tells the growth of a circle from what others add to its topic."""

    backlog: int = 0
    letters: int = 0
    fed: int = 0
    moved: int = 0
    fed_delayed: int = 0
    """These three are the topic's counters `fed_bytes`, `moved_bytes` and `fed_delayed_bytes`."""
    delayed: int = 0
    """The part of `backlog` that is not due yet."""


class Claim(msgspec.Struct, frozen=True, gc=False):
    """A write's right to exceed a limit: its access to the reserve, and the room that the write itself frees."""

    reserve_percent: int = 0
    """The size of the reserve, in percent of each limit. It is 0 for new work, which may not use the reserve."""
    source: str = ""
    """The topic of the jobs that need this write, or that this write replaces."""
    is_circular: bool = False
    """Whether the write goes to `source` itself, or to a topic whose jobs wait for room in `source`.

    Making such a write wait for room would be a deadlock.
    """
    freed_count: int = 0
    freed_bytes: int = 0
    """The number and the size of the messages that are certain to leave `source` by this write."""
    is_awaited: bool = False
    """Whether an open flow may have a job in `source`, or in a topic that waits for room in `source`.

    The results that fill a limit may be that flow's, so making the write wait for them could be a deadlock.
    """
    counted_share: tuple[int, int] = (1, 1)
    """The fraction of the written topic's due messages that counts for this write, which paused keys can lower."""
    consumer: str = ""
    """The consumer whose jobs need this write, if the writer has named it."""

    @property
    def is_accepted(self) -> bool:
        return self.reserve_percent > 0

    def under(self, *, covers_source: bool) -> Claim:
        """Returns the claim for one limit. What the write frees counts only if that limit covers its source topic."""
        return self if covers_source else self.freeing("", 0, 0)

    @property
    def ordinary(self) -> Claim:
        """This claim with only its access to the reserve, and without the freed messages and `is_circular`.

        If a write fits even with this weaker claim, the topic's mark (see `Usage.above_mark`) is removed.
        """
        return Claim(self.reserve_percent, self.source, is_awaited=self.is_awaited)

    def freeing(self, source: str, count: int, size: int) -> Claim:
        """Returns this claim for a write that removes `count` messages of `size` bytes from the topic `source`."""
        return Claim(self.reserve_percent, source, self.is_circular, count, size, self.is_awaited, self.counted_share)

    def depth_allowed(self, most: int, ahead: int, added: int, freed: int) -> Depth:
        """Returns how far the write may go beyond a limit. The arguments have that limit's unit."""
        if 0 < freed >= added:
            return Depth.BEYOND
        if not self.is_accepted:
            return Depth.WITHIN
        return Depth.LAST_RESERVE if self.is_circular or ahead * NEARLY_EMPTY_SHARE <= most else Depth.RESERVE


NEW_WORK = Claim()


def fits(usage: Usage, added: int, claim: Claim = NEW_WORK, freed: int = 0, count: int = 1) -> bool:
    """Whether the limit has room for a write of `count` messages that adds and frees this much."""
    most, used = usage.most, usage.used
    if used - freed + added <= most:
        return True
    if usage.is_overrun(claim):
        return False
    half = reserve_of(most, claim) // 2
    above = usage.above_mark if claim.is_circular and claim.is_accepted else None
    if above is not None and (above - freed + added <= half or (above <= 0 and count == 1)):
        return True
    # Outcomes and dead letters can outgrow their jobs, and must not block other jobs that the limit has accepted.
    if claim.is_awaited:
        used -= usage.remains + usage.delayed
    elif claim.is_accepted and claim.source:
        used -= usage.remains
    due = usage.backlog - usage.delayed
    used -= due - due * claim.counted_share[0] // claim.counted_share[1]
    used -= freed
    if used <= most or used + added <= most + half:
        depth = Depth.RESERVE
    else:
        depth = Depth.LAST_RESERVE if used < most + reserve_of(most, claim) else Depth.BEYOND
    is_credited = not claim.is_accepted or used <= OVERRUN_FACTOR_MAX * most
    return depth <= claim.depth_allowed(most, usage.ahead, added, freed * is_credited)


def count_that_fits(most: int, used: int, claim: Claim) -> int:
    """Returns how many more things of one kind fit, such as idempotency keys. It is negative beyond the limit."""
    return most - used + (max(reserve_of(most, claim) // 2, 1) if claim.is_accepted else 0)


def leases_that_fit(most: int, used: int, claim: Claim, own_count: int) -> int:
    """Returns how many more leases fit under a limit that consumers share, for a consumer that holds `own_count`.

    Jobs that wait for room keep their leases, and could use up the limit. So a consumer that holds none always gets one
    if `claim.is_accepted`, because its work may free that room.
    """
    count = count_that_fits(most, used, claim)
    return max(count, 1) if claim.is_accepted and not own_count else count


def reserve_of(most: int, claim: Claim) -> int:
    """Returns the size of a limit's reserve for a write with this claim."""
    return most * claim.reserve_percent // 100
