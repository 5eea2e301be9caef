"""The fixed seeds of the model would notice a move that leaves out any one table."""

from itertools import chain

import pytest

from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.views.export import Export
from tests.unit.server.machine.mixed.moved import MOVED_TABLES, MovedRun
from tests.unit.server.machine.mixed.whole_flows import MovedWholeFlowRun

MOVED_SEEDS = range(10, 301, 10)
"""These are the seeds with moves that `.ci/run whole-model` runs."""
WHOLE_FLOWS_SEED = 76
"""Only the runs of whole flows have notices of failures."""


@pytest.mark.slow
def test_the_fixed_seeds_move_rows_of_every_table():
    """A comparison of two empty tables proves nothing, so a new table needs operations that fill it in these runs."""
    never_moved = set(MOVED_TABLES)
    plain_runs = map(MovedRun, sorted(MOVED_SEEDS, key=lambda seed: seed not in (10, 90)))  # Two are enough today.
    for run in chain([MovedWholeFlowRun(WHOLE_FLOWS_SEED)], plain_runs):
        run.run()
        never_moved -= run.replicas.effects.keys()
        if not never_moved:
            break
    assert never_moved == set()


def test_a_copy_that_lacks_a_table_which_no_result_shows_is_found(monkeypatch):
    unsent = Export._unsent
    monkeypatch.setattr(Export, "_unsent", lambda self: (row for row in unsent(self) if row[0][:1] != keys.ERRORS))

    def run_until_a_seed_fails():
        for seed in MOVED_SEEDS:
            MovedRun(seed).run()

    with pytest.raises(AssertionError, match="the copy differs from its source in: last errors"):
        run_until_a_seed_fails()
