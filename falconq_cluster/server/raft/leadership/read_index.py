"""Read index: a leader proves its leadership by a round of keepalives that starts after the request (P17).

Rules:
- The read index is the commit index at the time of the request.
- It is returned once a majority has answered a round that started after the request; only members with a disk on
  record count. None had a higher term then, so no other leader had committed entries beyond the index.
- Simultaneous requests share a round.
"""

from collections import deque
from collections.abc import Callable, Sequence

import msgspec

Told = Callable[[int | None], None]
"""Called with the read index, or with None when this node could not prove its leadership."""


class _Question(msgspec.Struct, frozen=True):
    round: int
    """The first round that starts after the request."""
    index: int
    told: Told


class ReadIndexRounds:
    """A leader's rounds, and the requests that wait for them."""

    def __init__(
        self, *, voters: Callable[[], Sequence[str]], counts: Callable[[str], bool], self_counts: Callable[[], bool]
    ) -> None:
        """`voters` are all members that make up majorities."""
        self._voters = voters
        self._counts = counts
        self._self_counts = self_counts
        self._round = 0
        self._replied: dict[str, int] = {}
        self._questions: deque[_Question] = deque()
        """In the order of arrival, so their rounds and indexes never decrease."""

    @property
    def wants_round(self) -> bool:
        """Whether the oldest request waits for a round that has not started."""
        return bool(self._questions) and self._questions[0].round > self._round

    def ask(self, commit_index: int, told: Told) -> None:
        """Call `told(index)` once leadership is confirmed, or `told(None)` when it ends first."""
        self._questions.append(_Question(self._round + 1, commit_index, told))

    def begin_round(self) -> int:
        """Start a round and return its number; numbers are never reused."""
        self._round += 1
        return self._round

    def reply_received(self, peer: str, round_number: int) -> None:
        """Note a peer's reply to a round of this term; a peer whose disk is not on record is ignored (P4)."""
        if self._counts(peer):
            self._replied[peer] = max(self._replied.get(peer, 0), round_number)

    def settle(self) -> None:
        """Answer the requests whose round a majority has confirmed."""
        if not self._questions:
            return
        confirmed = self._confirmed_round()
        while self._questions and self._questions[0].round <= confirmed:
            question = self._questions.popleft()
            question.told(question.index)

    def end(self) -> None:
        """Fail all requests: earlier replies prove nothing after leadership ends."""
        self._replied = {}
        questions, self._questions = self._questions, deque()
        for question in questions:
            question.told(None)

    def _confirmed_round(self) -> int:
        """The last round that a majority has answered; this node's own reply counts at once."""
        voters = self._voters()
        rounds = [self._round] if self._self_counts() else []
        rounds += [self._replied[voter] for voter in voters if voter in self._replied]
        needed = len(voters) // 2 + 1
        return sorted(rounds, reverse=True)[needed - 1] if len(rounds) >= needed else 0
