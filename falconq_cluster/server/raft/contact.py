"""Distinguishes a node that is cut off from the majority from one that is waiting for an election (P6).

Silence alone proves nothing: followers don't talk to each other, and a stalled process has not read its sockets. So a
node that stops hearing from its leader or its followers sends a probe to all members. It is cut off if no majority
answers.

Rules:
- Only responses count as contact, because a node that can't send may still receive the others' requests. A partly
  received frame also counts: on a slow link, the response is queued behind it.
- A member that follows another leader declines, because no election will come. If this node reaches a majority only
  with such members, one link has failed, and it waits twice as long: TCP may just be sending a packet again.
- A follower starts probing whenever its leader does. A leader that is cut off says so in its probes, and its followers
  then no longer count it as contact.
- Time is measured at heartbeats, and a late heartbeat is skipped. So this node never mistakes its own stall for the
  silence of the others.
- A probe is a pre-vote that nobody can grant. Every release answers it at once, even while its disk syncs.
- The result does not affect consensus. It only ends the client requests that are waiting on this node.
"""

from falconq_cluster.server.raft.core import Core
from falconq_cluster.server.raft.elections.timer import LATE_MS
from falconq_cluster.server.raft.frames import AppendReply, KeepaliveReply, PreVote, PreVoteReply, Vote

PROBE = PreVote(0, 0, 0, 0)
"""The probe has term 0 and round 0, which distinguishes it from real pre-votes, where both begin at 1."""
CUT_OFF_PROBE = PreVote(0, 0, 1, 0)
"""The probe that a node sends once it has found that it is cut off."""
ANSWERED, DECLINED = PreVoteReply(0, 0, granted=False), PreVoteReply(0, 0, granted=True)
"""The replies to a probe. The ordinary answer has the form of a refused pre-vote."""
ANSWERS = frozenset((AppendReply, KeepaliveReply, Vote))


class Contact:
    """One node's contact with the other members."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self.is_cut_off = False
        self.awake_ms = core.clock.monotonic_ms()
        """The time of the last heartbeat at which this node had read its sockets. Later frames may still be unread."""
        self._was_late = False
        self._answered_ms: dict[str, int] = {}
        self._declined_ms: dict[str, int] = {}
        self._beat_ms = self.awake_ms
        self._asked_ms: int | None = None
        """How long this node has been probing, not counting its own stalls. It is None while it has contact."""
        self._doubts_leader = False
        """Whether this node has had no response since it stepped down. The new leader may be unable to hear it."""
        self._leader_probe: tuple[str, PreVote, int] | None = None
        """The last probe of a member that was this node's leader, with its sender and its time."""
        self._patient_until_ms = 0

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

    def declined(self, peer: str) -> None:
        """Records that a member declined the probe, because it follows a leader that this node does not hear."""
        self._declined_ms[peer] = self._core.clock.monotonic_ms()

    def probed(self, peer: str, probe: PreVote) -> bool:
        """Replies to a member's probe, and returns whether this node should now start probing too."""
        core = self._core
        is_of_leader = peer == core.library.leader
        follows_another = not is_of_leader and self._follows_leader(core.times.election_timeout_min_ms)
        core.network.send(peer, DECLINED if follows_another else ANSWERED)
        if is_of_leader:
            self._leader_probe = peer, probe, core.clock.monotonic_ms()
        return is_of_leader and not self.is_asking

    def leader_lost(self) -> None:
        """Allows the longest election timeout after the leader's connection drops, before this node can be cut off."""
        self._patient_until_ms = self._core.clock.monotonic_ms() + self._core.times.election_timeout_max_ms

    def stepped_down(self) -> None:
        """Probes at once, so that the probe is not queued behind the commands that go to the next leader."""
        self._doubts_leader = True
        self._ask()

    def beat(self, late_ms: int, *, is_resting: bool) -> bool:
        """Checks contact at a heartbeat, and returns False if it skipped the check because the heartbeat was late.

        Two heartbeats in a row are never skipped.
        """
        now_ms = self._core.clock.monotonic_ms()
        passed_ms, self._beat_ms = now_ms - self._beat_ms - max(late_ms - LATE_MS, 0), now_ms
        self._was_late = late_ms > LATE_MS and not self._was_late
        if not self._was_late:
            self.awake_ms = now_ms
            self._judge(passed_ms, is_resting=is_resting)
        return not self._was_late

    def _judge(self, passed_ms: int, *, is_resting: bool) -> None:
        times, now_ms = self._core.times, self.awake_ms
        # An idle leader requests replies only about once per minimum election timeout.
        if self._has_contact(times.election_timeout_min_ms + times.heartbeat_ms if is_resting else times.ask_after_ms):
            self.is_cut_off, self._asked_ms = False, None
            return
        self._asked_ms = 0 if self._asked_ms is None else self._asked_ms + passed_ms
        if self._asked_ms >= times.cut_off_wait_ms and now_ms >= self._patient_until_ms:
            self.is_cut_off |= self._is_waiting_in_vain(self._asked_ms)
        self._ask()

    def _ask(self) -> None:
        self._core.send_to_others(CUT_OFF_PROBE if self.is_cut_off else PROBE)

    def _is_waiting_in_vain(self, asked_ms: int) -> bool:
        times = self._core.times
        within_ms = times.election_timeout_max_ms
        if self._follows_leader(within_ms, ignored_probe=PROBE) or self._is_majority(within_ms, self._answered_ms):
            return False
        reaches_majority = self._is_majority(within_ms, self._answered_ms, self._declined_ms)
        return not reaches_majority or asked_ms >= 2 * times.cut_off_wait_ms

    def _has_contact(self, within_ms: int) -> bool:
        return self._follows_leader(within_ms) or self._is_majority(within_ms, self._answered_ms)

    def _follows_leader(self, within_ms: int, ignored_probe: PreVote | None = None) -> bool:
        """Whether this node has heard from its leader within this time, and has not been probed by it.

        A probe that equals `ignored_probe` is disregarded.
        """
        core = self._core
        since_ms = core.clock.monotonic_ms() - within_ms
        if core.library.leads or self._doubts_leader or not core.election.has_heard_leader(since_ms):
            return False
        sender, probe, probed_ms = self._leader_probe or (None, None, since_ms)
        return sender != core.library.leader or probed_ms <= since_ms or probe == ignored_probe

    def _is_majority(self, within_ms: int, *replied_ms: dict[str, int]) -> bool:
        """Whether this node and the voters that have replied within this time are a majority."""
        core = self._core
        since_ms = core.clock.monotonic_ms() - within_ms
        heard = {name for times in replied_ms for name, time_ms in times.items() if time_ms > since_ms}
        voters = core.membership.voters
        return 2 * sum(name == core.node_id or name in heard for name in voters) > len(voters)
