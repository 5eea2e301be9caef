"""The lists of all topics' consumers and schedules send no request for a topic that has none."""

import json

import pytest
from typer.testing import CliRunner

from falconq_cluster.cli.main import app
from falconq_cluster.client import Client
from falconq_cluster.client.calls.schedule_sets import all_schedules


@pytest.fixture
def targets(client, monkeypatch):
    """The paths of all calls from now on. Beside `t`, with a consumer, `s` has a schedule, and `empty` nothing."""
    client.put_topic("empty")
    client.put_schedule("s", "hourly", 1, every_ms="1h")
    seen, ask = [], Client.ask
    monkeypatch.setattr(Client, "ask", lambda self, call: seen.append(call.target.partition("?")[0]) or ask(self, call))
    return seen


@pytest.mark.parametrize(("kind", "topic", "name"), [("consumer", "t", "c"), ("schedule", "s", "hourly")])
def test_a_command_reads_only_the_topics_that_have_something_to_list(url, targets, kind, topic, name):
    done = CliRunner().invoke(app, [kind, "list", "--json", "--url", url])
    assert [(each["topic"], each[kind]) for each in json.loads(done.stdout)] == [(topic, name)]
    assert set(targets) == {"/v1/topics", f"/v1/topics/{topic}/{kind}s"}


def test_the_schedules_of_a_set_are_looked_for_only_in_topics_that_have_schedules(client, targets):
    assert [each.schedule for each in all_schedules(client.ask)] == ["hourly"]
    assert set(targets) == {"/v1/topics", "/v1/topics/s/schedules"}
