"""A redelivery may be a year ahead from cluster version 14 on. Older versions keep their limit of a week."""

import pytest

from falconq_cluster.server.machine.commands.deliver import SettleKind
from falconq_cluster.server.machine.stored_settings import TopicConfig
from tests.unit.server.machine.helpers import node_of_version
from tests.unit.server.machine.leasing import lease_pull, places, settle

DAY_MS = 86_400_000


def leased(version):
    node = node_of_version(version)
    node.add_topic("t", TopicConfig())
    node.publish("job")
    [place] = places(node.result(lease_pull(1)))
    return node, place


@pytest.mark.parametrize(
    ("version", "kind", "days"),
    [(14, SettleKind.NACK, 365), (14, SettleKind.RELEASE, 365), (13, SettleKind.RELEASE, 7)],
)
def test_only_an_old_version_returns_a_message_after_a_week(version, kind, days):
    node, place = leased(version)
    assert settle(node, kind, place, ms=365 * DAY_MS) == 1
    for step_ms, expected in ((6 * DAY_MS, []), (2 * DAY_MS, [place] if days == 7 else [])):
        node.now_ms += step_ms
        assert places(node.result(lease_pull(1))) == expected


@pytest.mark.parametrize(("version", "days"), [(13, 7), (14, 365)])
def test_a_longer_nack_is_refused(version, days):
    node, place = leased(version)
    assert settle(node, SettleKind.NACK, place, ms=days * DAY_MS + 1) == 0
    assert settle(node, SettleKind.NACK, place, ms=days * DAY_MS) == 1
