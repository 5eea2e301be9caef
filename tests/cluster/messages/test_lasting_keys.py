"""A key that a program has chosen outlasts an hour of retries on a real node, and gives way when room is short."""

import asyncio
import shutil

import pytest

from falconq_cluster.client import Client, errors
from falconq_cluster.client.calls.building import new_key
from tests.cluster.support.faketime import FakedClock
from tests.cluster.support.processes import Node, free_ports
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for


@pytest.fixture
def clock(tmp_path):
    return FakedClock(tmp_path)


@pytest.fixture
def node(tmp_path):
    made = Node("n1", tmp_path, *free_ports(1), 0, settings={"admin_token": "a" * 32})
    yield made
    made.kill()


@pytest.fixture
def client(node):
    with Client(node.url, token="a" * 32, timeout_s=DEADLINE_SECONDS) as made:
        yield made


def repeats(client, topic, key):
    return client.publish(topic, "notice", idempotency_key=key).duplicate


def test_chosen_keys_last_a_day_unless_a_window_is_set_and_fill_no_quota(node, clock, client):
    node.start(**clock.environment)
    generated = new_key()
    assert client.put_topic("notices").settings["dedupeWindowMs"] == 0
    assert client.put_topic("brief", {"dedupeWindowMs": "5m"}).settings["dedupeWindowMs"] == 300_000
    client.put_topic("reset", {"dedupeWindowMs": "5m"})
    assert client.put_topic("reset", {"dedupeWindowMs": 0}).settings["dedupeWindowMs"] == 0
    uses = [("notices", "order-17"), ("reset", "order-17"), ("notices", generated), ("brief", "order-17")]
    assert not any(repeats(client, *use) for use in uses)
    secret = client.create_token("small", ["publish:limited"], quotas={"rememberedKeys": 2}).token
    with Client(node.url, token=secret, timeout_s=2) as tenant:
        assert not any(repeats(tenant, "limited", key) for key in ("a", "b"))
        with pytest.raises(errors.QuotaExceeded):
            repeats(tenant, "limited", "c")

    asyncio.run(clock.jump(node, "+23h"))
    assert [repeats(client, *use) for use in uses] == [True, True, False, False]
    with Client(node.url, token=secret, timeout_s=DEADLINE_SECONDS) as tenant:
        assert [repeats(tenant, "limited", key) for key in "cdab"] == [False, False, True, True]
    asyncio.run(clock.jump(node, "+25h"))
    assert not repeats(client, "notices", "order-17")


@pytest.mark.root
def test_keys_beyond_five_minutes_are_forgotten_before_the_disk_is_low(mounted, node, clock, client):
    mounted(node.data, 256)
    node.start(**clock.environment)
    repeats(client, "notices", "order-17")
    asyncio.run(clock.jump(node, "+1h"))
    assert repeats(client, "notices", "order-17")
    # The disk is low below 64 to 96 MiB, and nodes begin to free room at twice that.
    (node.data / "ballast").write_bytes(bytes(shutil.disk_usage(node.data).free - (120 << 20)))
    wait_for("the key is forgotten", lambda: not repeats(client, "notices", "order-17"))
