"""A cluster accepts no schedule whose runs an older leader would refuse."""

import pytest

from tests.unit.broker.loopback import settled
from tests.unit.gateway.rig import ask


@pytest.mark.parametrize(
    ("priority", "version", "expected"),
    [("high", 10, 201), ("normal", 9, 501), ("normal", 10, 501), ("normal", 11, 201)],
)
async def test_a_priority_that_only_newer_nodes_know_waits_for_the_upgrade(rig, priority, version, expected):
    rig.service.use(cluster := settled("n1", leader="n1"))
    cluster.raise_to_latest(version)
    rig.service.add_topic("orders")
    body = {"everyMs": "1h", "message": 1, "priority": priority}
    status, shown, _ = await ask(rig, "PUT", "/v1/topics/orders/schedules/hourly", body)
    assert status == expected, shown
