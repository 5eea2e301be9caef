"""The rules by which `make bench ARGS=cost` judges and records its counts."""

import pytest

from bench.cost.paths import PATHS
from bench.cost.recorded import Figure, Recorded


@pytest.fixture
def recorded():
    return Recorded("reference", {"pull": Figure(0.5, "It checks quotas."), "publish": Figure(1.0, "It is new.")})


def test_a_path_fails_from_two_percent_above_its_own_figure(recorded):
    assert recorded.grown({"pull": 0.509, "publish": 0.7}) == []
    assert recorded.grown({"pull": 0.511, "publish": 1.019}) == ["pull"]


def test_a_path_without_a_figure_fails(recorded):
    assert recorded.grown({"new": 0.1}) == ["new"]


@pytest.mark.parametrize("reason", ["", "  "])
def test_without_a_reason_figures_only_fall(recorded, reason):
    recorded.update({"pull": 0.4, "publish": 1.01, "new": 1.0}, reason)
    assert recorded.figures == {"pull": Figure(0.4, "It checks quotas."), "publish": Figure(1.0, "It is new.")}


def test_a_reason_is_stored_with_the_figures_that_it_raises(recorded, tmp_path):
    recorded.update({"pull": 0.6, "publish": 1.002}, "It signs leases.")
    recorded.write(tmp_path / "recorded.json")
    figures = Recorded.read(tmp_path / "recorded.json").figures
    assert figures == {"pull": Figure(0.6, "It signs leases."), "publish": Figure(1.0, "It is new.")}


def test_each_path_has_a_recorded_figure_with_a_reason():
    figures = Recorded.read().figures
    assert figures.keys() == PATHS.keys()
    assert all(figure.reason for figure in figures.values())
