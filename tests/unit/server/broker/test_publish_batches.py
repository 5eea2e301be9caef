"""A batch is stored as if each message had been published alone, within the bounds of the node and the token."""

import subprocess
import sys
from typing import Any

import pytest
from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.auth.caller import Caller
from falconq_cluster.server.broker.api.publish import Producer, PublishBatch
from falconq_cluster.server.broker.limits import BrokerLimits
from falconq_cluster.server.broker.publish import submission
from falconq_cluster.server.broker.quotas.token_quotas import Usages
from falconq_cluster.server.broker.settings_operations import topic_operation
from falconq_cluster.server.machine.commands.topics import SetTopic
from falconq_cluster.server.machine.later_settings import LaterTopicSettings
from falconq_cluster.server.machine.stored_settings import NO_QUOTAS, Quotas, TopicConfig, TopicSettings
from falconq_cluster.server.machine.versions import LATEST_VERSION
from tests.publishing import batch_of
from tests.unit.server.broker.loopback import commands_of, stored
from tests.unit.server.broker.service_rig import Rig

TRACE = "00-" + "a" * 32 + "-" + "b" * 16 + "-01"


def begin(rig: Rig, batch: PublishBatch, **kwargs: Any) -> tuple[Any, list[Any]]:
    """Submits the batch at n1 without moving the cluster. Returns its handle and the list that gets its result."""
    results: list[Any] = []
    pending = rig.services["n1"].begin_publish(batch, deadline_ms=rig.deadline_ms, done=results.append, **kwargs)
    rig.cluster.clock.run_due()
    return pending, results


def sequenced(rig: Rig, count: int, name: str = "p") -> PublishBatch:
    """Returns a batch in which each message needs its own operation."""
    return batch_of([rig.request(str(n), producer=Producer(id=name, sequence=n + 1)) for n in range(count)])


def add_partitions(rig: Rig, count: int) -> None:
    """The change enters the log, and no node has applied it yet."""
    rig.cluster["n1"].submit(SetTopic(0, "t", 0, is_change=True, given=TopicSettings(partitions=count)))
    rig.cluster["n1"].step()


async def test_each_message_has_the_position_that_it_would_have_alone() -> None:
    results = []
    for is_batch in (True, False):
        rig = Rig("n1", "n2", limits=BrokerLimits(merge_count_max=4))
        rig.add_topic("t", TopicConfig(partitions=3))
        messages = [
            rig.request(str(n), priority=("low", "high", None)[n % 3], partition_key=f"k{n % 5}") for n in range(40)
        ]
        if is_batch:
            results.append(await rig.run(rig.send_all(messages, "n2")))
        else:
            results.append([await rig.run(rig.send(each, "n2")) for each in messages])
    together, alone = results
    assert [(each.partition, each.priority) for each in together] == [(each.partition, each.priority) for each in alone]
    assert {(each.partition, each.offset) for each in together} == {(each.partition, each.offset) for each in alone}
    assert len({each.id for each in together}) == 40


async def test_a_retried_atomic_batch_gets_the_position_of_each_message_whichever_turn_the_node_is_at() -> None:
    rig = Rig("n1")
    rig.add_topic("t", TopicConfig(partitions=2))
    messages = [rig.request("0", partition=0), rig.request("1", partition=1), rig.request("2")]
    positions = []
    for _ in range(3):
        _, results = begin(rig, batch_of(messages, key="k", is_atomic=True))
        rig.cluster.settle()
        positions.append([(each.id, each.partition, each.offset) for each in results[0].each()])
    assert positions[0] == positions[1] == positions[2]


async def test_a_message_with_options_ends_the_run_of_its_level_and_no_other() -> None:
    rig = Rig("n1", limits=BrokerLimits(merge_count_max=4))
    messages = [rig.request(str(n), priority=n % 2, ttl_ms=9000 * (n == 4)) for n in range(12)]
    _, results = begin(rig, batch_of(messages))
    rig.cluster.settle()
    assert [list(each.indexes) for each in results[0].ranges] == [[0, 2], [1, 3, 5, 7], [9, 11], [4], [6, 8, 10]]


async def test_an_expected_offset_is_compared_after_the_earlier_messages_and_before_the_later_ones() -> None:
    rig = Rig("n1")
    expecting = rig.request("1", priority=1, partition=0, expected_last_offset=0)
    results = await rig.run(rig.send_all([rig.request("0"), expecting, rig.request("2")]))
    assert [each.offset for each in results] == [0, 1, 2]


