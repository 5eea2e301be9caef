"""Publishes of one loop iteration share an operation, and each keeps the outcome that it would have had alone."""

from __future__ import annotations

from functools import partial
from typing import Any

from falconq_cluster.broker.limits import BrokerLimits
from falconq_cluster.broker.proposals.partitioner import partition_of_key
from falconq_cluster.machine.commands.topics import SetLimitedTopic, SetTopic
from falconq_cluster.machine.settings import Quotas, TopicSettings
from tests.unit.broker.service_rig import Rig


class Publishers(Rig):
    """Clients of a follower, each with its number as message and key."""

    def __init__(self, limits: BrokerLimits | None = None) -> None:
        super().__init__("n1", "n2", limits=limits)
        self.cluster["n1"].submit(SetTopic(0, "t", 0, is_change=False, given=TopicSettings()))
        self.cluster.settle()
        self.proposals = self.cluster["n2"].proposals
        self.answers: dict[int, Any] = {}

    def begin(self, number: int, priority: int = 0, done: Any = None) -> Any:
        done, deadline_ms = done or partial(self.answers.__setitem__, number), self.cluster.clock.now_ms + 5_000
        service = self.services["n2"]
        return service.begin_publish("t", b"%d" % number, priority, str(number), deadline_ms=deadline_ms, done=done)

    def stored(self) -> list[tuple[int, str, int, int]]:
        self.cluster.settle()
        found = self.proposals.views().peek("t", partition=None, offset=0, count=1000)
        return sorted((int(each.message), each.id, each.partition, each.offset) for each in found)

    def answered(self) -> list[tuple[int, str, int, int]]:
        return sorted((number, each.id, each.partition, each.offset) for number, each in self.answers.items())


async def test_each_is_told_where_its_own_message_is() -> None:
    rig = Publishers(BrokerLimits(merge_count_max=8))
    for number in range(40):
        rig.begin(number, priority=number % 2)
    assert rig.stored() == rig.answered()
    assert [rig.answers[number].priority for number in range(40)] == ["low", "high"] * 20
    assert rig.proposals.metrics.operation_count == 6


async def test_each_follows_its_key_when_the_topic_gets_partitions_meanwhile() -> None:
    rig = Publishers()
    rig.cluster["n1"].submit(SetTopic(0, "t", 0, is_change=True, given=TopicSettings(partitions=5)))
    rig.cluster["n1"].step()
    for number in range(20):
        rig.begin(number)
    assert rig.stored() == rig.answered()
    assert [place[2] for place in rig.answered()] == [partition_of_key(str(number), 5) for number in range(20)]


async def test_a_publisher_that_leaves_or_fails_does_not_affect_the_others() -> None:
    rig = Publishers()
    rig.begin(0).cancel()
    rig.begin(1, done=lambda _: 1 // 0)
    rig.begin(2)
    assert ([place[0] for place in rig.stored()], list(rig.answers)) == ([1, 2], [2])


async def test_a_refusal_reaches_all_and_stores_nothing() -> None:
    rig = Publishers()
    for number in range(3):
        rig.begin(number)
    rig.proposals.stop()
    assert rig.stored() == []
    assert [error.code.code for error in rig.answers.values()] == ["not_ready"] * 3


async def test_publishes_do_not_pass_a_rate_quota_together() -> None:
    rig = Publishers()
    rig.cluster.raise_version(2)
    quotas = Quotas(publishes_per_second=5)
    rig.cluster["n1"].submit(SetLimitedTopic(0, "t", 0, is_change=True, given=TopicSettings(), quotas=quotas))
    rig.cluster.settle()
    for number in range(50):
        rig.begin(number)
    assert len(rig.stored()) == 5
    assert rig.answers[49].code.code == "quota_exceeded"
