"""Messages with keys while their topic gets partitions: each goes where its key belongs, once and in order (P16)."""

from collections import defaultdict
from collections.abc import Callable
from random import Random

import pytest

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.publish import Published
from falconq_cluster.server.broker.publish.partitioner import partition_of_key
from falconq_cluster.server.machine.commands.append import Append, AppendDeduped, Appended, AppendMany, DedupeId, Part
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.codec import ClientOperation
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, SetTopic
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.operations.dedupe import digest_of
from falconq_cluster.server.machine.stored_settings import TopicSettings
from tests.unit.server.broker.loopback import Ask, Loopback, Member, settled
from tests.unit.server.broker.service_rig import Rig

KEYS = ("ash", "elm", "fir", "oak", "yew")


def partitions_at(node: Member) -> int:
    topic = node.engine.views().topic("t")
    return 1 if topic is None else topic.config.partitions


def with_partitions(count: int) -> SetTopic:
    return SetTopic(0, "t", ANY_VERSION, is_change=False, given=TopicSettings(partitions=count))


def message(node: Member, number: int, producer: bool) -> ClientOperation:
    """As the node's broker would compose it now; of three kinds."""
    key, partitions = KEYS[number % len(KEYS)], partitions_at(node)
    records, partition = pack_record(str(number).encode(), key), partition_of_key(key, partitions)
    if producer:
        append = Append(0, "t", partition, 0, 1, records, may_create=True, routed_by=partitions)
        return AppendDeduped.of(append, DedupeId("p", number + 1))
    if number % 3:
        return Append(0, "t", partition, 0, 1, records, may_create=True, routed_by=partitions)
    dedupe_id = DedupeId(f"k{number}", digest=digest_of((0, records)))
    part = Part(partition, 0, 1, records, 0, 10_000_000)
    return AppendMany(0, "t", [part], may_create=True, dedupe_id=dedupe_id, routed_by=partitions)


def check(cluster: Loopback, asks: list[Ask]) -> None:
    """Every message is there once, of each key in order, and answers say where."""
    views = cluster["n1"].engine.views()
    numbers: dict[str, list[tuple[int, int]]] = defaultdict(list)
    for partition in range(partitions_at(cluster["n1"])):
        for found in views.peek("t", partition=partition, offset=0, count=1_000):
            assert found.key is not None
            index, place = map(int, found.id.split("."))
            numbers[found.key].append((index << 20 | place, int(found.message)))
            result = asks[int(found.message)].outcome.result
            assert isinstance(result, Appended)
            assert (result.partition, result.base_offset) == (partition, found.offset)
    for place, key in enumerate(KEYS):
        assert [number for _, number in sorted(numbers[key])] == list(range(place, len(asks), len(KEYS)))


@pytest.mark.rule("P16")
@pytest.mark.parametrize("producer", [False, True])
@pytest.mark.parametrize("seed", range(12))
def test_no_message_of_a_key_passes_another_while_partitions_are_added(seed: int, producer: bool) -> None:
    random = Random(seed)
    cluster = settled("n1", "n2", leader="n1")
    origin = cluster[random.choice(("n1", "n2"))]
    moves: list[Callable[[], object]] = [
        cluster.clock.run_due,
        cluster.deliver,
        cluster.lead.step,
        cluster.commit,
        cluster["n1"].apply,
        cluster["n2"].apply,
    ]
    asks: list[Ask] = []
    for number in range(100):
        if number % 20 == 10:
            cluster[random.choice(("n1", "n2"))].submit(with_partitions(2 + number // 10))
        asks.append(origin.submit(message(origin, number, producer)))
        if number == 50 and random.random() < 0.5:
            cluster.elect("n2")
        for _ in range(random.randrange(8)):
            random.choice(moves)()
    cluster.settle()
    check(cluster, asks)
    assert cluster["n1"].machine.digest == cluster["n2"].machine.digest


def test_a_message_that_is_routed_again_and_given_up_is_never_applied() -> None:
    cluster = settled("n1", "n2", leader="n1")
    cluster["n1"].submit(with_partitions(5))
    cluster["n1"].step()
    asks = [cluster["n2"].submit(message(cluster["n2"], number, producer=False)) for number in range(1, 3)]
    cluster.clock.run_due()
    cluster.deliver()
    waiter = asks[0].waiter
    assert waiter is not None
    waiter.cancel()
    cluster.settle()
    assert isinstance(asks[0].outcome.result, FalconQError)
    assert isinstance(asks[1].outcome.result, Appended)
    assert sum(status.next_offset for status in cluster["n1"].engine.views().partition_status("t")) == 1


@pytest.mark.rule("P16")
def test_the_machine_stores_no_message_that_was_routed_by_another_number() -> None:
    cluster = settled("n1", leader="n1")
    cluster["n1"].submit(with_partitions(3))
    cluster.settle()
    parts = [Part(place, 0, 1, pack_record(b"1", "ash")) for place in range(2)]
    refused = cluster["n1"].submit(AppendMany(0, "t", parts, may_create=True, routed_by=2))
    placed = cluster["n1"].submit(AppendMany(0, "t", parts, may_create=True))
    cluster.settle()
    assert isinstance(refused.outcome.result, Refused)
    assert refused.outcome.result.code == "partitions_changed"
    assert not isinstance(placed.outcome.result, Refused)


@pytest.mark.parametrize("kind", ["plain", "keyed", "atomic"])
async def test_a_batch_that_was_under_way_when_partitions_are_added_is_routed_again(kind: str) -> None:
    rig = Rig("n1", "n2")
    await rig.publish()
    rig.cluster["n1"].submit(with_partitions(7))
    rig.cluster["n1"].step()
    keys = [KEYS[number % len(KEYS)] for number in range(20)]
    messages = [rig.request(str(number), partition_key=key) for number, key in enumerate(keys)]
    key = "k" if kind == "keyed" else None
    results = await rig.run(rig.send_all(messages, "n2", key=key, is_atomic=kind == "atomic"))
    places = [(result.partition, result.offset) for result in results if isinstance(result, Published)]
    assert [partition for partition, _ in places] == [partition_of_key(key, 7) for key in keys]
    for key in KEYS:
        offsets = [offset for (_, offset), own in zip(places, keys, strict=True) if own == key]
        assert offsets == sorted(offsets, key=lambda offset: offset or 0)
