"""Polls that wait while their topic or consumer changes."""

from unittest.mock import patch

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.pulls import PullRequest
from falconq_cluster.server.machine.commands.consumers import DeleteConsumer, Seek, Start, StartKind
from falconq_cluster.server.machine.commands.topics import DeleteTopic, SetTopic
from falconq_cluster.server.machine.stored_settings import TopicSettings
from tests.unit.server.broker.lease_rig import Rig
from tests.unit.server.broker.loopback import append


def test_a_waiting_pull_is_answered_when_its_topic_allows_more_in_flight():
    rig = Rig()
    rig.cluster["n1"].submit(SetTopic(0, "t", 0, is_change=False, given=TopicSettings(in_flight_max=1)))
    rig.publish("a", "b")
    assert rig.pull().got == ["a"]
    waiting = rig.pull(wait_ms=10_000)
    assert not waiting.answers
    rig.cluster["n1"].submit(SetTopic(0, "t", 0, is_change=True, given=TopicSettings(in_flight_max=2)))
    rig.cluster.settle()
    assert waiting.got == ["b"]


def test_a_waiting_pull_ends_when_its_consumer_is_deleted_and_goes_on_after_a_seek():
    rig = Rig()
    rig.publish("a")
    assert rig.pull().got == ["a"]
    waiting = rig.pull(wait_ms=10_000)
    rig.cluster["n1"].submit(Seek(0, "t", "c", Start(StartKind.LATEST)))
    rig.cluster.settle()
    assert not waiting.answers
    rig.cluster["n1"].submit(DeleteConsumer(0, "t", "c"))
    rig.cluster.settle()
    assert waiting.got == []


def test_a_waiting_consume_is_refused_when_a_snapshot_brings_its_topic_with_fewer_partitions():
    rig = Rig()
    cluster, answers = rig.cluster, list[object]()
    cluster["n1"].submit(SetTopic(0, "t", 0, is_change=False, given=TopicSettings(partitions=2)))
    cluster.settle()
    request = PullRequest(
        is_consume=True, topic="t", consumer="c", partition=1, wait_ms=500, deadline_ms=cluster.clock.now_ms + 9000
    )
    rig.pulls["n2"].pull(request, answers.append)
    cluster.settle()
    with patch.object(cluster["n2"], "apply", return_value=0):
        for operation in (DeleteTopic(0, "t", 0), append("1")):
            cluster["n1"].submit(operation)
            cluster.settle()
    cluster["n2"].jump(len(cluster.committed))
    cluster.advance(600)
    assert [each.code.code for each in answers if isinstance(each, FalconQError)] == ["unknown_partition"]
