"""Consumers as their topics and owners want them: who may create one, where it starts, what a change keeps."""

import pytest

from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.codec import AnyOperation
from falconq_cluster.server.machine.commands.consumers import (
    EXPIRE_AFTER_MS,
    ConsumerConfig,
    ConsumerSet,
    ConsumerSettings,
    Expire,
    Ordering,
    Seek,
    SetConsumer,
    Start,
    StartKind,
)
from falconq_cluster.server.machine.commands.deliver import LeasePull, OpenStream, StreamKind
from falconq_cluster.server.machine.events import ConsumerExpired
from falconq_cluster.server.machine.stored_settings import LATEST, TopicConfig
from tests.unit.server.machine.helpers import Node, pull

PULLS: list[AnyOperation] = [
    pull(),
    LeasePull(0, "t", "c", 9, 1 << 20, 0, 0, bytes(16), 0),
    OpenStream(0, "t", "c", bytes(16), StreamKind.ALONE),
]
"""Each creates a missing consumer."""


def put(given: ConsumerSettings = ConsumerSettings(), *, is_change: bool = False) -> SetConsumer:  # noqa: B008
    return SetConsumer(0, "t", "c", given, is_change=is_change)


def config(node: Node) -> ConsumerConfig:
    found = node.views.consumers.consumer("t", "c")
    assert found is not None
    return found.config


@pytest.mark.parametrize("operation", PULLS)
def test_a_consumer_that_a_pull_creates_starts_where_its_topic_says(operation: AnyOperation) -> None:
    node = Node()
    node.add_topic("t", TopicConfig(2, consumer_start=LATEST))
    node.publish("0", "1", level=1)
    node.publish("2", partition=1)
    assert not isinstance(node.result(operation), Refused)
    node.reload()
    assert config(node) == ConsumerConfig(Start(StartKind.LATEST), expire_after_ms=0)
    node.publish("3", partition=1)
    assert node.consume() == ["3"]


@pytest.mark.parametrize("operation", PULLS)
def test_no_pull_creates_a_consumer_where_the_topic_forbids_it(operation: AnyOperation) -> None:
    node = Node()
    node.add_topic("t", TopicConfig(auto_create_consumers=False))
    node.publish("0")
    refused = node.result(operation)
    assert isinstance(refused, Refused)
    assert refused.code == "consumer_not_found"
    assert "autoCreateConsumers" in refused.detail
    assert node.result(put()) == ConsumerSet("t", "c", is_new=True)
    assert not isinstance(node.result(operation), Refused)


def test_a_put_keeps_what_it_does_not_name_and_again_changes_nothing() -> None:
    node = Node()
    node.publish("0")
    start = Start(StartKind.OFFSET, 1)
    node.result(put(ConsumerSettings(start, 500, 7, 600_000, Ordering.KEY)))
    for again in (ConsumerSettings(), ConsumerSettings(start=start), ConsumerSettings(start, 500, 7, 600_000)):
        changes = node.command(put(again)).changes
        assert len(changes) == 1  # The applied index.
    assert node.result(put(ConsumerSettings(in_flight_max=0), is_change=True)) == ConsumerSet("t", "c", is_new=False)
    node.reload()
    assert config(node) == ConsumerConfig(start, 500, 0, 600_000, Ordering.KEY)


def test_a_change_of_no_consumer_creates_none() -> None:
    node = Node()
    node.publish("0")
    refused = node.result(put(is_change=True))
    assert isinstance(refused, Refused)
    assert refused.code == "consumer_not_found"


def test_a_start_that_can_not_be_honoured_is_refused_and_names_seek() -> None:
    node = Node()
    node.publish("0", "1")
    node.consume(1)
    refused = node.result(put(ConsumerSettings(Start(StartKind.LATEST), lease_ms=500)))
    assert isinstance(refused, Refused)
    assert refused.code == "already_exists"
    assert "seek" in refused.detail
    assert config(node).lease_ms == 0
    node.result(Seek(0, "t", "c", Start(StartKind.LATEST)))
    # The start is where it began, wherever it is now: a script that creates it may run again.
    assert node.result(put(ConsumerSettings(Start()))) == ConsumerSet("t", "c", is_new=False)
    assert node.consume() == []


def test_only_a_consumer_with_an_expiry_expires_and_an_event_says_so() -> None:
    node = Node()
    node.add_topic("t", TopicConfig())
    node.result(put())
    node.command(pull(consumer="pulled"))
    node.result(SetConsumer(0, "t", "pulled", ConsumerSettings(expire_after_ms=EXPIRE_AFTER_MS)))
    node.now_ms += EXPIRE_AFTER_MS - 1
    expire = Expire([("t", "c"), ("t", "pulled")], [])
    assert not any(isinstance(event, ConsumerExpired) for event in node.command(expire).events)
    node.now_ms += 1
    expired = [event for event in node.command(expire).events if isinstance(event, ConsumerExpired)]
    assert expired == [ConsumerExpired("t", "pulled", EXPIRE_AFTER_MS)]
    node.now_ms += 100 * EXPIRE_AFTER_MS
    assert not any(isinstance(event, ConsumerExpired) for event in node.command(expire).events)
    assert node.views.consumer_exists("t", "c")
