"""A command whose action had nothing to do says so, and why."""

import json
import shlex
from urllib.request import Request, urlopen

import pytest
from typer.testing import CliRunner

from falconq_cluster.cli.main import app
from falconq_cluster.client import Client
from tests.cluster.support.single import single_node

NOTHING = "nothing was changed, because"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node")) as started:
        yield started


@pytest.fixture
def client(node):
    with Client(node.url) as made:
        made.put_consumer("t", "default")
        yield made
        made.delete_topic("t")


@pytest.fixture
def falconq(node):
    def run(line):
        result = CliRunner().invoke(app, [*shlex.split(line), "--url", node.url])
        assert result.exit_code == 0, result.output
        return result.output

    return run


def begin_flow(node, client):
    """Returns the first job of a flow whose only step is dead, and which therefore has a blocked final job."""
    first = client.publish("t", "file", unique_key="file-7", keep_outcome_ms="1h").id
    [job] = client.pull("t", "default")
    final = {"topic": "t", "job": {"message": "report"}}
    body = json.dumps({"ack": [job.lease.id], "topic": "t", "messages": [{"message": 1}], "finalJob": final})
    url, headers = f"{node.url}/v1/topics/t/consumers/default/forward", {"Content-Type": "application/json"}
    urlopen(Request(url, body.encode(), headers)).close()
    client.pull("t", "default")[0].reject("no such customer")
    assert client.flow_progress("t", first, wait_ms=20_000).flow_status == "failed"
    return first


@pytest.mark.parametrize(
    ("before", "line", "reason"),
    [
        ((), "consumer pause t", "the consumer was already paused"),
        (("consumer pause t",), "consumer resume t", "the consumer was not paused"),
        ((), "consumer set t rate=5/s", "the consumer already had these settings"),
        (("publish t 1",), "consumer seek t latest", "the consumer was already at this position"),
        ((), "limit set t acme --max-in-flight 2", "the key already had these limits"),
        (("limit set t acme --rate 1/s",), "limit remove t acme", "the key had no limits of its own"),
        (("schedule set t s 1 --every 1d",), "schedule pause t", "the schedule was already paused"),
        (("schedule set t s 1 --every 1d", "schedule pause t"), "schedule resume t", "the schedule was not paused"),
    ],
)
@pytest.mark.usefixtures("client")
def test_only_the_repeat_of_a_command_says_that_it_has_changed_nothing(falconq, before, line, reason):
    for each in before:
        falconq(each)
    assert NOTHING not in falconq(line)
    assert falconq(line).splitlines()[-1] == f"{NOTHING} {reason}"


@pytest.mark.usefixtures("client")
def test_a_command_without_anything_to_act_on_says_so(falconq):
    assert falconq("dlq redrive t --max 0") == f"{NOTHING} no redrive was in progress\n"
    assert falconq("dlq redrive t") == f"{NOTHING} the topic had no dead letters to move\n"
    assert falconq("topic delete-outcomes t --yes") == f"{NOTHING} the topic had no outcomes\n"
    assert falconq("cluster transfer n1") == f"{NOTHING} the member was already the leader\n"


def test_a_cancelled_flow_keeps_its_cause_and_is_neither_cancelled_nor_retried_again(node, client, falconq):
    first = begin_flow(node, client)
    assert "cancelled 1 job" in falconq(f"job cancel t {first}")
    flow = client.flow_progress("t", first)
    assert (flow.flow_status, flow.cause.failure) == ("cancelled", "no such customer")
    assert "the flow was already cancelled\ncancelled 0 jobs" in falconq(f"job cancel t {first}")
    assert f"{NOTHING} the flow was already cancelled" in falconq(f"job cancel t {first} --steps")
    assert "they end as cancelled; publish the work anew\nredriving 0 messages" in falconq("dlq redrive t")


def test_a_blocked_final_job_is_retried_with_the_status_by_which_it_is_listed(node, client):
    begin_flow(node, client)
    [final] = client.jobs("t", "default", "delayed")
    assert client.retry_jobs("t", "default", [final.id], status=final.status).count == 1
    assert [job.message for job in client.pull("t", "default", wait_ms=20_000)] == ["report"]
