"""Checks between a peer's frame and PySyncObj, which keep frames away from the library's bugs.

Rules:
- Each check names the bug in docs/internals/pysyncobj.md that it guards against.
- A follower never shortens a log that matches (S2), and never uses a commit index beyond its verified (S1) and synced
  (P2) entries.
- A leader counts a reply only for its own term, member and reset (S11, S12, L1).
"""

from typing import Protocol

import msgspec

from falconq_cluster.server.raft.frames import AppendEntries, AppendReply


class LogView(Protocol):
    """The part of the journal that the guards read."""

    @property
    def first_index(self) -> int: ...
    @property
    def last_index(self) -> int: ...
    @property
    def last_term(self) -> int: ...
    @property
    def synced_index(self) -> int: ...
    def term_at(self, index: int) -> int | None:
        """Term of the entry, or None when the log does not hold it."""


class StrippedAppend(msgspec.Struct, frozen=True):
    """An AppendEntries without the entries that the log already holds."""

    previous_index: int
    previous_term: int
    entries: list[tuple[bytes, int, int]]
    verified_index: int
    """The last index at which the log is known to match the leader's after the append. It is 0 unless `joins`."""
    joins: bool
    """Whether the log holds (previous_index, previous_term)."""


def strip_matching(frame: AppendEntries, log: LogView) -> StrippedAppend:
    """Remove the entries that the log holds with the same term, so that the library can't truncate them (S2).

    If all entries match, the result is an empty append after the log's last entry. So a late or repeated frame never
    shortens the log.
    """
    end = frame.previous_index + len(frame.entries)
    if frame.previous_index > log.last_index:
        return StrippedAppend(frame.previous_index, frame.previous_term, [], 0, joins=False)
    known = log.term_at(frame.previous_index)
    if known is not None and known != frame.previous_term:
        return StrippedAppend(frame.previous_index, frame.previous_term, [], 0, joins=False)
    position = 0
    if known is None:  # Entries before the log's first one are committed, so they match the leader's.
        position = min(len(frame.entries), log.first_index - frame.previous_index)
        end = max(end, log.first_index)
    while position < len(frame.entries) and log.term_at(frame.entries[position][1]) == frame.entries[position][2]:
        position += 1
    entries = frame.entries[position:]
    if not entries:
        return StrippedAppend(log.last_index, log.last_term, [], end, joins=True)
    previous_index = entries[0][1] - 1
    previous_term = log.term_at(previous_index)
    if previous_term is None:
        message = f"entry {entries[0][1]} does not join a log of {log.first_index}..{log.last_index}"
        raise AssertionError(message)
    return StrippedAppend(previous_index, previous_term, entries, end, joins=True)


def clamp_commit(*, leader_commit: int, verified_index: int, synced_index: int) -> int:
    """The commit index that a follower may use: verified against this leader's log (S1) and synced here (P2)."""
    return min(leader_commit, verified_index, synced_index)


def conflict_next_index(frame: AppendEntries, log: LogView, commit_index: int) -> int:
    """Returns the index that the leader should send next after a log mismatch: the start of the conflicting term.

    It is always above the follower's commit index, because both logs are equal up to there.
    """
    if frame.previous_index > log.last_index:
        return log.last_index + 1
    term = log.term_at(frame.previous_index)
    index = frame.previous_index
    while index - 1 > commit_index and log.term_at(index - 1) == term:
        index -= 1
    return max(index, commit_index + 1)


def is_reply_current(reply: AppendReply, *, term: int, epoch: int, last_index: int) -> bool:
    """Whether a reply belongs to this term (S11) and, if it resets, follows the latest reset (L1)."""
    if reply.term != term or reply.next_index < 1 or reply.next_index > last_index + 1:
        return False
    return reply.epoch == epoch if reply.reset else True


class VoteTally:
    """Counts each voter once per term (S12)."""

    def __init__(self) -> None:
        self._term = 0
        self._voters: set[str] = set()

    def is_new(self, *, voter: str, term: int) -> bool:
        """Count the voter; False when it was counted in this term before, or the term is over."""
        if term > self._term:
            self._term = term
            self._voters = set()
        if term < self._term or voter in self._voters:
            return False
        self._voters.add(voter)
        return True
