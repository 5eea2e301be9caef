"""Lets an idle leader *rest*, which means sending fewer heartbeats. Wake-ups are most of an idle node's CPU time.

Rules:
- A leader rests only while all members answer and have applied the whole log, which has not grown for a while.
- Followers still get three keepalives in the shortest election timeout, and answer three in the leader's fallback time.
- Resting delays no request, because commands and read index rounds don't wait for a heartbeat.
"""

from falconq_cluster.server.raft.core import Core
from falconq_cluster.server.raft.leadership.leader import LeaderDuties
from falconq_cluster.server.raft.replication import Replication

CALM_BEATS = 20
"""A leader starts to rest after this many consecutive idle heartbeats."""
BEATS_PER_STEP = 30
SIGNS = 3
"""How many keepalives, or replies to them, must still fit into one timeout while the leader rests."""


class LeaderRest:
    """Decides whether a heartbeat requests replies and runs a step. Only a resting leader leaves either out."""

    def __init__(self, core: Core, leading: LeaderDuties, replication: Replication) -> None:
        self._core = core
        self._leading = leading
        self._replication = replication
        timeout_ms = min(core.times.election_timeout_min_ms, core.times.leader_fallback_ms)
        self.interval_ms = max(core.times.heartbeat_ms, timeout_ms // SIGNS)
        """The time between two heartbeats while the leader rests."""
        self._beats_per_reply = max(1, core.times.leader_fallback_ms // SIGNS // self.interval_ms)
        self._calm_count = 0
        self._last_index = 0
        self._stamp: object = None

    @property
    def is_throttled(self) -> bool:
        return self._calm_count >= CALM_BEATS

    @property
    def wants_replies(self) -> bool:
        return not self.is_throttled or self._calm_count % self._beats_per_reply == 0

    @property
    def wants_step(self) -> bool:
        """Whether this heartbeat should run a step.

        In a step the library sends its own heartbeat, whose replies carry the replicas' hashes (P18).
        """
        return not self.is_throttled or self._calm_count % BEATS_PER_STEP == 0

    def beat(self) -> None:
        """Counts a heartbeat, before it is sent."""
        last_index, stamp = self._core.journal.last_index, self._core.membership.stamp
        is_unchanged = last_index == self._last_index and stamp is self._stamp
        self._last_index, self._stamp = last_index, stamp
        self._calm_count = self._calm_count + 1 if is_unchanged and self._is_calm() else 0

    def _is_calm(self) -> bool:
        core = self._core
        since_ms = core.clock.monotonic_ms() - self._beats_per_reply * self.interval_ms - core.times.heartbeat_ms
        return (
            self._leading.may_take_commands
            and not self._leading.is_paused
            and core.library.last_applied == core.journal.last_index
            and self._replication.have_all_applied(core.journal.last_index, heard_since_ms=since_ms)
        )
