"""Estimates the current time on the leader, from the wall clocks of a majority (P11).

No single clock is trusted, not even the leader's. The time lies in a range: a majority's clocks have reached its start,
and a majority's have not passed its end. When all members answer, both are the median clock. When one of three is down
and the other two disagree, the range reaches from one to the other, so a wrong clock moves nothing then either.
"""

from collections.abc import Sequence

from falconq_cluster.server.clock import Clock

AGREEMENT_MS = 1000
"""Clocks that differ by no more than this agree.

If a majority agrees with the leader's clock, that clock is used, because it is read without a network delay.
"""


class WallClocks:
    """The wall clocks that followers have sent with their replies to keepalives."""

    def __init__(self, clock: Clock, *, valid_ms: int) -> None:
        """A reading is ignored after `valid_ms`, because its clock may have been set since."""
        self._clock = clock
        self._valid_ms = valid_ms
        self._readings: dict[str, tuple[int, int]] = {}
        """By member, its wall clock and the monotonic time at which that arrived."""

    def heard(self, member: str, wall_ms: int) -> None:
        """Takes a member's reading. It is 0 in a reply that answers no keepalive."""
        if wall_ms:
            self._readings[member] = wall_ms, self._clock.monotonic_ms()

    def range_ms(self, voters: Sequence[str]) -> tuple[int, int] | None:
        """Returns the earliest and latest time that it can be now, or None without the readings of a majority."""
        now_ms, own_ms, majority = self._clock.monotonic_ms(), self._clock.wall_ms(), len(voters) // 2 + 1
        readings = (self._readings[name] for name in voters if name in self._readings)
        others = [wall_ms + now_ms - at_ms for wall_ms, at_ms in readings if now_ms - at_ms <= self._valid_ms]
        walls_ms = sorted([own_ms, *others])
        if len(walls_ms) < majority:
            return None
        if sum(abs(wall_ms - own_ms) <= AGREEMENT_MS for wall_ms in walls_ms) >= majority:
            return own_ms, own_ms
        return walls_ms[-majority], walls_ms[majority - 1]
