"""Decides when a channel of a worker pulls, and for how many messages.

- The pulls in flight and the messages that the channel holds never exceed its prefetch limit together.
- While there is a backlog, a process that becomes free does not wait for another process's pull. Concurrent pulls may
  complete in either order, which would reorder prefetched tasks. So they are used only if the worker has no prefetch
  buffer.
- Quick tasks are batched into one pull instead, because each pull costs every node a commit, which takes longer than
  such a task.
"""

PULLS_MAX = 4
QUICK_PULLS = 2
"""Tasks are quick if the channel holds them for less than the time of this many pulls."""
GATHER_S_MAX = 0.015
"""The longest delay of a pull while it waits for quick tasks to finish.

An acknowledgement waits only a little longer than this for a pull that can carry it.
"""
WEIGHT = 1 / 8
"""The share of the latest time in a moving average."""


class Pacing:
    """The pulls of one channel. All times are monotonic, and in seconds."""

    def __init__(self, *, may_overlap: bool = False) -> None:
        self.may_overlap = may_overlap
        self._counts: list[int] = []
        """The number of messages that each pull in flight has asked for."""
        self._has_backlog = False
        self._pull_s = self._held_s = 0.0
        self._gather_until = 0.0
        self._full_room = 0
        """The number of free prefetch slots that the channel will have once its last pull's tasks are settled."""

    def count_for(self, room: int, now: float) -> int:
        """Returns for how many messages a new pull should ask, which is 0 if none should begin."""
        if room < self._full_room and now < self._gather_until:
            return 0
        most = PULLS_MAX if self.may_overlap and self._has_backlog and not self._are_quick else 1
        return max(room - sum(self._counts), 0) if len(self._counts) < most else 0

    def began(self, count: int) -> None:
        self._counts.append(count)

    def ended(self, count: int, received_count: int, room: int, times: tuple[float, float]) -> float:
        """Notes a pull with the times of its start and its end. Returns for how long the next one may wait.

        `room` is the channel's number of free prefetch slots before it gets the messages.
        """
        self._counts.remove(count)
        began_at, now = times
        self._has_backlog = received_count == count
        # Only full pulls are timed, because any other may have been a long poll that waited for a message.
        if self._has_backlog:
            self._pull_s += WEIGHT * (min(now - began_at, GATHER_S_MAX) - self._pull_s)
        wait_s = min(QUICK_PULLS * self._pull_s, GATHER_S_MAX) if self._has_backlog and self._are_quick else 0.0
        self._gather_until, self._full_room = now + wait_s, room
        return wait_s

    def settled(self, held_s: float) -> None:
        """Notes for how long the channel has held a message. One slow task among quick ones changes little."""
        self._held_s += WEIGHT * (min(held_s, 2 * QUICK_PULLS * GATHER_S_MAX) - self._held_s)

    @property
    def _are_quick(self) -> bool:
        return self._held_s < QUICK_PULLS * self._pull_s
