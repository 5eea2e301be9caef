"""Pulls reserve room for their responses before they take messages."""

import pytest

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.pulls import PullRequest
from falconq_cluster.server.broker.limits import BrokerLimits
from falconq_cluster.server.config.tuning import MIB
from tests.unit.server.broker import service_rig
from tests.unit.server.broker.topics_rig import Rig

LARGE = '"' + "x" * 900_000 + '"'


def test_pulls_whose_responses_nobody_reads_stop_at_the_budget_and_the_refused_ones_take_nothing():
    rig = Rig(limits=BrokerLimits(unread_bytes_max=4 * MIB))
    for _ in range(12):
        rig.publish(LARGE)
    dispatcher, results = rig.pulls["n2"], []

    def leave_unread(result):
        results.append(result)
        if not isinstance(result, FalconQError):
            dispatcher.responses.unread_bytes += len(result.slices[0].stored.records)

    for _ in range(12):
        dispatcher.pull(PullRequest(topic="t", consumer="c", deadline_ms=1 << 50), leave_unread)
    rig.cluster.settle()
    rig.cluster.advance(20)  # The second group of pulls waits for the workers of the first.
    refused = [result.code.code for result in results if isinstance(result, FalconQError)]
    assert refused == ["overloaded"] * 7
    assert rig.cluster["n1"].engine.views().pending("t", "c") == [7, 0]
    assert dispatcher.responses.reserved_bytes == 0


def test_pulls_beyond_the_reserved_room_wait_for_it_and_are_all_served():
    rig = Rig("a", "b", limits=BrokerLimits(unread_bytes_max=2 * MIB))
    rig.put("a", *map(str, range(10)))
    rig.put("b", *map(str, range(10)))
    budget = rig.pulls["n2"].responses
    results = []
    for _ in range(9):
        rig.pulls["n2"].pull(PullRequest(topic="a", consumer="c", deadline_ms=1 << 50), results.append)
    assert budget.reserved_bytes == 2 * MIB
    assert len(rig.ask("a", "b", count=50).got) == 11
    assert [result.count for result in results] == [1] * 9
    assert (budget.reserved_bytes, budget.unread_bytes) == (0, 0)


async def test_messages_hold_their_room_until_their_handler_gets_its_turn():
    rig = service_rig.Rig("n1")
    await rig.publish(LARGE)
    service = rig.services["n1"]
    pull = service.pull(PullRequest(topic="t", consumer="c", deadline_ms=rig.deadline_ms))
    pull.send(None)
    rig.cluster.settle()
    assert len(LARGE) <= service.responses.reserved_bytes < MIB
    with pytest.raises(StopIteration):
        pull.send(None)
    assert service.responses.reserved_bytes == 0
