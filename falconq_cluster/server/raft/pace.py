"""Compares this node's speed with that of the other members (P7, P30).

A fixed time limit can't distinguish one degraded node from a cluster that is slow everywhere. So each member reports
two figures in its replies to keepalives, and the leader sends each member the figures of the fastest majority that
excludes it.

- The *pace* is the time of a sync.
- The *lag* is how long after the leader a follower applies an entry.

A node is behind if its figure exceeds twice that of the others by a margin. So it is never behind while the majority
needs it. The verdict changes who leads and who serves clients, but no rule that keeps the log safe.

A stall of the process proves nothing, because on a busy machine all members have them, each at its own times. It only
excuses the sync or the round trip that it may have prolonged.
"""

from collections.abc import Callable
from typing import NamedTuple

from falconq_cluster.server.clock import Clock
from falconq_cluster.server.raft.commit_times import CommitTimes
from falconq_cluster.server.raft.disk_worker import DiskHealth
from falconq_cluster.server.raft.frames import Keepalive, KeepaliveReply
from falconq_cluster.server.raft.membership.membership import Membership
from falconq_cluster.server.raft.times import RaftTimes
from falconq_cluster.server.stalls import StallDetector

TRIPS_PER_JOB = 2
"""A worker at a follower waits for the leader once for a job's pull, and once for its acknowledgement."""
EXCUSED_MS = 1000
"""For this long after a stall of the process, the node's figures may still include that stall."""


class Figures(NamedTuple):
    pace_ms: int
    lag_ms: int


class _Report(NamedTuple):
    figures: Figures
    sent_ms: int
    """The time of the reply on its sender's clock."""
    received_ms: int


