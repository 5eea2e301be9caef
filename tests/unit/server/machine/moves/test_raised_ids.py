"""Ids can be raised, and never fall or outgrow their formats."""

import random

import pytest

from falconq_cluster.server.machine.commands.base import Done
from falconq_cluster.server.machine.commands.cluster import RaiseIds
from falconq_cluster.server.machine.operations.ids import RAISED_INDEX_MAX
from falconq_cluster.server.raft.fresh_ids import EPOCH_MS, LEAP_MIN, fresh_id_index
from falconq_cluster.server.sqs.sending import sequence_number
from tests.unit.server.machine.helpers import Node

YEAR_MS = 365 * 86_400_000
NOW_MS = EPOCH_MS + 2 * YEAR_MS
pytestmark = pytest.mark.rule("P14")


def test_ids_rise_to_the_given_index_and_never_fall():
    node = Node()
    assert node.result(RaiseIds(0, 5000)) == Done()
    assert node.machine.id_index == 5000
    assert node.result(RaiseIds(0, 70)) == Done()
    assert node.result(RaiseIds(0, RAISED_INDEX_MAX + 1)).code == "precondition_failed"
    assert node.machine.id_index == 5002


def test_a_later_restore_begins_above_all_that_a_busy_earlier_one_has_issued():
    first, second = (fresh_id_index(40, NOW_MS + ms, random.Random(1).randbytes) for ms in (0, 1000))
    assert first + 5000 < second


@pytest.mark.parametrize(("id_index", "wall_ms"), [(40, 0), (10**12, NOW_MS)], ids=["is behind", "was ahead"])
def test_two_restores_are_far_apart_although_a_clock(id_index, wall_ms):
    first, second = (fresh_id_index(id_index, wall_ms, random.Random(seed).randbytes) for seed in (1, 2))
    assert min(first, second) >= id_index + LEAP_MIN
    assert abs(first - second) > 10**9


@pytest.mark.parametrize("years", [2, 31, 32, 75, 8000])
def test_no_clock_makes_ids_outgrow_their_formats(years):
    fresh = fresh_id_index(40, EPOCH_MS + years * YEAR_MS, random.Random(1).randbytes)
    last = fresh + 10**12
    assert fresh > 40
    assert len(sequence_number(f"{last}.999999")) == len(sequence_number("1.0"))
    assert last < 2**44, "the numbers of topics and consumers have 64 bits, of which 20 count within an entry"
