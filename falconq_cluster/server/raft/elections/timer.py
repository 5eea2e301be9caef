"""The election timer: when to campaign (P6), with pre-vote and the leader's liveness.

Rules:
- A node campaigns only when it has heard no live leader for the timeout and a majority would vote for it.
- A node that hears a live leader votes for no other.
- A timer that fires late is postponed so that pending frames are read first. This happens only once per deadline, so a
  node whose event loop is always late still campaigns.
"""

import random
from collections.abc import Callable

import msgspec

LATE_MS = 60
"""A timer this late means that the process was paused: frames may wait in the sockets."""
LATE_GRACE_MS = 40
LOST_LEADER_MS = (20, 120)
"""Range of the timeout after the leader's connection drops: a killed leader is replaced fast, with few split votes."""
TURN_MS = 25
"""The length of each voter's time slot in `LOST_LEADER_MS`.

A voter starts its pre-vote in the first third of its slot, so one voter starts early and no two start at once.
"""
BACKOFF_MS, BACKOFF_MAX_MS = 300, 1500
"""Each campaign in a row lasts this much longer: a vote needs two syncs, which may outlast every timeout."""


class ElectionTimes(msgspec.Struct, frozen=True):
    """Limits of the election timer in milliseconds."""

    timeout_min_ms: int
    timeout_max_ms: int


class Election:
    """Decides when this node may ask for votes."""

    def __init__(self, times: ElectionTimes, *, now_ms: Callable[[], int], rng: random.Random) -> None:
        self._times = times
        self._now_ms = now_ms
        self._rng = rng
        self._leader_heard_ms: int | None = None
        self.silences_count = 0
        """How often a leader has been heard after a period without a live leader.

        No event marks the start of such a period, so without this counter it could end before a step notices it.
        """
        self._round = 0
        self._granted: set[str] = set()
        self._asks_term = 0
        """The term of the open pre-vote round; 0 without one."""
        self._may_give_way = True
        self._has_given_way = False
        """Whether the last round was given up for another node's."""
        self._campaigns_count = 0
        """Campaigns since the last leader."""
        self.passed_count = 0
        """Timeouts since the last leader at which this node did not ask for votes."""
        self.voted_ms: int | None = None
        """When this node last voted, for itself or another, unless there has been a leader since."""
        self.deadline_ms = 0
        self._timeout_ms = 0
        self._was_late = False
        """Whether the current deadline was already postponed once because the timer fired late."""
        self.postpone()

    # The timer.

    def postpone(self) -> None:
        """Wait a full random timeout from now."""
        span = self._times.timeout_max_ms - self._times.timeout_min_ms
        self._timeout_ms = self._times.timeout_min_ms + int(self._rng.random() * span)
        self._set_deadline(self._now_ms() + self._timeout_ms)

    def let_pass(self) -> None:
        """The timeout has passed, but this node does not ask for votes."""
        self.passed_count += 1
        self.postpone()

    def leader_heard(self) -> None:
        """The leader of the current term sent a frame, which ends an open pre-vote round."""
        self.silences_count += self.leader_is_silent(self._now_ms())
        self._leader_heard_ms = self._now_ms()
        self._campaigns_count = self.passed_count = 0
        self.voted_ms = None
        self._asks_term, self._has_given_way = 0, False
        # The timeout is reused, because a new random number would cost a system call for each frame.
        self._set_deadline(self._leader_heard_ms + self._timeout_ms)

    def leader_lost(self, turn: int | None = None) -> None:
        """Campaign soon, because the leader's connection has dropped.

        `turn` is this node's time slot, counted from 0. With None, the delay is anywhere in `LOST_LEADER_MS`.
        """
        self._leader_heard_ms = None
        low, high = LOST_LEADER_MS
        if turn is not None:
            low += turn * TURN_MS
            high = low + TURN_MS // 3
        soon_ms = self._now_ms() + low + int(self._rng.random() * (high - low))
        if soon_ms < self.deadline_ms:
            self._set_deadline(soon_ms)

    def is_due(self) -> bool:
        """Whether the timeout has passed; a late timer is postponed once, so that waiting frames are read first."""
        late_ms = self._now_ms() - self.deadline_ms
        if late_ms < 0:
            return False
        if late_ms > LATE_MS and not self._was_late:
            self.deadline_ms = self._now_ms() + LATE_GRACE_MS
            self._was_late = True
            return False
        return True

    def _set_deadline(self, deadline_ms: int) -> None:
        self.deadline_ms = deadline_ms
        self._was_late = False

    def hears_live_leader(self) -> bool:
        """Whether a leader was heard within the minimum timeout: then this node votes for no other."""
        return self.has_heard_leader(self._now_ms() - self._times.timeout_min_ms)

    @property
    def live_until_ms(self) -> int:
        """The time until which the leader is considered live without another frame, at most the election deadline."""
        return min((self._leader_heard_ms or 0) + self._times.timeout_min_ms, self.deadline_ms)

    def has_heard_leader(self, since_ms: int) -> bool:
        """Whether a leader was heard after this time, and its connection has not dropped."""
        return self._leader_heard_ms is not None and self._leader_heard_ms > since_ms

    def leader_is_silent(self, until_ms: int) -> bool:
        """Whether no leader was heard for the longest timeout before this time; the last one may be gone."""
        return not self.has_heard_leader(until_ms - self._times.timeout_max_ms - 1)

    # Pre-vote.

    def ask(self, *, term: int) -> int:
        """Start a pre-vote round for `term`; returns its number."""
        self._round += 1
        self._granted = set()
        self._asks_term = term
        self._may_give_way, self._has_given_way = not self._has_given_way, False
        self.postpone()
        return self._round

    def grant_received(self, *, voter: str, round_number: int, term: int) -> int:
        """Count a grant; returns the number of grants in this round, 0 for another round's reply."""
        if round_number != self._round or term != self._asks_term:
            return 0
        self._granted.add(voter)
        return len(self._granted)

    def give_way(self) -> None:
        """Give up the open round for another node's, but never two rounds in a row.

        A node behind a one-way link asks for ever without success, and must not keep this one from leading.
        """
        if self._asks_term and self._may_give_way:
            self._asks_term, self._has_given_way = 0, True

    def round_is_over(self) -> None:
        """The campaign begins: ignore later replies to the current round."""
        self._asks_term = 0
        self.deadline_ms += min(self._campaigns_count * BACKOFF_MS, BACKOFF_MAX_MS)
        self._campaigns_count += 1

    def won(self) -> None:
        """Reset the back-off and the count of skipped timeouts, because this node has won the election."""
        self._campaigns_count = self.passed_count = 0
        self.voted_ms = None
