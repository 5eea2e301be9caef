"""The time that a majority of wall clocks agrees on (P11)."""

import pytest

from falconq_cluster.server.raft.leadership.wall_clocks import WallClocks
from tests.unit.server.broker.manual_clock import ManualClock

HOUR_MS = 3_600_000
VOTERS = "n1", "n2", "n3", "n4", "n5"


@pytest.mark.parametrize(
    ("count", "others_ms", "expected_ms"),
    [
        (1, [], (0, 0)),
        (3, [], None),
        (3, [HOUR_MS], (0, HOUR_MS)),
        (3, [-HOUR_MS], (-HOUR_MS, 0)),
        (3, [-3, HOUR_MS], (0, 0)),
        (3, [HOUR_MS, HOUR_MS + 5], (HOUR_MS, HOUR_MS)),
        (3, [-HOUR_MS, -2 * HOUR_MS], (-HOUR_MS, -HOUR_MS)),
        (5, [HOUR_MS, HOUR_MS], (0, HOUR_MS)),
        (5, [HOUR_MS, HOUR_MS, HOUR_MS], (HOUR_MS, HOUR_MS)),
    ],
)
def test_the_range_is_what_a_majority_has_reached_and_has_not_passed(count, others_ms, expected_ms):
    clock = ManualClock()
    walls = WallClocks(clock, valid_ms=2000)
    walls.heard("learner", clock.wall_ms() + HOUR_MS)
    for name, ahead_ms in zip(VOTERS[1:], others_ms, strict=False):
        walls.heard(name, clock.wall_ms() + ahead_ms)
    clock.now_ms += 2000
    assert walls.range_ms(VOTERS[:count]) == (expected_ms and tuple(clock.wall_ms() + ms for ms in expected_ms))


def test_old_readings_and_members_that_send_none_do_not_count():
    clock = ManualClock()
    walls = WallClocks(clock, valid_ms=2000)
    walls.heard("n2", clock.wall_ms())
    clock.now_ms += 2001
    walls.heard("n3", 0)
    assert walls.range_ms(VOTERS[:3]) is None
