"""The vote of the members on a snapshot's rolling hash, before it is installed (P8, P18).

Rules:
- The snapshot's source has one vote, and so has each *witness*, which is another member that is asked for its hash.
  More than half of the votes must be for the snapshot.
- A majority of all members decides at once. Otherwise the vote ends when all witnesses have answered, or on a timeout.
- So a single diverged member blocks nothing, and a diverged source is outvoted.
"""

from collections import Counter
from collections.abc import Collection


class Witnesses:
    """The votes on one snapshot."""

    def __init__(self, *, members_count: int, digest: bytes, asked: Collection[str]) -> None:
        """`digest` is the snapshot's; `asked` are the witnesses, without its source."""
        self._majority = members_count // 2 + 1
        self._digest = digest
        self._silent = set(asked)
        self._votes = Counter({digest: 1})

    def spoke(self, witness: str, digest: bytes) -> None:
        """Count the witness's own hash; an empty one means that it has none, and is not a vote."""
        if digest and witness in self._silent:
            self._silent.remove(witness)
            self._votes[digest] += 1

    @property
    def agree(self) -> bool:
        """Whether more than half of the votes match the snapshot."""
        return 2 * self._votes[self._digest] > self._votes.total()

    @property
    def are_decided(self) -> bool:
        """Whether all witnesses have answered, or a majority of the members agrees on one hash."""
        return not self._silent or max(self._votes.values()) >= self._majority
