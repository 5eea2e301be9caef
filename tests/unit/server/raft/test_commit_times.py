"""A lag in entries becomes a lag in time (P30)."""

from falconq_cluster.server.raft.commit_times import MARKS_MAX, CommitTimes


def test_the_lag_is_the_age_of_the_oldest_missing_commit():
    times = CommitTimes()
    for index, now_ms in [(10, 1000), (10, 1050), (20, 1100), (30, 1150)]:
        times.note(index, now_ms)
    assert [times.lag_ms(index, 2000) for index in (9, 10, 19, 20, 30)] == [1000, 900, 900, 850, 0]


def test_few_marks_are_kept_and_no_lag_looks_shorter_for_that():
    times = CommitTimes()
    for index in range(1, 10_001):
        times.note(index, index)
    assert len(times._indexes) <= MARKS_MAX
    assert all(times.lag_ms(index, 10_000) >= 9999 - index for index in range(10_000))
    assert times.lag_ms(9900, 10_000) == 99
