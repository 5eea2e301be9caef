"""Which of the jobs that have hung together count a failure."""

from __future__ import annotations

from falconq_cluster.supervisor.history import History


def failing(history, *names):
    """Takes hung jobs in the order of their starts."""
    hung = [(float(at), ("t", "c", name), name) for at, name in enumerate(names)]
    excused = {name for _, _, name in history.excuse(hung)}
    return [name for name in names if name not in excused]


def test_jobs_behind_the_same_culprit_are_excused_each_time():
    history = History()
    assert [failing(history, "culprit", "a", "b") for _ in range(3)] == [["culprit"]] * 3


def test_jobs_that_hang_by_themselves_fail_together_in_their_second_run():
    history = History()
    assert failing(history, "a", "b", "c", "d") == ["a"]
    assert failing(history, "b", "c", "d", "new") == ["b", "c", "d"]
