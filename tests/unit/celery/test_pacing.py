"""When a Celery worker pulls, and for how many tasks."""

from falconq_cluster.celery.transport.pacing import PULLS_MAX, Pacing

PULL_S, PREFETCH = 0.004, 8


def behind_backlog(held_s, *, may_overlap=True):
    """Its last pull has filled the channel at the time 0."""
    pacing = Pacing(may_overlap=may_overlap)
    for _ in range(50):
        pacing.settled(held_s)
        pacing.began(PREFETCH)
        pacing.ended(PREFETCH, PREFETCH, PREFETCH, (-PULL_S, 0))
    return pacing


def test_processes_that_end_slow_tasks_pull_side_by_side_and_never_beyond_the_prefetch_limit():
    pacing, counts = behind_backlog(held_s=1), []
    for room in range(1, PREFETCH + 1):
        if count := pacing.count_for(room, now=0.001):
            pacing.began(count)
            counts.append(count)
        assert pacing.count_for(room, now=0.001) == 0
    assert counts == [1] * PULLS_MAX


def test_quick_tasks_share_a_pull_that_does_not_wait_for_a_slow_one():
    pacing = behind_backlog(held_s=0.001)
    assert [pacing.count_for(room, now=0.001) for room in (1, PREFETCH - 1, PREFETCH)] == [0, 0, PREFETCH]
    assert pacing.count_for(PREFETCH - 1, now=2 * PULL_S) == PREFETCH - 1
    pacing.began(PREFETCH - 1)
    assert pacing.count_for(PREFETCH, now=1) == 0


def test_an_idle_worker_has_one_long_poll_and_begins_it_at_once():
    pacing = behind_backlog(held_s=0.001)
    pacing.began(PREFETCH)
    assert pacing.ended(PREFETCH, 1, PREFETCH, (0, 1)) == 0
    assert pacing.count_for(PREFETCH - 1, now=1) == PREFETCH - 1
    pacing.began(PREFETCH - 1)
    assert pacing.count_for(PREFETCH, now=1) == 0


def test_a_worker_with_a_buffer_has_one_pull_at_a_time_so_that_its_tasks_keep_their_order():
    pacing = behind_backlog(held_s=1, may_overlap=False)
    pacing.began(1)
    assert pacing.count_for(PREFETCH, now=1) == 0
