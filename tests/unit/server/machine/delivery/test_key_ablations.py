"""Scenarios on one state machine notice the disabled guards of key queues that have no seed of the simulation."""

import pytest

from tests.sim.ablations import keys
from tests.unit.server.machine.delivery import test_keys

SCENARIOS = {
    keys.keeps_a_stale_index: "test_a_key_at_its_limit_waits_until_one_of_its_messages_is_settled_or_the_limit_rises",
    keys.overtakes_blocked: "test_blocked_messages_of_an_earlier_version_keep_their_order_and_stop_no_other_key",
    keys.shares_a_key_between_workers: "test_pulls_of_different_workers_that_share_an_operation_never_share_a_key",
}


@pytest.mark.parametrize("ablation", SCENARIOS)
def test_a_disabled_guard_fails_its_scenario(ablation, monkeypatch):
    scenario = getattr(test_keys, SCENARIOS[ablation])
    for patch in ablation():
        monkeypatch.setattr(*patch)
    with pytest.raises(AssertionError):
        scenario()
