"""What a node says of its limits is what its requests are judged by, on every node and exactly."""

from dataclasses import fields, replace

import msgspec
import pytest

from falconq_cluster.server.machine.commands.append import Appended, AppendMany, DedupeId, Part
from falconq_cluster.server.machine.commands.base import Done, Refused
from falconq_cluster.server.machine.commands.capacity import (
    CEILINGS,
    Capacity,
    WithinCapacity,
    capacity_of,
    limits_within,
)
from falconq_cluster.server.machine.commands.codec import AnyOperation, Result
from falconq_cluster.server.machine.commands.deliver import Leased, LeasePull
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, SetTopic, TopicSet
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.operations.topics import RETENTION_MS_MAX
from falconq_cluster.server.machine.stored_settings import RETENTION_DEFAULT_MS, Retention, TopicConfig, TopicSettings
from tests.unit.server.machine.helpers import Node, append, pull

OWN = MachineLimits()


def delayed(topic: str = "t") -> AppendMany:
    return AppendMany(0, topic, [Part(0, 0, 1, pack_record(b"m"), delay_ms=1000)], may_create=True)


def leased(consumer: str = "c") -> LeasePull:
    return LeasePull(0, "t", consumer, 1, 1 << 20, 0, 0, b"n" * 16, 0)


def partitions(count: int) -> SetTopic:
    return SetTopic(0, "t", ANY_VERSION, is_change=True, given=TopicSettings(count))


def keyed(number: int, topic: str = "t") -> AnyOperation:
    return append("m", topic=topic, dedupe_id=DedupeId(f"{number}"))


def refusals(results: list[Result]) -> list[tuple[int, str, str]]:
    return [(n, r.code, r.detail) for n, r in enumerate(results) if isinstance(r, Refused)]


CASES: list[tuple[str, str, list[AnyOperation]]] = [
    ("topics_max", "overloaded", [append("m", topic=f"t{n}") for n in range(5)]),
    ("partitions_per_topic_max", "bad_request", [partitions(2 + n) for n in range(5)]),
    ("consumers_per_topic_max", "overloaded", [pull(1, consumer=f"c{n}") for n in range(5)]),
    ("delayed_per_topic_max", "delayed_full", [delayed() for _ in range(5)]),
    ("delayed_max", "delayed_full", [delayed(f"t{n}") for n in range(5)]),
    ("dedupe_per_topic_max", "dedupe_full", [keyed(n) for n in range(5)]),
    ("dedupe_max", "dedupe_full", [keyed(n, f"t{n}") for n in range(5)]),
    ("held_per_consumer_max", "leases_full", [leased() for _ in range(5)]),
    ("held_max", "leases_full", [leased(f"c{n}") for n in range(5)]),
    ("attempts_per_consumer_max", "attempts_full", [pull(1, attempt=f"a{n}") for n in range(5)]),
    ("attempts_max", "attempts_full", [pull(1, consumer=f"c{n}", attempt="a") for n in range(5)]),
]


def test_every_limit_of_capacity_has_a_case_and_is_one_of_the_machines() -> None:
    assert [name for name, _, _ in CASES] == list(Capacity.__struct_fields__)
    assert set(Capacity.__struct_fields__) < {field.name for field in fields(MachineLimits)}


@pytest.mark.parametrize(("name", "code", "operations"), CASES)
def test_a_limit_that_a_command_says_is_kept_exactly_and_named(
    name: str, code: str, operations: list[AnyOperation]
) -> None:
    # One topic is there, with one partition, and the limit is 4: of partitions and topics three more, else four.
    node, restarting = Node(), Node(version=None)
    node.publish(*"abcdefgh")
    results = node.command(WithinCapacity(Capacity(**{name: 4})), *operations).results
    assert results[0] == Done()
    expected = 3 if name in ("topics_max", "partitions_per_topic_max") else 4
    refused = refusals(results[1:])
    assert [number for number, _, _ in refused] == list(range(expected, 5))
    for _, refused_code, detail in refused:
        assert refused_code == code
        assert name in detail
        assert "4" in detail
    for entry in node.entries:
        restarting.reload()
        restarting.apply(entry)
    assert restarting.machine.digest == node.machine.digest
    assert restarting.everything() == node.everything()


