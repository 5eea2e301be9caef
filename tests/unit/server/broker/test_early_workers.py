"""Workers that come before their topic: they wait for its first message, as for any other."""

import pytest

from falconq_cluster.server.machine.commands.topics import SetTopic
from falconq_cluster.server.machine.stored_settings import TopicSettings
from tests.unit.server.broker.consume_rig import Rig


@pytest.mark.parametrize("start", ["earliest", "latest"])
def test_workers_that_come_before_their_topic_get_its_first_messages(start: str):
    rig = Rig("n1", "n2")
    workers = [rig.consumed("n2", wait_ms=5_000) for _ in range(3)]
    late = rig.consumed("n2", consumer="late", wait_ms=100)
    wrong = rig.consumed("n2", partition=7, wait_ms=5_000)
    rig.cluster.advance(200)
    assert (late.got, late.batch.next_offset, late.batch.pending) == ([], 0, {"low": 0, "high": 0})
    if start == "latest":
        rig.cluster["n1"].submit(SetTopic(0, "t", 0, is_change=False, given=TopicSettings(consumer_start=start)))
        rig.cluster.settle()
    before = rig.pull_count()
    rig.publish('"a"', '"b"')
    assert [worker.got for worker in workers if worker.answers] == [['"a"'], ['"b"']]
    assert rig.pull_count() <= before + 3
    assert wrong.code == "unknown_partition"
    rig.publish('"c"')
    assert workers[2].got == ['"c"']
    assert rig.pulls["n2"].waiting_count == 0