async def test_each_message_has_its_own_outcome_also_in_a_new_topic() -> None:
    rig = Rig("n1", "n2")
    messages = [rig.request('"a"'), rig.request('"b"', priority="none such"), rig.request('"c"')]
    first, second, third = await rig.run(rig.send_all(messages, "n2"))
    assert (first.offset, second.code.code, third.offset) == (0, "unknown_priority", 1)


async def test_messages_of_one_key_keep_their_order_when_partitions_are_added_meanwhile() -> None:
    rig = Rig("n1", "n2", limits=BrokerLimits(merge_count_max=4))
    await rig.publish()
    add_partitions(rig, 7)
    messages = [rig.request(str(n), partition_key="k") for n in range(5)]  # The last one is an operation of its own.
    offsets = [each.offset for each in await rig.run(rig.send_all(messages, "n2"))]
    assert offsets == list(range(offsets[0], offsets[0] + 5))


async def test_stored_messages_are_reported_as_stored_when_the_rerouted_ones_find_no_room(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rig = Rig("n1")
    await rig.publish()
    add_partitions(rig, 2)
    _, results = begin(rig, batch_of([rig.request(partition=0), rig.request(), rig.request()]))

    def refuse(*_: int) -> None:
        raise FalconQError("overloaded", "there is no room")

    monkeypatch.setattr(rig.cluster["n1"].engine.proposer, "promise", refuse)
    rig.cluster.settle()
    placed, *routed = results[0].each()
    assert (placed.offset, [each.code.code for each in routed]) == (1, ["overloaded"] * 2)


async def test_a_keyed_batch_is_stored_once_whichever_operations_carry_its_retries() -> None:
    rig = Rig("n1", "n2", limits=BrokerLimits(merge_count_max=4))
    rig.add_topic("t", TopicConfig(partitions=3))
    messages = [rig.request(str(n), priority=n % 2, partition_key=f"k{n % 5}") for n in range(80)]
    known: list[Any] = []
    for _ in range(3):
        for trace in (None, TRACE):
            sent = [replace(each, traceparent=trace) for each in messages[: len(known) + 5]]
            results = await rig.run(rig.send_all(sent, "n2", key="k"))
            assert results[:-5] == [replace(each, duplicate=True) for each in known]
            assert [each.duplicate for each in results[-5:]] == [False] * 5
            known = results
        messages += messages[:10]
    assert len({each.id for each in known}) == len(known)
    kinds = {type(each).__name__ for command in commands_of(rig.cluster, "n2") for each in command.operations}
    assert kinds == {"AppendDeduped", "AppendKeyed", "AppendEach"}


@pytest.mark.parametrize("options", [{}, {"traceparent": TRACE}, {"delay_ms": 9000}])
async def test_no_keyed_operation_writes_more_than_an_entry_may(options: dict[str, Any]) -> None:
    limits = BrokerLimits(merge_count_max=10_000)
    rig = Rig("n1", limits=limits)
    begin(rig, batch_of([rig.request(**options)] * 600, key="k"))
    rig.cluster.settle()
    operations = [each for command in commands_of(rig.cluster, "n1") for each in command.operations]
    assert sum(each.count for each in operations) == 600
    assert all(sum(each.keys_written(1)[:2]) <= limits.command_keys_max for each in operations)


async def test_a_large_batch_has_a_bounded_number_of_operations_outstanding(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(submission, "OUTSTANDING_MAX", 100)
    rig = Rig("n1")
    _, results = begin(rig, sequenced(rig, 420))
    assert rig.cluster["n1"].engine.proposer.waiting_count == 100
    rig.cluster.settle()
    assert [each.offset for each in results[0].each()] == list(range(420))
    assert stored(rig.cluster["n1"]) == [str(n) for n in range(420)]


async def test_a_batch_without_room_is_refused_whole_and_one_alone_is_always_taken() -> None:
    rig = Rig("n1", limits=BrokerLimits(waiting_operations_max=10))
    begin(rig, sequenced(rig, 30))
    _, (refusal,) = begin(rig, sequenced(rig, 1, "late"))
    assert refusal.code.code == "overloaded"
    with pytest.raises(FalconQError):
        rig.services["n1"].check_room(0)
    rig.cluster.settle()
    assert len(stored(rig.cluster["n1"])) == 30
    assert (await rig.publish()).offset == 30


async def test_a_cancelled_batch_is_withdrawn_and_returns_its_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(submission, "OUTSTANDING_MAX", 10)
    rig = Rig("n1", limits=BrokerLimits(waiting_operations_max=60))
    proposer = rig.cluster["n1"].engine.proposer
    pending, results = begin(rig, sequenced(rig, 55))
    proposer.check_room(5, 0)
    with pytest.raises(FalconQError):
        proposer.check_room(6, 0)
    pending.cancel()
    proposer.check_room(1000, 0)
    rig.cluster.settle()
    assert (stored(rig.cluster["n1"]), results) == ([], [])


async def test_publishes_are_refused_while_operations_wait_too_long_but_not_during_a_stall() -> None:
    limits = BrokerLimits(publish_wait_ms_max=100, command_operations_max=1, outstanding_commands_max=1)
    rig = Rig("n1", limits=limits)
    begin(rig, sequenced(rig, 5))
    rig.cluster.clock.now_ms += 101
    begin(rig, batch_of([rig.request()]))
    rig.cluster.turn()
    with pytest.raises(FalconQError, match="publish_wait_ms_max is 100") as raised:
        begin(rig, batch_of([rig.request()]))
    assert raised.value.code.status == 429
    rig.cluster.settle()
    assert (await rig.publish()).offset == 6


def token_with(rig: Rig, quotas: Quotas) -> Caller:
    broker, caller = rig.services["n1"], Caller("shop", ["publish"])
    usages = Usages(
        NO_QUOTAS, 100, rig.cluster.clock.monotonic_ms, broker.stored_bytes, new_token_quota=broker.token_quota
    )
    caller.usage = usages.of("token 'shop'", quotas, ["*"])
    caller.token_quota = caller.usage.token_quota
    return caller


@pytest.mark.parametrize("form", ["singles", "batch", "traced", "atomic"])
async def test_a_token_is_charged_the_same_bytes_in_every_form(form: str) -> None:
    rig = Rig("n1")
    token = token_with(rig, Quotas(bytes_per_second=61))
    message = rig.request("1", partition_key="k", headers=b"{}", traceparent=TRACE if form == "traced" else None)
    batches = (
        [batch_of([message])] * 15 if form == "singles" else [batch_of([message] * 15, is_atomic=form == "atomic")]
    )
    for batch in [*batches, batch_of([rig.request("1")])]:
        begin(rig, batch, account=token)
    with pytest.raises(FalconQError, match="bytesPerSecond"):
        begin(rig, batch_of([rig.request("1")]), account=token)
    rig.cluster.settle()
    assert len(stored(rig.cluster["n1"])) == 16


async def test_a_token_adds_no_keys_beyond_its_quota_and_may_retry_its_own() -> None:
    rig = Rig("n1")
    token = token_with(rig, Quotas(remembered_keys=150))
    outcomes = []
    for key, count in (("a", 150), ("b", 1), ("a", 150)):
        _, results = begin(rig, batch_of([rig.request()] * count, key=key), account=token)
        rig.cluster.settle()
        outcomes += results
    first, beyond, retry = outcomes
    assert beyond.code.code == "quota_exceeded"
    assert retry.each() == [replace(each, duplicate=True) for each in first.each()]


@pytest.mark.slow
def test_these_tests_need_no_gateway() -> None:
    check = "import sys, tests.unit.server.broker.test_publish_batches; "
    check += "assert 'falconq_cluster.server.gateway' not in sys.modules"
    subprocess.run([sys.executable, "-c", check], check=True)


async def test_a_follower_that_lacks_a_new_topic_waits_for_its_default_priority_and_keeps_the_order() -> None:
    rig = Rig("n1", "n2")
    cluster, results = rig.cluster, []
    operation = SetTopic(0, "t", 0, is_change=False, given=TopicSettings())
    cluster["n1"].submit(topic_operation(operation, LaterTopicSettings(default_priority="high"), LATEST_VERSION))
    cluster["n1"].step()
    cluster.commit()
    cluster["n1"].apply()
    for text in "12":
        assert (cluster["n2"].engine.topic_row("t") is None) == (text == "1")
        rig.services["n2"].begin_publish(
            batch_of([rig.request(text)]), deadline_ms=rig.deadline_ms, done=results.append
        )
        cluster.clock.run_due()
        cluster["n2"].learn()
        cluster["n2"].apply()
    cluster.settle()
    assert ([each.each()[0].priority for each in results], stored(cluster["n2"])) == (["high"] * 2, ["1", "2"])
