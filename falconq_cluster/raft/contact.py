"""Tells a node that is cut off from one that waits for an election (P6).

Silence alone proves nothing: followers don't talk to each other, and a stalled process has not read its sockets. So a
node that misses its leader or its followers asks all members for a sign of life. It is cut off if no majority answers.

Rules:
- Only answers count, because a member behind a one-way link still hears the others. So does a part of a frame: on a
  slow link, the answer waits behind it.
- Time is counted at heartbeats, and one that comes late is left out. So a stall of this node is never a silence.
- The question is a pre-vote that nobody can grant. Every release answers it at once, even while its disk syncs.
- The verdict changes nothing in consensus. It only ends the waits of clients.
"""

from __future__ import annotations

from falconq_cluster.raft.core import Core
from falconq_cluster.raft.elections.timer import LATE_MS
from falconq_cluster.raft.frames import AppendReply, KeepaliveReply, PreVote, PreVoteReply

PROBE = PreVote(0, 0, 0, 0)
"""Terms and rounds of real pre-votes begin at 1."""
ANSWERS = frozenset((AppendReply, KeepaliveReply, PreVoteReply))


class Contact:
    """One node's contact with the other members."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self.is_cut_off = False
        self.awake_ms = core.clock.monotonic_ms()
        """The last heartbeat at which this node had read its sockets. Only a silence up to then is real."""
        self._was_late = False
        self._answered_ms: dict[str, int] = {}
        self._beat_ms = self.awake_ms
        self._asked_ms: int | None = None
        """How long this node has been asking, without its stalls. It is None while it has contact."""
        self._doubts_leader = False
        """Whether this node has led and got no answer since, so that its successor may be unable to hear it."""

    @property
    def is_asking(self) -> bool:
        return self._asked_ms is not None

    def answered(self, peer: str) -> bool:
        """Takes a member's sign of life, and returns whether it has ended this node's isolation."""
        self._answered_ms[peer], self._doubts_leader = self._core.clock.monotonic_ms(), False
        if self.is_cut_off and self._has_contact(self._core.times.election_timeout_min_ms):
            self.is_cut_off, self._asked_ms = False, None
            return True
        return False

    def stepped_down(self) -> None:
        """Asks at once, so that the question does not wait behind the commands that go to the next leader."""
        self._doubts_leader = True
        self._core.send_to_others(PROBE)

    def beat(self, late_ms: int) -> None:
        """Called at each heartbeat. A loop that is always late still counts every second one."""
        core, times, now_ms = self._core, self._core.times, self._core.clock.monotonic_ms()
        passed_ms, self._beat_ms = now_ms - self._beat_ms - max(late_ms - LATE_MS, 0), now_ms
        self._was_late = late_ms > LATE_MS and not self._was_late
        if self._was_late:
            return
        self.awake_ms = now_ms
        # A leader at rest asks for answers about once in the shortest timeout.
        if self._has_contact(times.election_timeout_min_ms + (times.heartbeat_ms if core.library.leads else 0)):
            self.is_cut_off, self._asked_ms = False, None
            return
        self._asked_ms = 0 if self._asked_ms is None else self._asked_ms + passed_ms
        if self._asked_ms >= times.cut_off_wait_ms and not self._has_contact(times.election_timeout_max_ms):
            self.is_cut_off = True
        core.send_to_others(PROBE)

    def _has_contact(self, within_ms: int) -> bool:
        """Whether this node has heard its leader, or got answers from a majority, within this time."""
        core = self._core
        since_ms = core.clock.monotonic_ms() - within_ms
        if not core.library.leads and not self._doubts_leader and core.election.has_heard_leader(since_ms):
            return True
        voters = core.membership.voters
        count = sum(name == core.node_id or self._answered_ms.get(name, since_ms) > since_ms for name in voters)
        return 2 * count > len(voters)
