"""Lets a follower replace a leader whose network is much slower than that of the other members (P7).

The leader can't decide this. It sees only its own links, and its offer of leadership would wait behind its entries.
So a follower whose round trips to the leader stay long compares that link with its links to the other followers.

An idle link is quick even if it is narrow. The follower therefore sends probes of growing size, which the others echo,
until one is at least as large as what the leader delivers in the same time. If a majority without the leader does that
in time, it elects one of its members. If all links are slow, or only this follower's, no probe comes back in time, and
nothing changes.
"""

from dataclasses import dataclass, field

from falconq_cluster.server.raft.core import Core
from falconq_cluster.server.raft.elections.handover import STEP_ASIDE_PAUSE_MS
from falconq_cluster.server.raft.elections.voting import Voting
from falconq_cluster.server.raft.fitness import CUT_OFF, LAGGING, Fitness
from falconq_cluster.server.raft.frames import AppendEntries, LinkEcho, LinkProbe, ReplaceLeader, TimeoutNow

PROBE_BYTES_FIRST, PROBE_GROWTH = 8 * 1024, 4
"""A probe follows only the timely echo of a smaller one, so probes can't block a narrow link for long."""
PROOF_BYTES_MIN, PROOF_BYTES_MAX = 512 * 1024, 8 * 1024 * 1024
"""The range of the last probe's size. A leader that delivers more than the largest probe does not count as slow."""
PAUSE_MS_MAX = 30_000
"""The pause between two comparisons doubles up to this time, for as long as the round trips stay long."""


@dataclass(slots=True)
class _Delay:
    """A period in which the leader of one term keeps sending, and all round trips to it are long."""

    term: int
    began_ms: int
    heard_ms: int
    compared_ms: int
    """When the last comparison began, or else the period."""
    delivered_bytes: int = 0
    """The size of the entries that have arrived since `compared_ms`."""
    proof_bytes: int = 0
    """A member whose echo has this size has proven that its link is faster."""
    proven: dict[str, int] = field(default_factory=dict)
    """The last log index of each member that has done so in the current comparison."""


class SlowLinks:
    """One node's part in comparing links, and in replacing the leader."""

    def __init__(self, core: Core, voting: Voting, fitness: Fitness) -> None:
        self._core, self._voting, self._fitness = core, voting, fitness
        self._delay: _Delay | None = None
        self._may_compare_ms = 0

    def _is_sound_follower(self, term: int) -> bool:
        """Whether this node follows the leader of this term, and has no fault that a slow leader would not explain."""
        library = self._core.library
        is_following = library.term == term and library.leader is not None and not library.leads
        return is_following and self._fitness.unfit in (None, LAGGING, CUT_OFF)

    def entries_received(self, frame: AppendEntries) -> None:
        if self._delay is not None:
            self._delay.delivered_bytes += sum(len(entry[0]) for entry in frame.entries)

    def leader_heard(self) -> None:
        """Takes a keepalive or a part of a frame from the leader, and begins a comparison if one is due."""
        core, delay = self._core, self._delay
        if not core.pace.is_leader_far() or not self._is_sound_follower(core.library.term):
            self._delay = None
            return
        now_ms, margin_ms = core.clock.monotonic_ms(), core.times.slow_margin_ms
        # A silence proves nothing about the link's rate, because a packet may just have been lost.
        if delay is None or delay.term != core.library.term or now_ms - delay.heard_ms >= margin_ms:
            delay = self._delay = _Delay(core.library.term, now_ms, now_ms, now_ms)
        delay.heard_ms, passed_ms = now_ms, now_ms - delay.compared_ms
        pause_ms = max(min(delay.compared_ms - delay.began_ms, PAUSE_MS_MAX), margin_ms)
        if passed_ms <= pause_ms or now_ms < self._may_compare_ms:
            return
        delay.proof_bytes = max(delay.delivered_bytes * margin_ms // passed_ms, PROOF_BYTES_MIN)
        delay.compared_ms, delay.delivered_bytes, delay.proven = now_ms, 0, {}
        if delay.proof_bytes <= PROOF_BYTES_MAX:
            for peer in core.others:
                if peer != core.library.leader and core.membership.counts(peer):
                    core.network.send(peer, LinkProbe(delay.term, now_ms, bytes(PROBE_BYTES_FIRST)))

    def probe_received(self, peer: str, frame: LinkProbe) -> None:
        if self._is_sound_follower(frame.term):
            self._core.network.send(peer, LinkEcho(frame.began_ms, self._core.journal.last_index, frame.padding))

    def echo_received(self, peer: str, frame: LinkEcho) -> None:
        """Sends the next probe, or counts the member as proven."""
        core, delay = self._core, self._delay
        if delay is None or frame.began_ms != delay.compared_ms or not self._is_sound_follower(delay.term):
            return
        now_ms = core.clock.monotonic_ms()
        if now_ms - frame.began_ms > core.times.slow_margin_ms:
            return
        if len(frame.padding) < delay.proof_bytes:
            size = min(PROBE_GROWTH * len(frame.padding), delay.proof_bytes)
            core.network.send(peer, LinkProbe(delay.term, frame.began_ms, bytes(size)))
            return
        delay.proven[peer] = frame.last_index
        # Only the longest log gets all their votes. This node is last among equals, since its link alone may be slow.
        logs = delay.proven | {core.node_id: core.journal.last_index}
        if len(logs) >= core.membership.grants_needed():
            verdict = ReplaceLeader(delay.term, str(core.library.leader), max(logs, key=logs.__getitem__))
            core.send_to_others(verdict)
            self.verdict_received(core.node_id, verdict)

    def verdict_received(self, peer: str, frame: ReplaceLeader) -> None:
        """The successor campaigns. The leader steps down, and sends its clients away without waiting for its lag."""
        core, library = self._core, self._core.library
        # Every member waits, because a load that follows the leader would otherwise drive it from node to node.
        self._delay, self._may_compare_ms = None, core.clock.monotonic_ms() + STEP_ASIDE_PAUSE_MS
        if frame.leader == core.node_id:
            if library.leads and library.term == frame.term:
                core.log("leader_stepped_down", reason="its network is slow", term=library.term)
                library.step_down()
            if not library.leads:
                core.pace.assume_lag()
        else:
            if peer != core.node_id:  # The sender's own link to the leader is likely to be the slowest.
                core.network.send(frame.leader, frame)
            if frame.successor == core.node_id:
                self._voting.timeout_now_received(frame.leader, TimeoutNow(frame.term))
        core.request_step()
