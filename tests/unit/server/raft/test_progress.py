"""An entry's own sync is found among the latest ones, or none is shown."""

from itertools import count

from falconq_cluster.server.raft.progress import SYNCS_KEPT, EntryProgress, Progress


def test_each_entry_has_the_sync_that_covered_it_first():
    progress = Progress(count(1).__next__)
    for last_index in (3, 7):
        progress.sync_began(last_index)
        progress.sync_ended()
    progress.apply_began()
    assert progress.of(3) == EntryProgress(1, 2, 5)
    assert progress.of(4) == progress.of(7) == EntryProgress(3, 4, 5)
    assert progress.of(8) == EntryProgress(0, 0, 5)


def test_a_sync_that_may_be_forgotten_is_not_replaced_by_a_later_one():
    progress = Progress(lambda: 1)
    for last_index in range(10, 10 + SYNCS_KEPT):
        progress.sync_began(last_index)
        progress.sync_ended()
    assert progress.of(5).sync_ended_ns == 0
    assert progress.of(11).sync_ended_ns == 1
