"""A batch of plain messages is stored and answered as if each message had been published alone."""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from falconq_cluster.broker.api.messages import AppendedRange, Published
from falconq_cluster.broker.limits import BrokerLimits
from falconq_cluster.broker.plain_batches import PlainBatch
from falconq_cluster.broker.publishing import Composer
from falconq_cluster.errors import FalconQError
from falconq_cluster.machine.commands.topics import SetTopic
from falconq_cluster.machine.settings import TopicConfig, TopicSettings
from tests.unit.broker.service_rig import Rig, packed


def plain(message: str, priority: str | int | None = None, key: str | None = None) -> Any:
    return SimpleNamespace(message=message.encode(), priority=priority, partition_key=key)


async def test_each_message_has_the_place_that_it_would_have_alone() -> None:
    messages = [plain(f'"{n}"', priority=("low", "high", None)[n % 3], key=f"k{n % 5}") for n in range(40)]
    config = TopicConfig(partitions=3)
    answers: list[list[Published]] = []
    for is_batch in (True, False):
        rig = Rig("n1", "n2", limits=BrokerLimits(merge_count_max=4))
        rig.add_topic("t", config)
        service = rig.services["n2"]
        if is_batch:
            deadline_ms = rig.cluster.clock.now_ms + 5_000
            results = await rig.run(
                service.publish_plain("t", packed(messages), deadline_ms=deadline_ms, is_short=False)
            )
            answers.append([each for each in results or () if isinstance(each, Published)])
        else:
            answers.append(
                [
                    await rig.publish(
                        each.message.decode(), node="n2", priority=each.priority, partition_key=each.partition_key
                    )
                    for each in messages
                ]
            )
    together, alone = answers
    assert len(together) == len(alone) == 40
    for partition in range(3):
        for priority in ("low", "high"):

            def of(results: list[Published], place: tuple[int, str] = (partition, priority)) -> list[int]:
                return [number for number, each in enumerate(results) if (each.partition, each.priority) == place]

            assert of(together) == of(alone)
    offsets = sorted((each.partition, each.offset) for each in together)
    assert offsets == sorted((each.partition, each.offset) for each in alone)
    assert len({each.id for each in together}) == 40


async def test_a_short_answer_has_ranges_that_cover_all_messages() -> None:
    rig = Rig("n1", limits=BrokerLimits(merge_count_max=4))
    await rig.publish('"first"')
    messages = [plain(f'"{n}"') for n in range(10)]
    deadline_ms = rig.cluster.clock.now_ms + 5_000
    service = rig.services["n1"]
    ranges = await rig.run(service.publish_plain("t", packed(messages), deadline_ms=deadline_ms, is_short=True))
    shown = [each for each in ranges or () if isinstance(each, AppendedRange)]
    assert [(each.offset, each.count, each.priority) for each in shown] == [(1, 4, "low"), (5, 4, "low"), (9, 2, "low")]


async def test_what_has_to_be_judged_by_itself_is_left_to_the_long_way() -> None:
    rig = Rig("n1")
    deadline_ms = rig.cluster.clock.now_ms + 5_000
    service = rig.services["n1"]
    assert (
        await rig.run(service.publish_plain("new", packed([plain('"a"')]), deadline_ms=deadline_ms, is_short=False))
        is None
    )
    await rig.publish('"first"')
    wrong = [plain('"a"'), plain('"b"', priority="unknown")]
    assert await rig.run(service.publish_plain("t", packed(wrong), deadline_ms=deadline_ms, is_short=False)) is None
    assert len(rig.cluster["n1"].machine.state.topics["t"].partitions[0].levels[0].tail) == 1


async def test_messages_of_one_key_keep_their_order_when_partitions_are_added_under_way() -> None:
    rig = Rig("n1", "n2", limits=BrokerLimits(merge_count_max=4))
    await rig.publish()
    rig.cluster["n1"].submit(SetTopic(0, "t", 0, is_change=True, given=TopicSettings(partitions=7)))
    rig.cluster["n1"].step()
    deadline_ms = rig.cluster.clock.now_ms + 5_000
    messages = [plain(f'"{number}"', key="k") for number in range(5)]  # The last one is an append of its own.
    results = await rig.run(
        rig.services["n2"].publish_plain("t", packed(messages), deadline_ms=deadline_ms, is_short=False)
    )
    offsets = [each.offset for each in results or () if isinstance(each, Published)]
    assert offsets == sorted(offsets, key=lambda offset: offset or 0)
    assert len(offsets) == 5


