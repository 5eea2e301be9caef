"""A client needs nodes of its own release or a later one, except for what an operator does during an upgrade."""

import asyncio
import json
import subprocess
import sys
from urllib.request import urlopen

import pytest
from typer.testing import CliRunner

from falconq_cluster.cli.main import app
from falconq_cluster.client import AsyncClient, Client
from falconq_cluster.client.errors import OperationUnknown
from falconq_cluster.common import min_release
from falconq_cluster.common.exit_codes import UNAVAILABLE
from tests.cluster.support.processes import Node, free_ports, node_environment
from tests.cluster.support.releases import earlier_release
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for
from tests.history import LAST_RELEASE

CALLS = {
    "publish": lambda client: client.publish("t", 1),
    "batch": lambda client: client.publish_batch("t", [1, 2]),
    "topic": lambda client: client.put_topic("t"),
    "apply": lambda client: client.apply({"topics": {"t": {}}}),
    "pull": lambda client: client.pull("t", "c"),
    "wait": lambda client: client.wait("t", "0.0"),
    "publish and wait": lambda client: client.publish_and_wait("t", 1),
    "stream": lambda client: next(iter(client.events("t", "c"))),
}
PROGRAM = """
from falconq_cluster.client import Client
worker = Client({url!r}).worker("t", "c")
worker.handler(print)
"""


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    directory = tmp_path_factory.mktemp("old")
    node = Node("n1", directory, *free_ports(2))
    node.start(**earlier_release(LAST_RELEASE, directory).environment)
    try:
        with Client(node.url, timeout_s=DEADLINE_SECONDS) as client:
            wait_for("the node leads", lambda: client.cluster().leader)
        yield node
    finally:
        node.kill()


def topics_of(node):
    with urlopen(f"{node.url}/topics?consistency=linearizable") as response:
        return json.load(response)["topics"]


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_a_node_of_the_last_release_refuses_a_call_before_it_does_anything(old, call):
    with Client(old.url) as client, pytest.raises(OperationUnknown) as caught:
        call(client)
    assert (caught.value.message, topics_of(old)) == (min_release.TOO_OLD, [])


async def test_publishes_that_share_a_request_get_the_same_error(old):
    async with AsyncClient(old.url) as client:
        errors = await asyncio.gather(*(client.publish("t", number) for number in range(20)), return_exceptions=True)
    assert ({each.message for each in errors}, topics_of(old)) == ({min_release.TOO_OLD}, [])


@pytest.mark.parametrize("words", ["publish t 1", "topic set t", "topic list", "consume t c", "job list t c"])
def test_a_command_says_once_that_the_node_is_too_old(old, words):
    done = CliRunner().invoke(app, [*words.split(), "--url", old.url])
    assert (done.exit_code, done.output.count(min_release.TOO_OLD), topics_of(old)) == (UNAVAILABLE, 1, [])


def test_a_supervised_worker_ends_with_the_error(old, tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM.format(url=old.url))
    command = [sys.executable, "-m", "falconq_cluster", "worker", "program:worker"]
    environment = node_environment({"url": old.url})
    done = subprocess.run(
        command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=DEADLINE_SECONDS, check=False
    )
    assert (done.returncode, done.stderr.count(min_release.TOO_OLD)) == (UNAVAILABLE, 1), done.stderr


def test_an_operator_can_watch_and_back_up_a_node_of_the_last_release(old, tmp_path):
    file = tmp_path / "backup"
    for words in ("cluster status", "cluster check", f"cluster backup {file}", "shard list", "top --once"):
        done = CliRunner().invoke(app, [*words.split(), "--url", old.url])
        assert done.exit_code == 0, (words, done.output)
    assert CliRunner().invoke(app, ["backup", "check", str(file)]).exit_code == 0


async def test_a_node_serves_clients_up_to_its_own_release(tmp_path, http):
    async def post(route, release):
        url = f"{node.url}/v1/topics/t/{route}"
        return await http.call("POST", url, json={"message": 1}, headers={min_release.HEADER: release})

    major, minor = map(int, min_release.RELEASE.split("."))
    with single_node(tmp_path) as node, Client(node.url) as client:
        assert [(await post("messages", each)).status for each in ("0.1", min_release.RELEASE)] == [201, 201]
        for release in (f"{major}.{minor + 1}", f"{major + 1}.0", "latest"):
            for route in ("messages", "consumers/c/pull"):
                refused = await post(route, release)
                assert (refused.status, refused.body["details"]) == (400, {"field": min_release.HEADER})
        assert len(client.peek("t").messages) == 2
