"""What a GET shows can be PUT back: nothing changes, whatever the settings are."""

import json

import msgspec
import pytest

from falconq_cluster.server.broker.api.consumers import ConsumerInfo
from falconq_cluster.server.broker.api.topics import TopicInfo
from falconq_cluster.server.gateway.parsing.consumer_settings import ConsumerBody, read_consumer_settings
from falconq_cluster.server.gateway.parsing.topic_settings import SETTINGS, read_settings
from falconq_cluster.server.gateway.rendering.answers import encode
from falconq_cluster.server.gateway.routes.consuming.consumers import shown_consumer
from falconq_cluster.server.gateway.routes.topics import shown_topic
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.consumers import (
    ConsumerConfig,
    ConsumerSettings,
    Ordering,
    Start,
    StartKind,
    with_consumer_settings,
)
from falconq_cluster.server.machine.commands.topics import SetTopic, TopicSet
from falconq_cluster.server.machine.later_settings import LATER_TOPIC_DEFAULTS, LaterTopicSettings
from falconq_cluster.server.machine.stored_settings import (
    AGED,
    LATEST,
    REJECT,
    WEIGHTED,
    Retention,
    Retry,
    Scheduler,
    TopicSettings,
)
from falconq_cluster.server.machine.views.consumers import ConsumerView
from tests.unit.server.machine.helpers import Node

GIVEN = [
    TopicSettings(),
    TopicSettings(partitions=3, levels=("a", "b"), scheduler=Scheduler(WEIGHTED, (("a", 1), ("b", 20)))),
    TopicSettings(scheduler=Scheduler(AGED, (), (("low", 500),)), retry=Retry(5, 700, 1_250)),
    TopicSettings(retention=Retention(1_000_000, 2 << 20, 5, acked=True), overflow=REJECT, deliveries_max=3),
    TopicSettings(retention=Retention(), dead_letter_topic="graves", dedupe_window_ms=5_000),
    TopicSettings(dead_letter_topic="t.dead", auto_create_consumers=False, consumer_start=LATEST),
]


@pytest.mark.parametrize("given", GIVEN)
def test_settings_of_a_topic_that_are_put_back_change_nothing(given: TopicSettings) -> None:
    node = Node()
    created = node.result(SetTopic(0, "t", 0, is_change=False, given=given))
    assert isinstance(created, TopicSet)
    info = TopicInfo(topic="t", config=created.config, created_ms=1, version=created.version, index=1)
    shown = json.loads(encode(shown_topic(info)))
    body = json.dumps({name: shown[name] for name in SETTINGS if name in shown}).encode()
    for data in (body, b"{}", b""):
        settings, later = read_settings(data, depth_max=9)
        shown = msgspec.structs.replace(
            LATER_TOPIC_DEFAULTS, default_priority=None, is_work_queue=None, keep_outcome_ms=None, crashes_max=None
        )
        shown = msgspec.structs.replace(shown, has_default_window_by_choice=False)
        assert later == (shown if data == body else LaterTopicSettings())
        again = node.result(SetTopic(0, "t", 0, is_change=False, given=settings))
        assert not isinstance(again, Refused)
        assert again == msgspec.structs.replace(created, is_new=False)


CONFIGS = [
    ConsumerConfig(),
    ConsumerConfig(Start(StartKind.LATEST), 500, 7, 0, Ordering.KEY),
    ConsumerConfig(Start(StartKind.OFFSET, 5), expire_after_ms=600_000, ordering=Ordering.PARTITION),
    ConsumerConfig(Start(StartKind.TIME, 1_767_225_600_501)),
]


@pytest.mark.parametrize("config", CONFIGS)
def test_settings_of_a_consumer_that_are_put_back_change_nothing(config: ConsumerConfig) -> None:
    view = ConsumerView("billing", 1, config, False, 1, [0], [None], 0, 0, [0])
    info = ConsumerInfo(topic="orders", levels=("low",), view=view, log_time_ms=1, index=1)
    shown = json.loads(msgspec.json.encode(shown_consumer(info)))
    names = [field.encode_name for field in msgspec.structs.fields(ConsumerBody)]
    body = msgspec.json.decode(json.dumps({name: shown[name] for name in names}), type=ConsumerBody)
    assert with_consumer_settings(config, read_consumer_settings(body)) == config
    assert read_consumer_settings(ConsumerBody()) == ConsumerSettings()