class Pace:
    """One node's figures, and what it knows of the others'."""

    def __init__(
        self,
        clock: Clock,
        times: RaftTimes,
        membership: Membership,
        disk: DiskHealth,
        stalls: StallDetector,
        applied_index: Callable[[], int],
    ) -> None:
        self._clock, self._times, self._membership = clock, times, membership
        self._disk, self._stalls, self._applied_index = disk, stalls, applied_index
        self._reports: dict[str, _Report] = {}
        self._others: Figures | None = None
        """The figures of the fastest majority that excludes this node. It is None if there is no such majority."""
        self._compared_ms = 0
        """When a leader was last heard. Without one, nobody renews the others' figures."""
        self._term = self._term_heard_ms = 0
        """The term of the last keepalive, and when that term's first one arrived."""
        self._commits = CommitTimes()
        self._round_trip_ms = 0
        """How long the last keepalive and the reply before it were on their way."""
        self._keepalive_ms = self._echo_ms = 0
        """When the last keepalive arrived, and its echo of this node's clock, which is 0 if it had none."""
        self._lags_until_ms = 0
        self._is_outrun = False
        """Whether the last keepalive said that the leader has committed entries that this node lacks."""
        self.has_slow_disk = self.is_lagging = False

    @property
    def is_lag_assumed(self) -> bool:
        return self._clock.monotonic_ms() < self._lags_until_ms

    @property
    def is_alert(self) -> bool:
        """Whether this node is slow or may be becoming slow, so that heartbeats must run at their full rate."""
        return self.has_slow_disk or self._disk.waited_ms() >= self._times.heartbeat_ms

    # Measuring.

    def judge(self, known_commit_index: int, leader: str | None) -> None:
        """Renews the verdicts, at each heartbeat at which the node has read its sockets. `leader` is the live one."""
        now_ms, is_leader = self._clock.monotonic_ms(), leader == self._membership.node_id
        if is_leader:
            self._others, self._is_outrun = self._majority_without(self._membership.node_id), False
        if leader is not None:
            self._compared_ms = now_ms
        elif now_ms - self._compared_ms >= self._times.lag_ms_max:
            self._others, self.is_lagging = None, False
        self._commits.note(known_commit_index, now_ms)
        # A stall does not end a verdict, so that clients don't move back and forth.
        stall_ms = 0 if self.has_slow_disk or self.is_lagging else self._stalls.recent_stall_ms(EXCUSED_MS)
        self.has_slow_disk = self._disk.is_suspect and self._is_disk_behind(stall_ms)
        if is_leader or self.is_lag_assumed:
            self.is_lagging = not is_leader
        elif leader is not None:
            self.is_lagging = self._lags(stall_ms)
        else:
            self._is_outrun = False  # The verdict stays, but the age of a lost leader's news proves nothing.

    def _is_disk_behind(self, stall_ms: int) -> bool:
        others, margin_ms = self._others, self._times.slow_margin_ms
        return others is not None and self._disk.pace_ms() >= margin_ms + 2 * max(others.pace_ms, stall_ms)

    def _lags(self, stall_ms: int) -> bool:
        times, now_ms = self._times, self._clock.monotonic_ms()
        if self._others is None and not self._is_outrun:
            return False  # The majority waits for this node.
        news_age_ms, lag_ms = now_ms - self._keepalive_ms, self._apply_lag_ms()
        if self._is_outrun:
            lag_ms = max(lag_ms + self._round_trip_ms, TRIPS_PER_JOB * self._round_trip_ms, news_age_ms)
        tolerated_ms = 2 * max(stall_ms, *(self._others or (0,)))
        if not self.is_lagging:
            return lag_ms >= times.lag_ms_max + tolerated_ms
        # Only recent news shows a recovery, and a new leader's first keepalives arrive ahead of its backlog.
        is_early = self._is_outrun and now_ms - self._term_heard_ms < times.lag_ms_max
        is_unproven = is_early or news_age_ms >= times.election_timeout_min_ms
        # A lagging node recovers only at half of `lag_ms_max`, so that its clients don't move back and forth.
        return is_unproven or lag_ms >= times.lag_ms_max // 2 + tolerated_ms

    def assume_lag(self) -> None:
        """Counts this node as lagging until it has had the time to measure its link to the next leader."""
        self._lags_until_ms = self._clock.monotonic_ms() + self._times.lag_ms_max
        self.is_lagging = True

    def _apply_lag_ms(self) -> int:
        return self._commits.lag_ms(self._applied_index(), self._clock.monotonic_ms())

    # As a follower.

    def keepalive_received(self, frame: Keepalive) -> None:
        """Records the other members' figures, and measures the round trip from the echo of this node's own clock.

        A slow link delays the commit index too, so its delay does not show in the time from commit to apply.
        """
        now_ms = self._clock.monotonic_ms()
        if frame.term != self._term:
            self._term, self._term_heard_ms = frame.term, now_ms
            self._reports.clear()  # If this node leads again, their echoes would tell of links as they used to be.
        if self.is_lag_assumed and not frame.echo_ms:
            self.assume_lag()  # Its replies still wait behind the entries that it sent as the leader.
        if frame.others_pace_ms is not None:
            self._others = Figures(frame.others_pace_ms, frame.others_lag_ms)
        elif now_ms - self._term_heard_ms >= self._times.election_timeout_min_ms:
            self._others = None  # Before that, a new leader may only lack the members' first replies.
        self._round_trip_ms = frame.echo_ms and max(now_ms - frame.echo_ms, 0)
        self._echo_ms, self._is_outrun = frame.echo_ms, frame.is_outrun
        self._keepalive_ms = self._compared_ms = now_ms

    def is_leader_far(self) -> bool:
        """Whether the round trip is long, including the time that the next keepalive has waited behind other frames."""
        return 0 < self._echo_ms <= self._clock.monotonic_ms() - self._times.long_round_trip_ms

    def reply(self, term: int, number: int, wall_ms: int = 0) -> KeepaliveReply:
        lag_ms = self._apply_lag_ms() + self._round_trip_ms
        return KeepaliveReply(term, number, wall_ms, self._disk.pace_ms(), lag_ms, self._clock.monotonic_ms())

    # As a leader.

    def reply_received(self, peer: str, frame: KeepaliveReply) -> None:
        figures = Figures(frame.pace_ms, frame.lag_ms)
        self._reports[peer] = _Report(figures, frame.sent_ms, self._clock.monotonic_ms())

    def forget(self, peer: str) -> None:
        """Drops the peer's report, because a restarted peer has a different monotonic clock."""
        self._reports.pop(peer, None)

    def news_for(self, peer: str) -> tuple[int | None, int, int]:
        """Returns the others' pace and lag, and the echo, for a keepalive to this peer."""
        others, report = self._majority_without(peer), self._reports.get(peer)
        now_ms = self._clock.monotonic_ms()
        echo_ms = report.sent_ms + now_ms - report.received_ms if report and report.sent_ms else 0
        return (None, 0, echo_ms) if others is None else (*others, echo_ms)

    def fastest_follower(self) -> str | None:
        """Returns the intact member with the best figures among those that answer."""
        heard = {name: max(each) for name, each in self._heard().items() if self._membership.is_intact(name)}
        return min(heard, key=heard.__getitem__, default=None)

    def _heard(self) -> dict[str, Figures]:
        """Returns the figures of the other voters that have answered lately."""
        reports = self._reports
        since_ms = self._clock.monotonic_ms() - self._times.leader_fallback_ms
        heard = (name for name in self._membership.voters if name in reports)
        return {name: reports[name].figures for name in heard if reports[name].received_ms > since_ms}

    def _majority_without(self, member: str) -> Figures | None:
        known = self._heard()
        known[self._membership.node_id] = Figures(self._disk.pace_ms(), 0)
        known.pop(member, None)
        place = len(self._membership.voters) // 2
        if place >= len(known):
            return None
        return Figures(*(sorted(column)[place] for column in zip(*known.values(), strict=True)))
