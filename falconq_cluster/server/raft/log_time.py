"""Log time and elapsed time: the leader's two clock readings, as every node sees them (P11).

Rules:
- Neither reading goes back; followers extrapolate both with their monotonic clocks.
- Log time is the one that users compare with their wall clocks. It is slewed toward the wall clocks of a majority,
  running at most 5 % faster or slower, and steps forward to them when it is far behind.
- Entries are stamped with the raw reading of log time. The machine subtracts an offset, which is the total by which
  operators have set the time back (machine/operations/clock.py). So code that compares the raw reading with a wall
  clock must add this offset to the wall clock.
- Elapsed time measures promises such as leases: it follows the leader's monotonic clock alone and never steps.
- It stands still while the cluster has no leader, beyond the time of an election. Nobody can extend a lease then.
- A reading of elapsed time belongs to the term of the leader that made it.
"""

from collections.abc import Sequence

from falconq_cluster.server.clock import Clock

DRAW_PERCENT = 5
"""How much faster or slower than the monotonic clock log time may run to meet the wall clock."""
STEP_MS_MIN = 5000
"""The smallest forward step. A smaller difference from the wall clocks is slewed away within two minutes."""
LEADERLESS_MS_MAX = 1000
"""Only this much of the time without a leader counts as elapsed."""


class LogTime:
    """One node's view of the two readings."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._time_ms = 0
        self._elapsed_ms = 0
        self._term = 0
        """Term of the leader that made `_elapsed_ms`."""
        self.led_ms = 0
        """The elapsed time of the last keepalive, as far as this node knows."""
        self._read_ms = clock.monotonic_ms()
        self._is_known = False
        self._aim: tuple[int, int] | None = None
        """The range toward which a leader slews its log time, as offsets from the monotonic clock."""
        self.excess_ms: int | None = None
        """The last `Keepalive.excess_ms` that this node has sent or received."""

    @property
    def is_known(self) -> bool:
        """Whether this node has had any reading since its start."""
        return self._is_known

    @property
    def term(self) -> int:
        """Term of the leader that made the reading of elapsed time; 0 when there is none."""
        return self._term

    def heard(self, log_time_ms: int, elapsed_ms: int, term: int) -> None:
        """Take the readings of this term's leader, as a keepalive carries them."""
        self._time_ms, self._elapsed_ms, self._term = log_time_ms, elapsed_ms, term
        self._read_ms = self._clock.monotonic_ms()
        self._is_known = True

    def learned(self, log_time_ms: int, elapsed_ms: int, term: int) -> None:
        """Merge the log time and the `counted_ms` of any member (0 for none); later ones that this node knows win.

        Not to be called on a leader: its own readings hold as long as it leads.
        """
        if not log_time_ms:
            return
        known_ms = self.elapsed_ms()
        if term > self._term:
            known_ms, self.led_ms = elapsed_ms, elapsed_ms - LEADERLESS_MS_MAX
        elif term == self._term:
            known_ms, self.led_ms = max(elapsed_ms, known_ms), max(elapsed_ms - LEADERLESS_MS_MAX, self.led_ms)
        self.heard(max(log_time_ms, self.now_ms()), known_ms, max(term, self._term))

    def not_before(self, stamp_ms: int, elapsed_ms: int) -> None:
        """Raise the readings to the stamps of an applied entry, so that the next leader starts no lower."""
        if not self._is_known:
            return
        passed_ms = self._passed_ms()
        now_ms, known_ms = self._time_ms + passed_ms, self._elapsed_ms + passed_ms
        if now_ms < stamp_ms or known_ms < elapsed_ms:
            self.heard(max(stamp_ms, now_ms), max(elapsed_ms, known_ms), self._term)

    def now_ms(self) -> int:
        """The leader's log time, extrapolated; 0 when unknown."""
        return self._time_ms + self._passed_ms() if self._is_known else 0

    def elapsed_ms(self) -> int:
        """The leader's elapsed time, extrapolated; 0 when unknown."""
        return self._elapsed_ms + self._passed_ms() if self._is_known else 0

    def counted_ms(self) -> int:
        """The elapsed time from which a new leader may continue. It leaves out an outage."""
        return min(self.elapsed_ms(), self.led_ms + LEADERLESS_MS_MAX)

    def begin_leading(
        self, *, term: int, last_term: int, last_stamp_ms: int, last_elapsed_ms: int, walls_ms: Sequence[int]
    ) -> None:
        """Start both readings of a new leader, neither below the log's last stamps.

        Log time continues from the highest known reading. Without one, it steps to the median wall clock.

        Elapsed time continues only from a reading of `last_term`, the term of the last entry before this leader's own.
        Every deadline in this log, such as a lease's, was measured with that term's readings, or with those that its
        leader continued from. Another term's leader may have started lower, or higher without these entries. If some
        time is not counted, a deadline expires late, but never early.
        """
        start_ms = self.now_ms()
        if not self._is_known:
            ordered = sorted(walls_ms)
            start_ms = ordered[(len(ordered) - 1) // 2] if ordered else 0
        self._aim = None
        counted_ms = self.counted_ms() if self._term == last_term else 0
        self.led_ms = max(last_elapsed_ms, counted_ms)
        self.heard(max(last_stamp_ms, start_ms), self.led_ms, term)

    def begin_counting(self) -> None:
        """Start elapsed time at the current log time, in a cluster that has not stamped an entry yet."""
        self.heard(self.now_ms(), self.now_ms(), self._term)

    def aim_at(self, range_ms: tuple[int, int] | None) -> None:
        """Slew the leader's log time toward this range, which bounds the current time. None stops the slewing."""
        now_ms = self._clock.monotonic_ms()
        self._aim = None if range_ms is None else (range_ms[0] - now_ms, range_ms[1] - now_ms)

    def step_to(self, log_time_ms: int) -> int:
        """Step forward to this reading if it is far ahead, and return the size of the step."""
        step_ms = log_time_ms - self.now_ms()
        if step_ms < STEP_MS_MIN:
            return 0
        self.heard(log_time_ms, self.elapsed_ms(), self._term)
        return step_ms

    def lead_ms(self) -> int:
        """Advance and return the leader's log time, slewed toward the range of `aim_at` by at most DRAW_PERCENT."""
        if not self._is_known:
            return 0  # This node was elected in this step, and `begin_leading` has not run yet.
        passed_ms = self._passed_ms()
        draw_max = passed_ms * DRAW_PERCENT // 100
        if not draw_max:
            # The stored reading is not updated, so that intervals too short for a correction of 1 ms add up.
            return self._time_ms + passed_ms
        own_ms = self._time_ms - self._read_ms
        gap = 0 if self._aim is None else min(max(own_ms, self._aim[0]), self._aim[1]) - own_ms
        drawn_ms = max(-draw_max, min(draw_max, gap))
        self.heard(self._time_ms + passed_ms + drawn_ms, self._elapsed_ms + passed_ms, self._term)
        return self._time_ms

    def _passed_ms(self) -> int:
        return self._clock.monotonic_ms() - self._read_ms