@pytest.mark.parametrize(("name", "code", "operations"), CASES)
def test_what_one_command_says_counts_for_no_other(name: str, code: str, operations: list[AnyOperation]) -> None:
    node = Node()
    node.publish(*"abcdefgh")
    said = WithinCapacity(Capacity(**{name: 1}))
    assert refusals(node.command(said, *operations).results)
    assert not refusals(node.command(*operations).results), code


def test_a_node_that_allows_fewer_partitions_still_changes_other_settings() -> None:
    node = Node()
    node.add_topic("t", TopicConfig(partitions=8))
    said = WithinCapacity(Capacity(partitions_per_topic_max=4))
    change = SetTopic(0, "t", ANY_VERSION, is_change=True, given=TopicSettings(lease_ms=1000))
    _, result = node.command(said, change).results
    assert isinstance(result, TopicSet)
    assert result.config.partitions == 8
    assert len(refusals(node.command(said, partitions(9)).results)) == 1


def test_more_than_the_machines_own_may_be_said_and_never_more_than_the_ceilings() -> None:
    node = Node(MachineLimits(dedupe_per_topic_max=1))
    _, first, second = node.command(WithinCapacity(Capacity(dedupe_per_topic_max=2)), keyed(1), keyed(2)).results
    assert isinstance(first, Appended)
    assert isinstance(second, Appended)
    beyond = Capacity(**dict.fromkeys(Capacity.__struct_fields__, 1 << 60))
    wide = limits_within(OWN, beyond)
    ceilings = msgspec.structs.asdict(CEILINGS)
    assert wide == replace(OWN, **ceilings)
    for name, ceiling in ceilings.items():
        assert getattr(OWN, name) <= ceiling


def test_a_node_says_only_what_is_not_the_machines_own() -> None:
    limits = {name: getattr(OWN, name) for name in Capacity.__struct_fields__}
    assert capacity_of(limits, OWN) == Capacity()
    assert capacity_of(limits | {"held_max": 7}, OWN) == Capacity(held_max=7)
    assert limits_within(OWN, Capacity()) == OWN
    assert limits_within(OWN, Capacity(held_max=7)) == replace(OWN, held_max=7)


def test_a_lease_pull_takes_what_there_is_room_for() -> None:
    node = Node()
    node.publish(*"abcdefgh")
    _, result = node.command(WithinCapacity(Capacity(held_per_consumer_max=3)), replace_count(leased(), 8)).results
    assert isinstance(result, Leased)
    assert sum(found.messages.count for found in result.ranges) == 3


def replace_count(operation: LeasePull, count: int) -> LeasePull:
    return msgspec.structs.replace(operation, count_max=count)


@pytest.mark.parametrize(
    ("said_ms", "kept_ms"),
    [(None, RETENTION_DEFAULT_MS), (0, 0), (5, 1_000), (9_000, 9_000), (1 << 60, RETENTION_MS_MAX)],
)
def test_before_version_14_a_new_topic_has_the_retention_that_its_command_names(
    said_ms: int | None, kept_ms: int
) -> None:
    node = Node(version=13)
    own = SetTopic(0, "own", ANY_VERSION, is_change=False, given=TopicSettings(retention=Retention(messages=5)))
    put = SetTopic(0, "put", ANY_VERSION, is_change=False, given=TopicSettings(lease_ms=1000))
    said: list[AnyOperation] = [] if said_ms is None else [WithinCapacity(Capacity(), said_ms)]
    node.command(*said, append("a", topic="published"), put, own)
    # What another command says later changes no topic that is there.
    node.command(WithinCapacity(Capacity(), 77_000), put)
    topics = {name: node.machine.state.topics[name].config.retention for name in ("published", "put", "own")}
    assert topics == {"published": Retention(ms=kept_ms), "put": Retention(ms=kept_ms), "own": Retention(messages=5)}
