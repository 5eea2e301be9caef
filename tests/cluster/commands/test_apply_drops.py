"""`falconq apply` leaves out a change of limits that could drop unfinished messages, unless that is allowed."""

import json

import pytest
from typer.testing import CliRunner

from falconq_cluster.cli.main import app
from falconq_cluster.client import Client
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import wait_for

ADMIN = "the-admin-token-of-this-test"
DROPS = {"overflow": "drop-oldest"}
TIGHTENED = {
    "count": (DROPS | {"retention": {"messages": 100}}, {"retention": {"messages": 2}}),
    "size": (DROPS | {"retention": {"bytes": 100 << 20}}, {"retention": "1MiB"}),
    "age": (DROPS | {"retention": {"ms": 86_400_000}}, {"retention": "1s"}),
    "overflow": ({"retention": {"ms": 1000}}, {"overflow": "drop-lowest"}),
    "work queue": ({"workQueue": True}, {"workQueue": False, "retention": {"messages": 2}} | DROPS),
}
"""For each case, the topic's settings, and the declared ones."""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node"), token=ADMIN, admin_token=ADMIN) as running:
        yield running


@pytest.fixture
def client(node):
    with Client(node.url, token=ADMIN) as client:
        for topic in client.topics(fresh=True):
            client.delete_topic(topic.name)
        yield client


def apply(node, settings, *flags, token=ADMIN):
    text = json.dumps({"topics": {"t": settings}})
    return CliRunner().invoke(app, ["apply", "-f", "-", *flags, "--url", node.url], text, {"FALCONQ_TOKEN": token})


def fill(client, settings):
    """Gives the consumer `c` of the topic `t` five messages, which have 1.5 MB and are older than a second."""
    client.put_topic("t", settings)
    client.put_consumer("t", "c")
    for _ in range(5):
        client.publish("t", "x" * 300_000)
    wait_for("the messages have aged", lambda: client.consumer("t", "c").oldest_ms > 1100)


@pytest.mark.parametrize(("settings", "declared"), TIGHTENED.values(), ids=TIGHTENED)
def test_limits_that_would_drop_are_left_out_until_that_is_allowed(node, client, settings, declared):
    fill(client, settings)
    before, declared = client.topic("t").settings, declared | {"maxDeliveries": 7}
    done = apply(node, declared, "--yes")
    assert (done.exit_code, "left out" in done.stdout, "it has 5" in done.stderr) == (0, True, True), done.output
    assert (client.topic("t").settings, client.topic("t").stored_count) == (before | {"maxDeliveries": 7}, 5)
    assert apply(node, declared, "--dry-run").exit_code == 1
    assert apply(node, declared, "--yes", "--allow-drop").exit_code == 0
    wait_for("messages are dropped", lambda: client.topic("t").stored_count < 5)


@pytest.mark.parametrize("holder", ["a worker", "no consumer", "a consumer that the token can't see"])
def test_a_message_is_unfinished_unless_all_consumers_are_known_to_have_finished_it(node, client, holder):
    settings, declared = TIGHTENED["age"]
    fill(client, settings)
    token = ADMIN
    if holder == "a worker":
        client.pull("t", "c", count=5)
    elif holder == "no consumer":
        client.delete_consumer("t", "c")
    else:
        token = client.create_token("deployer", ["manage:t"]).token
    assert "left out" in apply(node, declared, "--yes", token=token).stdout
    assert client.topic("t").settings["retention"] == settings["retention"]


@pytest.mark.parametrize(
    ("declared", "finished_count"),
    [
        ({"retention": {"messages": 2}}, 5),
        ({"retention": {"messages": 5}}, 0),
        ({"retention": "1h"}, 0),
        ({"retention": {"messages": 2, "ms": 1000}, "overflow": "reject"}, 0),
    ],
)
def test_lower_limits_that_drop_no_unfinished_message_are_applied(node, client, declared, finished_count):
    fill(client, DROPS | {"retention": {"messages": 100}})
    for _ in range(finished_count):
        client.consume("t", "c")
    done = apply(node, declared, "--yes")
    assert (done.stderr, apply(node, declared, "--dry-run").exit_code) == ("", 0)
    assert client.consumer("t", "c").lag_count == 5 - finished_count


def test_the_client_leaves_out_a_shorter_retention_of_an_sqs_queue(node, client, caplog):
    def declare(period, **options):
        return client.apply({"queues": {"q": {"MessageRetentionPeriod": period}}}, **options)

    declare("4d")
    client.publish("q", "job")
    assert "leftOut" not in declare("1d")[0]
    # Without the role `consume`, the ages of the messages are unknown.
    with Client(node.url, token=client.create_token("program", ["manage:q"]).token) as program:
        shorter = {"queues": {"q": {"MessageRetentionPeriod": "1m"}}}
        assert (program.apply(shorter)[0]["leftOut"], "allow_drop" in caplog.text) == (True, True)
        assert declare("1d") == []
        program.apply(shorter, allow_drop=True)
    assert declare("1m") == []
