"""The vote on a difference between replicas, by their rolling hashes at one index (P18).

Rules:
- Replicas report (index, rolling hash) with their replies; the hashes of all members at one index decide.
- A member that restarted or came back by snapshot has no earlier hash, so later ones decide too.
- The majority continues, and the minority stops.
- Until there is a majority, the leader accepts no commands.
"""

import enum
from collections.abc import Callable


class Verdict(enum.Enum):
    """What to do after a report."""

    AGREES = "agrees"
    UNDECIDED = "undecided"
    """Hashes differ without a known majority: ask the other members, accept no commands."""
    PEER_DIVERGED = "peer_diverged"
    SELF_DIVERGED = "self_diverged"


class DivergenceCheck:
    """Compares the members' rolling hashes at one index."""

    def __init__(self, *, members_count: Callable[[], int], digest_at: Callable[[int], bytes | None]) -> None:
        self._members_count = members_count
        self._digest_at = digest_at
        self.disputed_index = 0
        """The index at which hashes differ; 0 without a known difference."""
        self._own = b""
        """This node's hash at that index."""
        self._votes: dict[str, bytes] = {}
        self._later: dict[str, tuple[int, bytes]] = {}
        """For each peer, the last (index, hash) after the disputed index at which it differed from this node."""

    @property
    def is_disputed(self) -> bool:
        """Whether a difference is undecided."""
        return self.disputed_index != 0

    def reported(self, peer: str, *, index: int, digest: bytes) -> Verdict:
        """Compare a member's hash at `index` with this node's."""
        if not digest:
            return Verdict.AGREES
        if not self.is_disputed:
            if self._digest_at(index) in (None, digest):
                return Verdict.AGREES
            self.dispute(index)
        if index == self.disputed_index:
            self._votes[peer] = digest
        elif index < self.disputed_index or (own := self._digest_at(index)) is None:
            return Verdict.UNDECIDED
        elif digest == own:
            self._votes[peer] = self._own
        else:
            self._later[peer] = index, digest
            is_outvoted = list(self._later.values()).count((index, digest)) > self._members_count() // 2
            return Verdict.SELF_DIVERGED if is_outvoted else Verdict.UNDECIDED
        return self._judge(self._own)

    def dispute(self, index: int) -> None:
        """Start a vote on an index whose hash this node has."""
        self.disputed_index = index
        self._own = self._digest_at(index) or b""
        self._votes, self._later = {}, {}

    def settled(self) -> None:
        """End the vote."""
        self.disputed_index = 0
        self._votes, self._later = {}, {}

    def _judge(self, own: bytes) -> Verdict:
        majority = self._members_count() // 2 + 1
        tally: dict[bytes, int] = {own: 1}
        for digest in self._votes.values():
            tally[digest] = tally.get(digest, 0) + 1
        if tally[own] >= majority:
            return Verdict.PEER_DIVERGED
        if max(tally.values()) >= majority:
            return Verdict.SELF_DIVERGED
        return Verdict.UNDECIDED

    def diverged_peers(self) -> list[str]:
        """Members whose hash at the disputed index is not this node's."""
        return sorted(peer for peer, digest in self._votes.items() if digest != self._own)
