"""Every way to create a topic gives it the node's `topic_defaults`, and none of them changes a topic that exists."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from falconq_cluster.client import Client
from falconq_cluster.client.errors import ProblemError, TopicNotFound, UnknownPriority
from falconq_cluster.client.workers.leasing.leases import Source
from falconq_cluster.common.errors import ConfigurationError
from falconq_cluster.server.assembly import topic_defaults_from
from falconq_cluster.server.config.settings import load_settings
from falconq_cluster.tasks.queues import ensure_queue
from falconq_cluster.testing import drain_flow
from tests.unit.jobs.memory_node import memory_node

WORDS = "workQueue=true retention=1MiB levels=low,normal,high defaultPriority=normal keepOutcomeMs=1h"
DEFAULTS = {
    "workQueue": True,
    "retention": {"bytes": 1 << 20, "acked": True},
    "overflow": "reject",
    "levels": ["low", "normal", "high"],
    "defaultPriority": "normal",
    "keepOutcomeMs": 3_600_000,
}
LOG = DEFAULTS | {"workQueue": None, "keepOutcomeMs": None, "retention": {"ms": 1_209_600_000, "bytes": 1 << 20}}


@pytest.fixture
def client():
    with memory_node(topic_defaults=WORDS, topics_max=5) as url, Client(url) as made:
        yield made


def settings_of(client, topic):
    settings = client.topic(topic).settings
    return {name: settings.get(name) for name in DEFAULTS}


@pytest.mark.parametrize(
    "create",
    [
        lambda client: client.publish("new", 1),
        lambda client: client.publish("new", 1, priority="normal", delay_ms=5),
        lambda client: client.publish("new", 1, unique_key="k"),
        lambda client: client.publish_batch("new", [1, 2], atomic=True),
        lambda client: client.put_consumer("new", "c"),
        lambda client: client.put_schedule("new", "s", 1, every_ms="1h", priority="normal"),
        lambda client: client.put_topic("new"),
        lambda client: client.put_topic("new", {"workQueue": True}),
    ],
)
def test_a_new_topic_has_the_defaults(client, create):
    create(client)
    assert settings_of(client, "new") == DEFAULTS


def test_the_topics_of_steps_and_of_a_final_job_have_the_defaults(client):
    splitter, stepper, finisher = (client.worker(topic) for topic in ("first", "steps", "final"))

    @splitter.handler
    def split(job):
        job.forward("steps", [1, 2])
        job.set_final_job("final", "sum")

    stepper.handler(lambda job: job.message)
    finisher.handler(lambda job: job.message)
    drain_flow(client, "first", client.publish("first", "all").id, splitter, stepper, finisher)
    assert settings_of(client, "steps") == settings_of(client, "final") == DEFAULTS


def test_concurrent_first_publishes_all_get_the_default_priority(client):
    with ThreadPoolExecutor(8) as threads:
        published = list(threads.map(lambda number: client.publish("new", number), range(16)))
    assert sorted((each.offset, each.priority) for each in published) == [(number, "normal") for number in range(16)]


@pytest.mark.parametrize(
    ("asked", "expected"),
    [
        ({"retention": "2MiB"}, DEFAULTS | {"retention": {"bytes": 2 << 20, "acked": True}}),
        ({"levels": ["only"]}, DEFAULTS | {"levels": ["only"], "defaultPriority": None}),
        ({"keepOutcomeMs": 0}, DEFAULTS | {"keepOutcomeMs": None}),
        ({"workQueue": True, "retention": "forever"}, DEFAULTS | {"retention": {"acked": True}}),
        ({"workQueue": False}, LOG),
        ({"overflow": "drop-oldest"}, LOG | {"overflow": "drop-oldest"}),
        ({"retention": "10m"}, LOG | {"retention": {"ms": 600_000}}),
        ({"retention": "forever"}, LOG | {"retention": {}}),
    ],
)
def test_a_request_overrides_the_defaults_that_it_names(client, asked, expected):
    client.put_topic("new", asked)
    assert settings_of(client, "new") == expected


@pytest.mark.parametrize(("defaults", "limit"), [(WORDS, {"bytes": 1 << 20}), ({}, {})])
def test_the_queue_of_a_task_broker_has_the_default_size_limit(defaults, limit):
    with memory_node(topic_defaults=defaults) as url, Client(url) as client:
        settings = ensure_queue(client, Source("new", "celery")).settings
    assert (settings["workQueue"], settings["retention"]) == (True, limit | {"acked": True})


def test_an_existing_topic_and_a_topic_of_dead_letters_get_no_defaults(client):
    client.put_topic("log", {"workQueue": False})
    client.publish("log", 1)
    client.put_topic("log", {"partitions": 2})
    assert settings_of(client, "log") == LOG
    assert "workQueue" not in client.put_topic("log.dead").settings


def test_a_refused_publish_leaves_no_topic(client):
    with pytest.raises(UnknownPriority, match="normal"):
        client.publish("new", 1, priority="urgent")
    with pytest.raises(TopicNotFound):
        client.topic("new")


def test_a_publish_says_why_its_topic_can_not_be_created(client):
    for number in range(5):
        client.publish(f"t{number}", 1)
    with pytest.raises(ProblemError, match="topics_max"):
        client.within(0.5).publish("new", 1)


def test_the_defaults_create_no_topic_without_auto_create():
    with memory_node(topic_defaults=WORDS, auto_create=False) as url, Client(url) as client:
        with pytest.raises(TopicNotFound):
            client.publish("new", 1)
        client.put_topic("new")
        assert settings_of(client, "new") == DEFAULTS


def test_a_table_json_and_words_mean_the_same_and_nothing_is_the_default(tmp_path):
    (file := tmp_path / "falconq.toml").write_text('[topic_defaults]\nworkQueue = true\nretention = "1MiB"\n')
    texts = "workQueue=true retention=1MiB", json.dumps({"workQueue": True, "retention": "1MiB"})
    first, *others = (
        topic_defaults_from(load_settings(flags))
        for flags in ({"config": file}, *({"topic_defaults": text} for text in texts))
    )
    assert others == [first, first]
    assert first.given.retention.bytes == 1 << 20
    assert topic_defaults_from(load_settings()) is topic_defaults_from(load_settings({"topic_defaults": {}})) is None


@pytest.mark.parametrize("level", ["0", "on"])
def test_a_default_priority_stays_a_name_even_if_it_looks_like_another_value(level):
    settings = load_settings({"topic_defaults": f"levels=low,{level} defaultPriority={level}"})
    assert topic_defaults_from(settings).later.default_priority == level


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("workqueue=true", "is not known"),
        ("retention", "name=value"),
        ("{", "Expecting"),
        ("retention=much", "retention"),
        ("defaultPriority=normal", "low, high"),
        ("keepOutcomeMs=40d", "keep_outcome_ms_max"),
        ("partitions=9", "partitions_per_topic_max"),
        ("deadLetterTopic=failures", "for each topic"),
        pytest.param('{"a":' * 5000 + "1" + "}" * 5000, "nested", id="nested 5000 deep"),
        pytest.param('{"a":' * 600 + "1" + "}" * 600, "nested", id="nested 600 deep"),
    ],
)
def test_defaults_that_no_topic_could_have_are_refused(text, reason):
    with pytest.raises(ConfigurationError, match=f"topic_defaults: .*{reason}"):
        topic_defaults_from(load_settings({"topic_defaults": text, "partitions_per_topic_max": 8}))
