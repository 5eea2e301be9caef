"""`Client.apply` takes the same input as `falconq apply`, also before each test, and can declare a schedule set."""

import json
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import timedelta

import pytest
from typer.testing import CliRunner

from falconq_cluster.cli.main import app
from falconq_cluster.client import Client
from falconq_cluster.client.calls.schedule_sets import all_schedules

FILE = """
topics:
  hooks:
    levels: [low, "7"]
    retention: 7d
    retry: {minMs: 1s, maxMs: 2m}
    autoCreateConsumers: false
    consumers:
      sender: {leaseMs: 2m, ratePerKey: 5/s}
    schedules:
      digest: {everyMs: 1h, priority: 7, message: {days: 30, note: "1"}}
queues:
  uploads: {VisibilityTimeout: 2m, DelaySeconds: 5}
"""


@dataclass
class Digest:
    days: int
    note: str


MAPPING = {
    "topics": {
        "hooks": {
            "levels": ("low", 7),
            "retention": "7d",
            "retry": {"minMs": 1000, "maxMs": timedelta(minutes=2)},
            "autoCreateConsumers": False,
            "consumers": {"sender": {"leaseMs": "2m", "ratePerKey": "5/s"}},
            "schedules": {"digest": {"everyMs": timedelta(hours=1), "priority": 7, "message": Digest(30, "1")}},
        }
    },
    "queues": {"uploads": {"VisibilityTimeout": timedelta(minutes=2), "DelaySeconds": 5}},
}


def falconq_apply(text, *options):
    return CliRunner().invoke(app, ["apply", "-f", "-", *options], input=text)


def in_set(name, **topics):
    yearly = {"cron": "@yearly", "message": 1}
    schedules = {topic: {"schedules": dict.fromkeys(names, yearly)} for topic, names in topics.items()}
    return {"scheduleSet": name, "topics": schedules}


def places(client):
    return [f"{each.topic}/{each.schedule}" for each in all_schedules(client.ask)]


async def test_a_file_a_mapping_and_the_command_have_the_same_effect(falconq_client, falconq_async_client, tmp_path):
    (tmp_path / "topics.yaml").write_text(FILE)
    of_command = json.loads(falconq_apply(FILE, "--dry-run", "--json").stdout)
    assert falconq_client.apply(tmp_path / "topics.yaml", dry_run=True) == of_command
    assert (len(of_command), falconq_client.topics(fresh=True)) == (4, [])
    assert await falconq_async_client.apply(MAPPING) == of_command
    assert falconq_client.apply(str(tmp_path / "topics.yaml")) == falconq_client.apply(MAPPING) == []
    assert falconq_client.schedule("hooks", "digest").message == {"days": 30, "note": "1"}
    await falconq_async_client.close()


@pytest.mark.parametrize(
    ("settings", "says"),
    [
        ({"leaseMs": "2 fortnights"}, "not a duration"),
        ({"partition": 2}, "did you mean"),
        ({"levels": {"a", "b"}}, "topics.bad.levels can't be a set"),
        ({"schedules": {"s": {"cron": "@daily", "message": float("nan")}}}, "nan"),
        ({"schedules": {"s": {"cron": "@daily", "message": 1, "priority": "urgent"}}}, "not a level"),
    ],
)
def test_an_invalid_declaration_changes_nothing(falconq_client, settings, says):
    with pytest.raises((ValueError, TypeError), match=says):
        falconq_client.apply({"topics": {"good": {}, "bad": settings}})
    assert falconq_client.topics(fresh=True) == []


def test_a_schedule_set_deletes_only_the_schedules_that_it_has_dropped(falconq_client):
    falconq_client.put_topic("a")
    for name in ("adopted", "by-hand"):
        falconq_client.put_schedule("a", name, 1, cron="@yearly")
    falconq_client.apply(in_set("shop", a=["adopted", "kept"], b=["moved"]))
    falconq_client.apply(in_set("blog", a=["digest"]))
    later = in_set("shop", a=["kept", "moved"])
    shown = falconq_apply(json.dumps(later), "--dry-run").stdout.splitlines()
    assert shown[-2:] == ["- schedule a/adopted", "- schedule b/moved"]
    assert [each.get("deleted") for each in falconq_client.apply(later)] == [None, True, True]
    assert (places(falconq_client), falconq_client.apply(later)) == (["a/by-hand", "a/digest", "a/kept", "a/moved"], [])
    with pytest.raises(ValueError, match="belongs to the set 'blog'"):
        falconq_client.apply(in_set("shop", a=["digest"]))
    assert falconq_apply("scheduleSet: shop", "--yes").exit_code == 0
    assert places(falconq_client) == ["a/by-hand", "a/digest"]


def test_new_topics_get_the_defaults_of_a_nodes_file_and_a_wrong_one_is_named(falconq_client, tmp_path):
    config = tmp_path / "node.toml"
    config.write_text("topic_defaults = {partitions = 0}")
    done = falconq_apply("topics: {t: {}}", "--yes", "--defaults-from", str(config))
    assert (done.exit_code, f"{config}: topic_defaults" in done.stderr) == (2, True)
    config.write_text("topic_defaults = {partitions = 3}")
    assert falconq_apply("topics: {t: {}}", "--yes", "--defaults-from", str(config)).exit_code == 0
    assert falconq_client.topic("t").settings["partitions"] == 3


class TestWithADeclaration:
    @pytest.fixture
    def falconq_declaration(self):
        return MAPPING

    @pytest.mark.parametrize("turn", ["first", "second"])
    def test_each_test_starts_with_it(self, falconq_client, turn):
        assert falconq_client.apply(MAPPING, dry_run=True) == []
        falconq_client.put_consumer("hooks", "sender", {"leaseMs": 100 * len(turn)})


def test_several_processes_can_apply_one_declaration_at_once(falconq_url):
    def declaration(number):
        schedules = {f"run-{number}": {"everyMs": "1h", "message": 1}}
        consumer = {"ordering": "key", "start": "latest"}
        topic = {"workQueue": True, "consumer": consumer, "schedules": schedules}
        return {"scheduleSet": "app", "topics": {f"t{number}": topic}, "queues": {f"q{number}": {"DelaySeconds": 1}}}

    with Client(falconq_url) as client, ThreadPoolExecutor(4) as threads:
        for number in range(5):
            list(threads.map(client.apply, [declaration(number)] * 4))
        assert [len(client.schedules(f"t{number}")) for number in range(5)] == [0, 0, 0, 0, 1]