async def test_what_was_stored_before_the_rest_was_refused_is_answered_as_stored(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rig = Rig("n1", "n2")
    await rig.publish()
    rig.cluster["n1"].submit(SetTopic(0, "t", 0, is_change=True, given=TopicSettings(partitions=2)))
    rig.cluster["n1"].step()
    outbox, asked = rig.cluster["n2"].proposals.outbox, []
    promise = outbox.promise

    def full_later(count: int) -> None:
        asked.append(count)
        if len(asked) > 1:
            raise FalconQError("overloaded", "there is no room")
        promise(count)

    monkeypatch.setattr(outbox, "promise", full_later)
    deadline_ms = rig.cluster.clock.now_ms + 5_000
    service = rig.services["n2"]
    results = await rig.run(service.publish_plain("t", packed([plain("1")]), deadline_ms=deadline_ms, is_short=False))
    assert results is not None
    (refused,) = results
    assert isinstance(refused, FalconQError)
    assert refused.code.code == "overloaded"


async def test_messages_with_keys_happen_once_whichever_way_they_are_appended() -> None:
    rig = Rig("n1", "n2")
    await rig.publish('"first"')
    service = rig.services["n2"]
    messages = [plain(f'"{n}"') for n in range(60)]
    deadline_ms = rig.cluster.clock.now_ms + 5_000

    async def publish(count: int) -> list[Published]:
        publishing = service.publish_plain(
            "t", packed(messages[:count]), deadline_ms=deadline_ms, is_short=False, key="k"
        )
        return [each for each in await rig.run(publishing) or () if isinstance(each, Published)]

    def seen(results: Sequence[Published | FalconQError]) -> list[tuple[str | None, bool]]:
        return [(each.id, each.duplicate) for each in results if isinstance(each, Published)]

    # One by one while the cluster is at its first version, then together.
    alone = await publish(20)
    assert len({each.id for each in alone}) == 20
    rig.cluster.raise_version(2)
    both = await publish(60)
    assert seen(both[:20]) == [(each.id, True) for each in alone]
    assert [each.duplicate for each in both[20:]] == [False] * 40
    assert len({each.id for each in both}) == 60
    assert seen(await publish(60)) == [(each.id, True) for each in both]

    # The same batch with a `traceparent` is read message by message.
    trace = "00-" + "a" * 32 + "-" + "b" * 16 + "-01"
    requests = [rig.request(f'"{n}"', idempotency_key=f"k {n}", traceparent=trace) for n in range(60)]
    single = await rig.run((await service.propose_all(requests)).results())
    assert seen(single) == [(each.id, True) for each in both]


async def test_keyed_messages_of_several_partitions_keep_their_results_in_order() -> None:
    rig = Rig("n1", limits=BrokerLimits(merge_count_max=4))
    rig.add_topic("t", TopicConfig(partitions=3))
    rig.cluster.raise_version(2)
    messages = [plain(f'"{n}"', priority=("low", "high")[n % 2], key=f"k{n % 5}") for n in range(30)]
    deadline_ms = rig.cluster.clock.now_ms + 5_000
    answers = []
    for _ in range(2):
        publishing = rig.services["n1"].publish_plain(
            "t", packed(messages), deadline_ms=deadline_ms, is_short=False, key="k"
        )
        answers.append([each for each in await rig.run(publishing) or () if isinstance(each, Published)])
    first, again = answers
    assert [each.priority for each in first] == ["low", "high"] * 15
    assert len({each.id for each in first}) == 30
    assert again == [replace(each, duplicate=True) for each in first]


def test_no_append_with_keys_writes_more_than_an_entry_may() -> None:
    limits = BrokerLimits(merge_count_max=10_000)
    batch = PlainBatch("t", TopicConfig(), packed([plain("1")] * 3000), Composer(limits), key="k")
    assert sum(append.count for append, _ in batch.operations) == 3000
    for append, _ in batch.operations:
        keys = append.keys_written(1)
        assert keys.own + keys.shared <= limits.command_keys_max
