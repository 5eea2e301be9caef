"""Each test here has a node of its own in memory."""

import pytest

from falconq_cluster.client import Client
from tests.unit.jobs.album import SETTINGS, Album
from tests.unit.jobs.memory_node import memory_node


@pytest.fixture
def url():
    with memory_node() as address:
        yield address


@pytest.fixture
def client(url):
    """Its topic `t` has the consumer `c`. Keys take turns there, and no lease or retry ends by itself."""
    with Client(url) as made:
        made.put_topic("t", {"fairness": "key", "leaseMs": "1h", "retry": {"minMs": "1h", "maxMs": "1h"}})
        made.put_consumer("t", "c")
        yield made


@pytest.fixture
def album():
    with memory_node(**SETTINGS) as address:
        made = Album([address], "albums")
        with made.client:
            yield made
