"""Recent log entries with operations of this node's clients, and how long they took.

Rules:
- An entry is remembered when it is applied, before its requests are answered.
"""

from falconq_cluster.server.broker.api.entry_times import EntryTimes
from falconq_cluster.server.clock import Clock
from falconq_cluster.server.raft.ports import RaftView

KEPT = 1024
"""This many entries are remembered. That is enough, because a request is answered soon after its entry is applied."""


class RecentEntries:
    """The times of the latest entries, by their index."""

    def __init__(self, raft: RaftView, clock: Clock) -> None:
        self._raft = raft
        self._clock = clock
        self._times: list[EntryTimes | None] = [None] * KEPT

    def applied(self, index: int, made_ns: int) -> None:
        """Records the times of an entry that was just applied. Its command was made at `made_ns`."""
        progress = self._raft.progress_of(index)
        self._times[index % KEPT] = EntryTimes(
            index,
            made_ns,
            progress.sync_began_ns,
            progress.sync_ended_ns,
            progress.apply_began_ns,
            self._clock.monotonic_ns(),
        )

    def times_of(self, index: int) -> EntryTimes | None:
        """Returns an entry's times, or None if it had no request of this node's clients or is too old."""
        times = self._times[index % KEPT]
        return times if times is not None and times.index == index else None
