"""Hash reports between members, and the stop of a node that diverged (P18).

Rules:
- The leader compares the hashes in all replies of its followers.
- A follower that the leader reports as diverged asks the other members itself. It stops only when a majority agrees on
  a hash that differs from its own. So no single member, not even the leader, can stop another.
- Without a majority nobody stops, so each side checks its own data for damage (P26).
"""

from typing import assert_never

from falconq_cluster.common.errors import StopProcess
from falconq_cluster.server.raft.core import Core
from falconq_cluster.server.raft.divergence.check import DivergenceCheck, Verdict
from falconq_cluster.server.raft.frames import AppendReply, Diverged, HashQuery, HashReply
from falconq_cluster.server.raft.leadership.leader import LeaderDuties

ASK_AGAIN_MS = 500
"""Replies take a round trip; after this long, the leader's next report makes this node ask again."""


class DivergenceReaction:
    """One node's reports, queries and reactions to a difference."""

    def __init__(self, core: Core, leading: LeaderDuties) -> None:
        self._core = core
        self._leading = leading
        self._doubt = DivergenceCheck(
            members_count=lambda: len(core.membership.voters), digest_at=core.replica.digest_at
        )
        """The comparison of hashes that this node runs itself after its leader has reported it as diverged."""
        self._asked_ms = 0
        self._checked_index = 0
        """The last disputed index for which this node has requested a check."""

    def append_reply_received(self, peer: str, frame: AppendReply) -> None:
        """Compare the hash in a follower's reply to entries."""
        self._compare(peer, frame.applied_index, frame.applied_hash)

    def query_received(self, peer: str, frame: HashQuery) -> None:
        """Send this node's hash at the index, or an empty one when it is no longer kept."""
        self._core.network.send(peer, HashReply(frame.index, self._core.replica.digest_at(frame.index) or b""))
        if peer == self._core.library.leader:
            self._check_own_data(frame.index)

    def reply_received(self, peer: str, frame: HashReply) -> None:
        """Count a member's hash; stop this node when a majority confirms that it diverged."""
        self._compare(peer, frame.index, frame.digest)
        doubt = self._doubt
        if not doubt.is_disputed or frame.index != doubt.disputed_index or not self._core.membership.counts(peer):
            return
        verdict = doubt.reported(peer, index=frame.index, digest=frame.digest)
        match verdict:
            case Verdict.SELF_DIVERGED:
                _stop(frame.index)
            case Verdict.PEER_DIVERGED:
                self._core.log("difference_not_confirmed", leader=self._core.library.leader, index=frame.index)
                doubt.settled()
            case Verdict.AGREES | Verdict.UNDECIDED:
                pass
            case _:
                assert_never(verdict)

    def diverged_received(self, peer: str, frame: Diverged) -> None:
        """Check the leader's report that this node diverged, by asking every member."""
        core = self._core
        is_leader = core.library.leader == peer and core.library.term == frame.term
        if not is_leader or not core.membership.counts(peer) or core.replica.digest_at(frame.index) is None:
            return
        now = core.clock.monotonic_ms()
        if self._doubt.is_disputed and now - self._asked_ms < ASK_AGAIN_MS:
            return
        self._asked_ms = now
        self._doubt.dispute(frame.index)
        core.log("difference_alleged", leader=peer, index=frame.index)
        core.send_to_others(HashQuery(frame.index))

    def _compare(self, peer: str, index: int, digest: bytes) -> None:
        self._leading.check_digest(peer, index=index, digest=digest)
        if self._leading.self_diverged_index:
            _stop(self._leading.self_diverged_index)
        self._check_own_data(self._leading.disputed_index)

    def _check_own_data(self, disputed_index: int) -> None:
        if disputed_index not in (0, self._checked_index):
            self._checked_index = disputed_index
            self._core.request_check()


def _stop(index: int) -> None:
    reason = f"a majority wrote something else than this node up to entry {index}"
    raise StopProcess(reason)
