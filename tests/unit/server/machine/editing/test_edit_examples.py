"""Histories that the random ones of test_edit_model.py once failed on."""

import pytest

from falconq_cluster.server.machine.commands.deliver import SettleKind
from falconq_cluster.server.machine.stored_settings import Scheduler
from tests.unit.server.machine.edit_model import AmendingAndModel


@pytest.mark.parametrize("kind", SettleKind)
def test_a_consume_is_refused_only_while_a_settled_message_is_still_in_flight(kind: SettleKind):
    """The model forgot a message that waits for its redelivery."""
    state = AmendingAndModel()
    state.start(policy=Scheduler())
    state.publish(count=1, delay_ms=0, level=0, partition=0, ttl_ms=0)
    state.lease(consumer="x", count=1)
    state.settle(consumer="x", kind=kind, pick=0)
    state.pull(attempt="", consumer="x", count=1, partition=0)
    state.pull_seek_and_cancel_in_one_command(consumer="x", count=1, pick=0)
    state.teardown()
