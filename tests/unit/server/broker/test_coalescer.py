"""Publishes of one loop iteration share an operation, and each keeps the outcome that it would have had alone."""

import json
from typing import Any

import pytest
from msgspec.structs import replace

from falconq_cluster.server.broker.limits import BrokerLimits
from falconq_cluster.server.broker.publish.partitioner import partition_of_key
from falconq_cluster.server.machine.commands.capacity import Capacity
from falconq_cluster.server.machine.commands.codec import decode_command
from falconq_cluster.server.machine.commands.topics import SetLimitedTopic, SetTopic
from falconq_cluster.server.machine.stored_settings import Quotas, TopicSettings
from tests.publishing import batch_of
from tests.unit.server.broker.service_rig import Rig


class Publishers(Rig):
    """Clients of a follower, each with its number as message and key."""

    def __init__(self, limits: BrokerLimits | None = None) -> None:
        super().__init__("n1", "n2", limits=limits)
        self.cluster["n1"].submit(SetTopic(0, "t", 0, is_change=False, given=TopicSettings()))
        self.cluster.settle()
        self.engine = self.cluster["n2"].engine
        self.answers: dict[int, Any] = {}

    def begin(self, number: int, priority: int = 0, done: Any = None, **options: Any) -> Any:
        def keep(result: Any) -> None:
            self.answers[number] = result if isinstance(result, Exception) else result.single()

        message = self.request(**{"message": str(number), "priority": priority, "partition_key": str(number)} | options)
        return self.services["n2"].begin_publish(batch_of([message]), deadline_ms=self.deadline_ms, done=done or keep)

    def stored(self) -> list[tuple[int, str, int, int]]:
        self.cluster.settle()
        found = self.engine.views().peek("t", partition=None, offset=0, count=1000)
        return sorted((int(each.message), each.id, each.partition, each.offset) for each in found)

    def answered(self) -> list[tuple[int, str, int, int]]:
        return sorted((number, each.id, each.partition, each.offset) for number, each in self.answers.items())


async def test_each_is_told_where_its_own_message_is() -> None:
    rig = Publishers(BrokerLimits(merge_count_max=8))
    for number in range(40):
        rig.begin(number, priority=number % 2)
    assert rig.stored() == rig.answered()
    assert [rig.answers[number].priority for number in range(40)] == ["low", "high"] * 20
    assert rig.engine.metrics.operation_count == 6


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
    rig.engine.stop()
    assert rig.stored() == []
    assert [error.code.code for error in rig.answers.values()] == ["not_ready"] * 3


async def test_publishes_do_not_pass_a_rate_quota_together() -> None:
    rig = Publishers()
    quotas = Quotas(publishes_per_second=5)
    rig.cluster["n1"].submit(SetLimitedTopic(0, "t", 0, is_change=True, given=TopicSettings(), quotas=quotas))
    rig.cluster.settle()
    for number in range(50):
        rig.begin(number)
    assert len(rig.stored()) == 5
    assert rig.answers[49].code.code == "quota_exceeded"


def trace_of(number: int) -> str:
    return f"00-{number + 1:032x}-{number + 1:016x}-00"


@pytest.mark.parametrize("shape", ["headers", "trace", "key", "delay", "headers trace key", "key delay trace"])
async def test_publishes_of_every_shape_share_one_operation(shape: str) -> None:
    rig = Publishers()

    def begin_all() -> None:
        for number in range(20):
            options = {
                "headers": {"headers": b'{"n":"%d"}' % number},
                "trace": {"traceparent": trace_of(number)},
                "key": {"idempotency_key": f"k{number}"},
                "delay": {"delay_ms": 500},
            }
            rig.begin(number, **{name: value for each in shape.split() for name, value in options[each].items()})
        rig.cluster.settle()

    begin_all()
    assert rig.engine.metrics.operation_count == 1
    first = dict(rig.answers)
    assert {(each.offset is None, each.due_ms is None) for each in first.values()} == {
        ("delay" in shape, "delay" not in shape)
    }
    if "key" in shape:
        begin_all()
        assert rig.answers == {number: replace(each, duplicate=True) for number, each in first.items()}
    rig.cluster.advance(500)
    assert [place[:2] for place in rig.stored()] == [(number, first[number].id) for number in range(20)]
    for message in rig.engine.views().peek("t", partition=None, offset=0, count=1000):
        expected = trace_of(int(message.message)) if "trace" in shape else None
        assert json.loads(message.headers or b"{}").get("traceparent") == expected


async def test_a_key_that_arrives_twice_in_one_iteration_is_stored_once() -> None:
    rig = Publishers()
    for number, key in enumerate("abab"):
        rig.begin(number, idempotency_key=key, message="1" if number < 3 else "2", partition_key=None)
    assert len(rig.stored()) == 2
    assert rig.answers[2] == replace(rig.answers[0], duplicate=True)
    assert rig.answers[3].code.code == "key_reused"


async def test_a_publish_that_does_not_fit_the_topic_fails_alone() -> None:
    rig = Publishers()
    for number, priority in enumerate((0, 9, 0)):
        rig.begin(number, priority)
    assert [place[0] for place in rig.stored()] == [0, 2]
    assert rig.answers[1].code.code == "unknown_priority"


async def test_near_the_limit_of_delayed_messages_each_is_decided_alone() -> None:
    rig = Publishers(BrokerLimits(capacity=Capacity(delayed_per_topic_max=3)))
    for number in range(5):
        rig.begin(number, idempotency_key=f"k{number}", delay_ms=500)
    rig.cluster.settle()
    assert [isinstance(rig.answers[number], Exception) for number in range(5)] == [False] * 3 + [True] * 2


async def test_a_retry_gets_its_first_result_when_new_messages_beside_it_have_expired() -> None:
    rig = Publishers()
    expires_ms = rig.cluster.lead.log_time_ms() + 100
    rig.begin(0, idempotency_key="a", expires_ms=expires_ms)
    rig.cluster.advance(200)
    for number, key in enumerate("ab"):
        rig.begin(number, idempotency_key=key, expires_ms=expires_ms)
    rig.cluster.settle()
    assert (rig.answers[0].duplicate, rig.answers[1].code.code) == (True, "bad_request")


async def test_a_publish_joins_the_commands_that_are_made_before_the_next_loop_iteration() -> None:
    rig = Publishers()
    batch = batch_of([rig.request(message="1")])
    rig.services["n1"].begin_publish(batch, deadline_ms=rig.deadline_ms, done=lambda _: None)
    [command] = rig.cluster["n1"].engine.collect(1 << 20)
    assert [operation.topic for operation in decode_command(command).operations] == ["t"]


@pytest.mark.parametrize("between", ["batch", "deadline", "ttl"])
async def test_a_single_publish_overtakes_none_that_arrived_before_it(between: str) -> None:
    rig = Publishers()
    rig.begin(0)
    second = rig.request(message="1", priority=0, ttl_ms=60_000 if between == "ttl" else 0)
    deadline_ms = rig.deadline_ms + (1000 if between == "deadline" else 0)
    batch = batch_of([second], is_atomic=between == "batch")
    rig.services["n2"].begin_publish(batch, deadline_ms=deadline_ms, done=lambda _: None)
    rig.begin(2)
    assert [offset for _, _, _, offset in rig.stored()] == [0, 1, 2]
